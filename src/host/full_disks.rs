//! Lets hosts with full disks remove and move groups.
//!
//! The leader of the catalog refuses all commands on full disks, like any other leader. This keeps
//! new groups from taking the last space. A command that frees space asks for a cleanup.
//!
//! A host without any free byte may be unable to catch up with the catalog before it has deleted a
//! replica. The leader therefore also names the discarded replicas outside of the log.

use std::convert::Infallible;
use std::pin::pin;

use futures::future::{Either, select};

use super::catalog::{Catalog, CatalogCommand, CatalogRejection};
use super::shared::SharedHost;
use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::results::operations::ProposeError;

impl SharedHost {
    /// Proposes a command to the catalog. If it may free space, it also succeeds on full disks.
    pub(super) async fn change_catalog(
        &self,
        command: &CatalogCommand,
    ) -> Result<Result<(), CatalogRejection>, ProposeError> {
        if !self.may_free_space(command) {
            return self.catalog.propose(command).await;
        }

        let proposal = async {
            match self.catalog.propose(command).await {
                // The leader refuses all waiting commands together, perhaps before the cleanup.
                Err(ProposeError::StorageFull) => self.catalog.propose(command).await,
                result => result,
            }
        };
        match select(pin!(proposal), pin!(self.keep_allowing_cleanup())).await {
            Either::Left((result, _)) => result,
            Either::Right((never, _)) => match never {},
        }
    }

    /// Returns whether this server must not begin to store a further replica.
    pub(super) fn is_disk_full(&self) -> bool {
        self.catalog.raft().with_state(|node| node.is_disk_full)
    }

    pub(super) fn list_discarded(&self, server: NodeId) -> Vec<NodeId> {
        self.catalog.read_stale(|catalog| {
            let replicas = catalog.discarded.iter().filter(|replica| replica.server == server);
            replicas.map(|replica| replica.id).take(MAX_LISTED).collect()
        })
    }

    /// Records discarded replicas. A late message does no harm, because ids are never used again.
    pub(super) fn note_discarded(&self, replicas: Vec<NodeId>) {
        lock(&self.discarded_early).extend(replicas.into_iter().take(MAX_LISTED));
        self.work.set();
    }

    /// Discards the noted replicas in a copy of the local catalog, which then lacks their groups.
    ///
    /// A replica stays noted for as long as the catalog lists it. Otherwise, it would be opened
    /// again without its votes. After a restart, `safe_to_open` prevents that.
    pub(super) fn apply_early_discards(&self, catalog: &mut Catalog) {
        let mut noted = lock(&self.discarded_early);
        if noted.is_empty() {
            return;
        }

        let this_server = self.id();
        let candidates = std::mem::take(&mut *noted);
        catalog.groups.retain(|_, plan| match plan.member_on(this_server) {
            Some(replica) if candidates.contains(&replica.id) => {
                noted.insert(replica.id);
                catalog.discarded.push(*replica);
                false
            }
            _ => true,
        });
    }

    /// Requests cleanups for a command that takes unusually long. One may not be enough: concurrent
    /// commands can use it up, and a new leader ends it.
    async fn keep_allowing_cleanup(&self) -> Infallible {
        let duration = self.config.election_timeout;
        loop {
            self.runtime.timer(self.runtime.now() + duration / 2).await;
            // Without a leader, the command itself reports the error.
            let _ = self.catalog.raft().allow_cleanup(CLEANUP_BYTES, duration).await;
        }
    }

    fn may_free_space(&self, command: &CatalogCommand) -> bool {
        self.catalog.read_stale(|catalog| match command {
            CatalogCommand::Create { .. } => false,
            // A server deletes further replicas only after it has reported the earlier ones.
            CatalogCommand::Deleted { .. } | CatalogCommand::Remove { .. } => true,
            CatalogCommand::Repair { place, .. } => !catalog.only_changes_leader(place),
            CatalogCommand::Place { .. } => !catalog.only_changes_leader(command),
            CatalogCommand::Settled { group, .. } => {
                catalog.groups.get(group).is_some_and(|plan| !plan.leaving.is_empty())
            }
        })
    }
}

/// Enough for the longest command.
const CLEANUP_BYTES: u64 = 16 << 10;
/// The replicas in one message.
const MAX_LISTED: usize = 64;
