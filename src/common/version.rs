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
    /// The newest version of kontiki's data that this release can read.
    pub(crate) const KONTIKI: u32 = Self::SCHEMA_NEEDS;
    /// The first version of kontiki's data in which an entry can contain several commands.
    pub(crate) const BATCHES: u32 = 2;
    /// The first version in which the state has a clock and learns of membership changes, and in
    /// which typed values can be MessagePack.
    pub(crate) const TIME: u32 = 3;
    /// The first version in which a server with a database stores checkpoints instead of snapshots.
    pub(crate) const CHECKPOINTS: u32 = 4;
    /// The first version in which a server without data can take the place of a voter.
    pub(crate) const VOTER_SLOTS: u32 = 5;
    /// The first version in which a membership can have a witness. It has nothing else, so it
    /// becomes active only before one is added.
    pub(crate) const WITNESS: u32 = 6;
    /// The first version in which commands can be envelopes. Only a server whose state machine has
    /// a companion supports it, so other clusters can still be downgraded.
    pub(crate) const ENVELOPES: u32 = 7;
    /// The first version in which a command of `kontiki-sqlite` names the schema that it needs.
    /// Like version 8, which has added the history of migrations, it changes only the content of
    /// envelopes. So only a server whose companion asks for it supports it.
    const SCHEMA_NEEDS: u32 = 9;

    /// Returns the version that a cluster needs for the same data, but without a witness.
    pub(crate) fn without_witness(self) -> Self {
        if self.kontiki == Self::WITNESS {
            Self { kontiki: Self::VOTER_SLOTS, ..self }
        } else {
            self
        }
    }

    /// Returns whether both versions are at least those of `other`.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        self.kontiki >= other.kontiki && self.application >= other.application
    }

    /// Returns whether these are the versions of a server that has announced none yet.
    #[must_use]
    pub fn is_unknown(self) -> bool {
        self == Self::default()
    }

    /// Returns the lower one of each version.
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            kontiki: self.kontiki.min(other.kontiki),
            application: self.application.min(other.application),
        }
    }

    /// Returns the higher one of each version.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            kontiki: self.kontiki.max(other.kontiki),
            application: self.application.max(other.application),
        }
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
    "the cluster uses a newer version ({active}) than this server supports ({supported}); install \
     a newer release of the application"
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
}
