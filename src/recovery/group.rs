//! Groups of a `Host`.
//!
//! The membership of a group contains the servers of its replicas. An operator removes lost servers
//! from the cluster, so a group has lost its quorum if most of its replicas are on removed
//! servers. Only then can it be recovered alone.

use super::{RecoveryError, StoppedServer};

impl StoppedServer {
    /// Returns an error if this is a group of a `Host` that can continue without a recovery,
    /// because most of its replicas are on servers that belong to the cluster.
    ///
    /// After a command was [skipped](Self::skip), or after [data loss](Self::data_loss), the
    /// replica on this server does not count: the recovery is possible if the others cannot
    /// continue without it.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::HasMajority`] in this case.
    pub fn ensure_majority_lost(&self) -> Result<(), RecoveryError> {
        let Some(servers) = &self.servers else { return Ok(()) };

        let is_stuck = self.skipped.first().is_some() || self.data_loss().is_some();
        let can_continue = |id| {
            if is_stuck && id == self.identity.node.to_raft() {
                return false;
            }
            self.membership.by_raft_id(id).is_some_and(|member| servers.contains(&member.address))
        };
        if self.membership.has_majority(can_continue) {
            return Err(RecoveryError::HasMajority { group: self.identity.group });
        }
        Ok(())
    }
}
