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
    order: BTreeSet<(usize, u64, NodeId)>,
    rng: fastrand::Rng,
}

#[derive(Debug)]
struct ServerLoad {
    id: NodeId,
    replicas: usize,
    /// The number of groups that it should lead.
    leaders: usize,
}

impl Load {
    /// `replicas` contains the server of each replica, and whether it should lead its group. `seed`
    /// determines the order of servers with the same number of replicas.
    pub(super) fn new(
        servers: &[NodeId],
        replicas: impl Iterator<Item = (NodeId, bool)>,
        seed: u64,
    ) -> Self {
        let server = |id: &NodeId| (id.raft_id(), ServerLoad { id: *id, replicas: 0, leaders: 0 });
        let mut servers: BTreeMap<u64, ServerLoad> = servers.iter().map(server).collect_tree();
        for (server, should_lead) in replicas {
            if let Some(server) = servers.get_mut(&server.raft_id()) {
                server.replicas += 1;
                server.leaders += usize::from(should_lead);
            }
        }
        let mut rng = fastrand::Rng::with_seed(seed);
        let order = servers.values().map(|server| (server.replicas, rng.u64(..), server.id));
        Self { order: order.collect_tree(), servers, rng }
    }

    /// Returns one of the servers with the fewest replicas, and counts a new one there.
    pub(super) fn take_server(&mut self, excluded: &[NodeId]) -> Option<NodeId> {
        let mut servers = self.order.iter();
        let found = *servers.find(|(_, _, server)| !excluded.contains(server))?;
        self.order.remove(&found);
        let (replicas, _, server) = found;
        self.order.insert((replicas + 1, self.rng.u64(..), server));
        Some(server)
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
        let leaders = || self.servers.values().map(|server| server.leaders);
        leaders().max() <= leaders().min().map(|fewest| fewest + 1)
    }

    pub(super) fn has_server(&self, server: NodeId) -> bool {
        self.servers.contains_key(&server.raft_id())
    }
}
