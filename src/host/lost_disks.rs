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

    /// A removed id never returns, even if its disk does. A group that needs its replica on that
    /// server would lose its quorum forever.
    ///
    /// The catalog has only the planned replicas, and these are the voters only in a settled group.
    /// A group that grows from two replicas to three still needs both old ones, and a leaving
    /// replica votes until the move has ended. So a server with any replica of an unsettled group
    /// is not removed.
    fn can_lose(&self, server: NodeId, replicas_work: &dyn Fn(NodeId) -> bool) -> bool {
        let mut members = self.member_ids();
        // A server that responds may have a replica that is corrupt, and will never vote again.
        members.retain(|one| match *one == self.id() {
            true => self.replicas_work_beside(server),
            false => replicas_work(*one),
        });
        let failed = self.failed_servers(&members);
        let works = |one: &NodeId| *one != server && members.contains(one) && !failed.contains(one);
        self.all_groups(|group| {
            let servers = group.replicas.iter().map(|replica| replica.server);
            let is_affected = group.members().any(|replica| replica.server == server);
            let has_quorum = servers.filter(works).count() > group.replicas.len() / 2;
            !is_affected || group.is_settled && has_quorum
        })
    }

    fn replicas_work_beside(&self, server: NodeId) -> bool {
        // Before the catalog, which is at least as new.
        let is_current = self.is_current.load(Ordering::Acquire);
        let is_on = |group: &GroupPlan, id| group.replicas.iter().any(|one| one.server == id);
        let shared: Vec<GroupId> = self.catalog.read_stale(|all| {
            let both =
                all.groups.iter().filter(|(_, it)| is_on(it, server) && is_on(it, self.id()));
            both.map(|(number, _)| GroupId(*number)).collect()
        });
        let works = |group| {
            self.running(group).is_ok_and(|one| one.raft.with_state(|node| node.leader.is_some()))
        };
        is_current && shared.into_iter().all(works)
    }

    fn are_fully_replicated(&self) -> bool {
        let servers = self.member_ids().len();
        self.are_settled()
            && self.all_groups(|group| group.replicas.len() >= group.size.min(servers))
    }

    fn take_slow_disk(&self) -> bool {
        self.limits.take_slow_disk()
    }

    fn check_stop_for(self: Arc<Self>, query: (NodeId, u64), server: NodeId, groups: Vec<GroupId>) {
        self.check_for(query, server, groups);
    }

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
            let (old, current) = (SharedLog::read_keys(files).await?, self.stores.keys());
            // If an operator has copied the current log into `replaced`, the databases of
            // running replicas would otherwise be deleted.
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
            && self.catalog.read_stale(|all| all.groups.values().all(|group| condition(group)))
    }
}
