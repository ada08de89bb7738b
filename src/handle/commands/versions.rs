//! Waits until the cluster uses the version that a command needs.

use crate::common::version::Version;
use crate::handle::Raft;
use crate::membership::Membership;
use crate::results::operations::ProposeError;

impl Raft {
    /// Returns an error unless all members can apply commands of this version of the application.
    ///
    /// Call it before [`propose`](Self::propose) if the command needs a version higher than 1. A
    /// typed [`Node`](crate::Node) does so itself.
    ///
    /// In a new cluster, the call waits until the servers have announced their versions.
    ///
    /// # Errors
    ///
    /// Returns [`ProposeError::NotYet`] if a member runs a release with an older
    /// [`Config::application_version`](crate::Config::application_version), or if the version is
    /// [pinned](crate::Change::HoldVersion).
    pub async fn ensure_version(&self, application: u32) -> Result<(), ProposeError> {
        self.ensure_versions(Version { kontiki: 0, application }).await
    }

    /// Like [`ensure_version`](Self::ensure_version), but also for kontiki's own data.
    pub(crate) async fn ensure_versions(&self, needs: Version) -> Result<(), ProposeError> {
        let is_active = || self.active_version().includes(needs);
        if is_active() {
            return Ok(());
        }

        let mut watch = self.watch();
        let deadline = self.deadline();
        // This server may not have applied the change of the version yet.
        self.ensure_linearizable().await?;

        while !is_active() {
            let may_become_active = self.with_state(|node| may_support(&node.membership, needs));
            if !may_become_active || !self.wait_for_change(&mut watch, deadline).await {
                let active = self.active_version();
                return Err(ProposeError::NotYet { needs: needs.max(active), active });
            }
        }
        Ok(())
    }

    /// Returns the version that the cluster uses, as far as this server knows.
    pub(crate) fn active_version(&self) -> Version {
        self.with_state(|node| node.membership.version())
    }
}

/// Returns whether the leader will make `needs` the active version, or may do so when all members
/// have announced their versions.
pub(super) fn may_support(membership: &Membership, needs: Version) -> bool {
    let supports = |version: Version| version.is_unknown() || version.includes(needs);
    !membership.is_version_held() && membership.members().all(|member| supports(member.version))
}
