//! Versions of replicated data, for rolling upgrades.
//!
//! The active version is part of the membership: a server must know it before it applies an entry,
//! it must survive compaction, and it depends on what every member supports. Each server announces
//! its versions in its own entry, and the leader raises the active version with a membership
//! change. A server proposes a command of a new version only after it has applied this change, so
//! the change comes first in every log. A server that does not support the version stops when it
//! receives the change, even if it has announced the version and was downgraded since.

use std::fmt;

/// The versions of the data that the servers of a cluster replicate.
///
/// Every server announces the newest versions that its release supports
/// ([`Member::version`](crate::Member::version)). The cluster uses the newest ones that all of them
/// support ([`Membership::version`](crate::Membership::version)).
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "there are two sources of replicated data")]
pub struct Version {
    /// The data version: the version of kontiki's own data. The first one is 1.
    pub kontiki: u32,
    /// The application version: the version of the application's commands; see
    /// [`Config::application_version`](crate::Config::application_version). The first one is 1.
    pub application: u32,
}

impl Version {
    /// The versions of a new cluster.
    pub(crate) const FIRST: Self = Self { kontiki: 1, application: 1 };
    /// What a cluster needs for typed values in CBOR, and for comparisons of the states.
    pub(crate) const WITH_EXACT_VALUES: Self = Self { kontiki: Self::EXACT_VALUES, application: 0 };
    /// The newest version of kontiki's data that this release can read.
    pub(crate) const KONTIKI: u32 = Self::EXACT_VALUES_AND_ENVELOPES;
    /// The first version of kontiki's data in which an entry can contain several commands.
    pub(crate) const BATCHES: u32 = 2;
    /// The first version in which the state has a clock and learns of membership changes.
    pub(crate) const TIME: u32 = 3;
    /// The first version in which a server with a database stores checkpoints instead of snapshots.
    pub(crate) const CHECKPOINTS: u32 = 4;
    /// The first version in which a server without data can take the place of a voter.
    pub(crate) const VOTER_SLOTS: u32 = 5;
    /// The first version in which a membership can have a witness. It has nothing else, so it
    /// becomes active only before one is added.
    pub(crate) const WITNESS: u32 = 6;
    /// The first version in which commands can be envelopes. Only a server whose state machine has
    /// a companion supports it. Versions 8 and 9 change only the envelopes of `kontiki-sqlite`.
    pub(crate) const ENVELOPES: u32 = 7;
    /// The first version in which typed values are CBOR, and the servers compare their states. It
    /// has no envelopes, because every server supports it: one without a companion would stop at
    /// the first envelope.
    pub(crate) const EXACT_VALUES: u32 = 10;
    /// The same version for servers with a companion.
    pub(crate) const EXACT_VALUES_AND_ENVELOPES: u32 = 11;

    /// Returns the version that a cluster needs for the same data, but without a witness.
    pub(crate) fn without_witness(self) -> Self {
        if self.kontiki == Self::WITNESS {
            Self { kontiki: Self::VOTER_SLOTS, ..self }
        } else {
            self
        }
    }

    /// Returns whether both versions have everything that those of `other` have.
    ///
    /// A higher number includes the lower ones, except that data version 10 lacks the envelopes of
    /// the versions 7 to 9.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        let lacks_envelopes = other.has_envelopes() && !self.has_envelopes();
        self.kontiki >= other.kontiki && self.application >= other.application && !lacks_envelopes
    }

    /// Returns whether these are the versions of a server that has announced none yet.
    #[must_use]
    pub fn is_unknown(self) -> bool {
        self == Self::default()
    }

    /// Returns the newest versions that both `self` and `other` include.
    pub(crate) fn min(self, other: Self) -> Self {
        let lower = Self {
            kontiki: self.kontiki.min(other.kontiki),
            application: self.application.min(other.application),
        };
        if self.includes(lower) && other.includes(lower) {
            lower
        } else {
            Self { kontiki: Self::WITNESS, ..lower }
        }
    }

    /// Returns the oldest versions that include both `self` and `other`.
    pub(crate) fn max(self, other: Self) -> Self {
        let higher = Self {
            kontiki: self.kontiki.max(other.kontiki),
            application: self.application.max(other.application),
        };
        if higher.includes(self) && higher.includes(other) {
            higher
        } else {
            Self { kontiki: Self::EXACT_VALUES_AND_ENVELOPES, ..higher }
        }
    }

    fn has_envelopes(self) -> bool {
        self.kontiki >= Self::ENVELOPES && self.kontiki != Self::EXACT_VALUES
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "data version {}, application version {}", self.kontiki, self.application)
    }
}

/// The cluster uses a newer version than this server supports. Install a newer release of the
/// application. The data is unchanged.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "the cluster uses a newer version ({}) than this server supports ({}); install a newer release \
     of the application",
    self.lacking(self.active),
    self.lacking(self.supported)
)]
#[non_exhaustive]
pub struct UnsupportedVersion {
    /// The active version of the cluster.
    pub active: Version,
    /// The newest version that the server supports.
    pub supported: Version,
}

impl UnsupportedVersion {
    /// Returns an error unless `supported` includes `active`.
    pub(crate) fn check(supported: Version, active: Version) -> Result<(), Self> {
        if supported.includes(active) { Ok(()) } else { Err(Self { active, supported }) }
    }

    /// Prints those numbers of `version` in which the server is behind the cluster.
    fn lacking(&self, version: Version) -> String {
        let Self { active, supported } = *self;
        let has_data_version = supported.includes(Version { application: 0, ..active });
        if has_data_version {
            format!("application version {}", version.application)
        } else if supported.application >= active.application {
            format!("data version {}", version.kontiki)
        } else {
            version.to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_only_the_number_that_is_too_low() {
        let active = Version { kontiki: 5, application: 2 };
        for (kontiki, application, expected) in [
            (6, 1, "(application version 2) than this server supports (application version 1)"),
            (4, 3, "(data version 5) than this server supports (data version 4)"),
            (4, 1, "supports (data version 4, application version 1)"),
        ] {
            let supported = Version { kontiki, application };
            let text = UnsupportedVersion { active, supported }.to_string();
            assert!(text.contains(expected), "{text}");
        }
    }

    fn data(kontiki: u32) -> Version {
        Version { kontiki, application: 1 }
    }

    #[test]
    fn server_without_a_companion_claims_no_envelopes() {
        let included = |own| (1..=Version::KONTIKI).filter(move |n| data(own).includes(data(*n)));
        assert!(included(10).eq([1, 2, 3, 4, 5, 6, 10]));
        assert!(included(11).eq(1..=11));

        assert_eq!(data(9).min(data(10)), data(6));
        assert_eq!(data(9).min(data(11)), data(9));
        assert_eq!(data(10).min(data(11)), data(10));
        assert_eq!(data(7).max(data(10)), data(11));
        assert_eq!(data(5).max(data(10)), data(10));
    }
}
