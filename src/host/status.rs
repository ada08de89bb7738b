//! What users see of the groups.

use std::collections::BTreeSet;

use super::catalog::{GroupPlan, PlannedReplica};
use super::shared::{HostState, SharedHost};
use crate::common::id::{GroupId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::results::status::Health;

/// A group of the cluster, as a server knows it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The number of the group.
    pub id: GroupId,
    /// The name of its [`Kind`](super::Kind).
    pub kind: String,
    /// The servers that have a replica, or will get one, by their id in the cluster of
    /// [`Host::raft`](super::Host::raft).
    pub servers: Vec<NodeId>,
    /// The server that leads the group unless it has failed.
    pub preferred_leader: Option<NodeId>,
    /// The server that leads the group. `None` if there is no leader, or if this server has no
    /// replica.
    pub leader: Option<NodeId>,
    /// Whether the members of the group are exactly `servers`, and all of these belong to the
    /// cluster.
    pub is_settled: bool,
    /// The state of the replica on this server.
    pub replica: ReplicaState,
}

/// The state of the replica on this server.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum ReplicaState {
    /// This server has no replica of the group.
    Elsewhere,
    /// The replica cannot be opened, or has stopped. The others continue without it.
    Failed(String),
    /// The replica is being opened.
    Opening,
    /// The replica runs.
    Running(Health),
    /// The group is idle and sleeps (is quiesced), so it sends no heartbeats. Every request wakes
    /// it.
    #[doc(alias("Quiesce"))]
    Sleeping,
}

impl SharedHost {
    /// Returns all groups of the catalog.
    pub(super) fn statuses(&self) -> Vec<GroupStatus> {
        let groups = self.catalog.read_stale(|catalog| catalog.groups.clone());
        // Read the members after the groups, so that a removed server does not seem to belong to a
        // settled group.
        let members: BTreeSet<NodeId> = self.member_ids().into_iter().collect_tree();
        groups.iter().map(|(id, group)| self.status(GroupId(*id), group, &members)).collect()
    }

    fn status(&self, id: GroupId, group: &GroupPlan, members: &BTreeSet<NodeId>) -> GroupStatus {
        let is_member = |replica: &PlannedReplica| members.contains(&replica.server);
        let (replica, leader) = self.local_replica(group);

        GroupStatus {
            id,
            kind: group.kind.clone(),
            servers: group.replicas.iter().map(|replica| replica.server).collect(),
            preferred_leader: group.replicas.first().map(|replica| replica.server),
            leader,
            is_settled: group.is_settled && group.replicas.iter().all(is_member),
            replica,
        }
    }

    /// Returns the state of this server's replica, and the server that it knows as the leader.
    fn local_replica(&self, group: &GroupPlan) -> (ReplicaState, Option<NodeId>) {
        let Some(local) = group.member_on(self.id()) else {
            return (ReplicaState::Elsewhere, None);
        };

        match self.replicas().get(&local.id).map(|replica| &replica.state) {
            Some(HostState::Running(running)) => running.raft.with_status(|status| {
                let state = if status.is_asleep {
                    ReplicaState::Sleeping
                } else {
                    ReplicaState::Running(status.health())
                };
                let leader = group.members().find(|replica| Some(replica.id) == status.leader);
                (state, leader.map(|replica| replica.server))
            }),
            Some(HostState::Failed(failure)) => {
                (ReplicaState::Failed(failure.reason.clone()), None)
            }
            Some(HostState::Deleted | HostState::Deleting | HostState::Opening) | None => {
                (ReplicaState::Opening, None)
            }
        }
    }
}
