//! Lets hosts with full disks remove and move groups.
//!
//! The leader of the catalog refuses all commands on full disks, like any other leader. This keeps
//! new groups from taking the last space. A command that frees space asks for a cleanup first.

use super::catalog::{CatalogCommand, CatalogRejection};
use super::shared::SharedHost;
use crate::results::operations::ProposeError;

impl SharedHost {
    /// Proposes a command to the catalog. If it may free space, it also succeeds on full disks.
    pub(super) async fn change_catalog(
        &self,
        command: &CatalogCommand,
    ) -> Result<Result<(), CatalogRejection>, ProposeError> {
        let mut result = self.catalog.propose(command).await;

        for _ in 0..MAX_CLEANUPS {
            if result != Err(ProposeError::StorageFull) || !self.may_free_space(command) {
                break;
            }

            let duration = self.config.election_timeout;
            if self.catalog.raft().allow_cleanup(CLEANUP_BYTES, duration).await.is_err() {
                break;
            }
            result = self.catalog.propose(command).await;
        }
        result
    }

    /// Returns whether this server must not begin to store a further replica.
    pub(super) fn is_disk_full(&self) -> bool {
        self.catalog.raft().with_state(|node| node.is_disk_full)
    }

    fn may_free_space(&self, command: &CatalogCommand) -> bool {
        self.catalog.read_stale(|catalog| match command {
            CatalogCommand::Create { .. } => false,
            // A server deletes further replicas only after it has reported the earlier ones.
            CatalogCommand::Deleted { .. } | CatalogCommand::Remove { .. } => true,
            CatalogCommand::Place { .. } => !catalog.only_changes_leader(command),
            CatalogCommand::Settled { group, .. } => {
                catalog.groups.get(group).is_some_and(|plan| !plan.leaving.is_empty())
            }
        })
    }
}

/// Enough for the longest command.
const CLEANUP_BYTES: u64 = 16 << 10;
/// Concurrent commands may use up a cleanup, and a new leader ends it.
const MAX_CLEANUPS: usize = 3;
