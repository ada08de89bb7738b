//! What keeps a cluster from activating a newer version.
//!
//! The first membership must be the same on all founders, whatever their releases are, so it has
//! the first version. Each founder then announces its version through the log, and the leader
//! activates the newest one that all support. A founder that fails before its announcement delays
//! that activation, and with it all later features, until it returns.

use super::{Member, Membership};
use crate::common::version::Version;

impl Membership {
    /// Returns whether the cluster still has the first version, and may activate a newer one as
    /// soon as its founders have announced theirs.
    ///
    /// This is `false` for a single server, which has no other founder that could fail.
    pub(crate) fn awaits_first_activation(&self) -> bool {
        if self.version != Version::FIRST || self.is_version_held || self.members.len() < 2 {
            return false;
        }

        let lacks_announcement = self.all_members().any(|member| member.version.is_unknown());
        lacks_announcement || self.supported_version() != self.version
    }

    /// Explains why the clock of the state does not run, and what starts it. Returns `None` if the
    /// active version has this clock, or if there is no cluster yet.
    pub(crate) fn explain_stopped_clock(&self) -> Option<String> {
        if self.version.kontiki >= Version::TIME || self.members.is_empty() {
            return None;
        }

        if self.is_version_held {
            let active = self.version.kontiki;
            return Some(format!(
                "the cluster is pinned to data version {active}, which has no TTLs; \
                 run `kontiki versions release`"
            ));
        }
        if let Some(servers) = self.labels(|version| version.is_unknown()) {
            return Some(format!(
                "not all servers have told the cluster which release they run; \
                 start or remove {servers}"
            ));
        }
        if let Some(servers) = self.labels(|version| version.kontiki < Version::TIME) {
            return Some(format!(
                "not all servers run a release of kontiki that has TTLs; upgrade {servers}"
            ));
        }

        // The groups of a `Host` also wait while the cluster of their servers is pinned.
        Some("the leader has not activated a data version with TTLs yet".to_owned())
    }

    /// Lists the members whose announced version matches. Returns `None` if there is none.
    fn labels(&self, matches: impl Fn(Version) -> bool) -> Option<String> {
        let members = self.members().filter(|member| matches(member.version));
        let labels: Vec<String> = members.map(Member::label).collect();
        if labels.is_empty() { None } else { Some(labels.join(", ")) }
    }
}
