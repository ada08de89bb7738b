//! Checks whether the groups of a host permit the next step after a lost disk. The Raft node that
//! replicates the catalog, which is the list of all groups, asks through [`Groups`].

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::catalog::{GroupPlan, PlannedReplica};
use super::shared::SharedHost;
use crate::common::id::{GroupId, NodeId};
use crate::driver::Groups;
use crate::runtime::BoxFuture;
use crate::state::machine::BoxError;
use crate::storage::shared::SharedLog;
use crate::storage::{DataDir, LOG, REPLACED, StorageError};

impl Groups for SharedHost {
    fn are_settled(&self) -> bool {
        let servers = self.member_ids();
        let is_member = |replica: &PlannedReplica| servers.contains(&replica.server);
        self.all_groups(|group| group.is_settled && group.replicas.iter().all(is_member))
    }

    /// Returns whether every group keeps its quorum if `server` is removed.
    ///
    /// A removed id never returns, even if its disk does. A group that needs its replica on that
    /// server would lose its quorum forever.
    ///
    /// This server knows only the planned replicas of each group. They are certain to be its voters
    /// only if the group is settled, which means that no membership change is outstanding. So a
    /// server with any replica of an unsettled group is not removed.
    ///
    /// `replicas_work` tells whether another server has healthy replicas of all groups that it
    /// shares with `server`. `replicas_work_beside` tells the same for this server.
    fn can_lose(&self, server: NodeId, replicas_work: &dyn Fn(NodeId) -> bool) -> bool {
        // Find the other servers that can vote. It is not enough that a server responds: it may
        // have a replica that is corrupt, and will never vote again.
        let mut healthy = self.member_ids();
        healthy.retain(|&member| {
            if member == self.id() {
                self.replicas_work_beside(server)
            } else {
                replicas_work(member)
            }
        });
        let failed = self.failed_servers(&healthy);
        healthy.retain(|member| *member != server && !failed.contains(member));

        self.all_groups(|group| {
            if group.member_on(server).is_none() {
                return true;
            }

            let voters = group.replicas.iter().filter(|replica| healthy.contains(&replica.server));
            let has_quorum = voters.count() > group.replicas.len() / 2;
            group.is_settled && has_quorum
        })
    }

    fn replicas_work_beside(&self, server: NodeId) -> bool {
        // Read the flag first, so that the catalog is at least as new as the flag says.
        let is_current = self.is_current.load(Ordering::Acquire);
        let common_groups: Vec<GroupId> = self.catalog.read_stale(|catalog| {
            catalog
                .groups
                .iter()
                .filter(|(_, group)| group.replica_on(server).is_some())
                .filter(|(_, group)| group.replica_on(self.id()).is_some())
                .map(|(number, _)| GroupId(*number))
                .collect()
        });

        let has_leader = |group| {
            let Ok(running) = self.running(group) else { return false };
            running.raft.with_state(|node| node.leader.is_some())
        };
        is_current && common_groups.into_iter().all(has_leader)
    }

    fn are_fully_replicated(&self) -> bool {
        let servers = self.member_ids().len();
        self.are_settled()
            && self.all_groups(|group| group.replicas.len() >= group.size.min(servers))
    }

    fn discarded_on(&self, server: NodeId) -> Vec<NodeId> {
        self.list_discarded(server)
    }

    fn discard_early(&self, replicas: Vec<NodeId>) {
        self.note_discarded(replicas);
    }

    fn take_slow_disk(&self) -> bool {
        self.limits.take_slow_disk()
    }

    fn check_stop_for(self: Arc<Self>, query: (NodeId, u64), server: NodeId, groups: Vec<GroupId>) {
        self.check_for(query, server, groups);
    }

    /// Lets the application delete its data of the replicas that `join_again` has moved aside.
    ///
    /// The normal cleanup never finds these replicas, because they belonged to the old id of this
    /// server. All groups are fully replicated by now, so nothing needs their data.
    fn delete_old_replicas(
        self: Arc<Self>,
        directory: Arc<DataDir>,
    ) -> BoxFuture<'static, Result<(), StorageError>> {
        Box::pin(async move {
            if !directory.has_old_data().await? {
                return Ok(());
            }

            let files = directory.files(Path::new(REPLACED).join(LOG))?;
            let old = SharedLog::read_keys(files).await?;
            let current = self.stores.keys();

            // Skip the current replicas. If an operator has copied the current log into `replaced`,
            // the databases of running replicas would otherwise be deleted.
            let unused = old.into_iter().filter(|key| !current.contains(key));
            for replica in unused.filter_map(|key| key.replica()) {
                let deleted = self.delete_state(replica).await;
                deleted.map_err(|reason| StorageError::Other(BoxError::from(reason).into()))?;
            }
            Ok(())
        })
    }
}

impl SharedHost {
    /// Returns the servers that have lost their data, and whose replacement only the groups
    /// prevent.
    pub(super) fn lost_servers(&self) -> Vec<NodeId> {
        self.catalog.raft().with_state(|node| {
            let lost = node.waiting_for_groups.iter().copied();
            lost.filter(|id| node.membership.member(*id).is_some()).collect()
        })
    }

    /// Returns whether each group fulfils a condition. Returns `false` until the catalog has caught
    /// up after a start, because an old catalog may lack the group that forbids the step.
    fn all_groups(&self, condition: impl Fn(&GroupPlan) -> bool) -> bool {
        self.is_current.load(Ordering::Acquire)
            && self
                .catalog
                .read_stale(|catalog| catalog.groups.values().all(|group| condition(group)))
    }
}
