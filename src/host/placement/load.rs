//! How many replicas and preferred leaders the servers have.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::id::NodeId;
use crate::common::tree::CollectTree as _;

/// Selects the servers of new replicas.
#[derive(Debug)]
pub(super) struct Load {
    /// By their [`raft_id`](NodeId::raft_id), which is unique in a cluster and fast to compare.
    servers: BTreeMap<u64, ServerLoad>,
    /// The servers by their number of replicas, and then in random order. With a fixed order, the
    /// same servers would share many groups, and take over all of them when one of them fails.
    order: BTreeSet<Rank>,
    rng: fastrand::Rng,
}

#[derive(Debug)]
struct ServerLoad {
    id: NodeId,
    replicas: usize,
    /// The number of groups that it should lead.
    leaders: usize,
}

/// The sort key of a server in [`Load::order`].
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Rank {
    replicas: usize,
    random: u64,
    server: NodeId,
}

/// A replica, as far as it matters for the load of its server.
pub(super) struct ReplicaRole {
    pub(super) server: NodeId,
    pub(super) should_lead: bool,
}

impl Load {
    /// Counts the replicas and preferred leaders of each server. `seed` determines the order of
    /// servers with the same number of replicas.
    pub(super) fn new(
        servers: &[NodeId],
        replicas: impl Iterator<Item = ReplicaRole>,
        seed: u64,
    ) -> Self {
        let mut loads: BTreeMap<u64, ServerLoad> = servers
            .iter()
            .map(|&id| (id.raft_id(), ServerLoad { id, replicas: 0, leaders: 0 }))
            .collect_tree();
        for replica in replicas {
            let Some(load) = loads.get_mut(&replica.server.raft_id()) else { continue };
            load.replicas += 1;
            if replica.should_lead {
                load.leaders += 1;
            }
        }

        let mut rng = fastrand::Rng::with_seed(seed);
        let mut order = BTreeSet::new();
        for load in loads.values() {
            order.insert(Rank { replicas: load.replicas, random: rng.u64(..), server: load.id });
        }
        Self { servers: loads, order, rng }
    }

    /// Returns one of the servers with the fewest replicas, and counts a new one there.
    pub(super) fn take_server(&mut self, excluded: &[NodeId]) -> Option<NodeId> {
        let rank = *self.order.iter().find(|rank| !excluded.contains(&rank.server))?;

        let new_rank = Rank { replicas: rank.replicas + 1, random: self.rng.u64(..), ..rank };
        self.order.remove(&rank);
        self.order.insert(new_rank);
        Some(rank.server)
    }

    /// Puts the server first that should lead the fewest groups.
    pub(super) fn put_leader_first(&self, servers: &mut [NodeId]) {
        let leaders = |id: &NodeId| self.servers.get(&id.raft_id()).map(|server| server.leaders);
        let first = servers.iter().enumerate().min_by_key(|(_, id)| leaders(id));
        if let Some((first, _)) = first {
            servers.swap(0, first);
        }
    }

    /// Returns whether no server should lead two groups more than another one.
    pub(super) fn has_even_leaders(&self) -> bool {
        let leaders = self.servers.values().map(|server| server.leaders);
        let fewest = leaders.clone().min().unwrap_or(0);
        let most = leaders.max().unwrap_or(0);
        most <= fewest + 1
    }

    pub(super) fn has_server(&self, server: NodeId) -> bool {
        self.servers.contains_key(&server.raft_id())
    }
}
