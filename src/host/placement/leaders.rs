//! Spreads the preferred leaders evenly.
//!
//! If a server should lead two groups more than another one, and both have a replica of a group of
//! the first one, the second one can lead this group instead. The groups of other servers can form
//! a longer path between both. No distribution is more even than one without such a path ([Harvey
//! et al., 2006][paper]). The shortest paths change the fewest groups.
//!
//! [paper]: https://doi.org/10.1016/j.jalgor.2005.01.003

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use super::place;
use crate::common::id::NodeId;
use crate::common::tree::CollectTree as _;
use crate::host::catalog::{Catalog, CatalogCommand, GroupPlan};

/// Returns commands that make other replicas the first ones, at most `max`.
pub(super) fn spread(catalog: &Catalog, servers: &[NodeId], max: usize) -> Vec<CatalogCommand> {
    let mut leaders = Leaders::new(catalog, servers);
    leaders.spread(max);
    leaders.groups.iter().filter_map(Movable::command).collect()
}

/// The preferred leaders. Servers and groups are identified by indexes.
struct Leaders<'a> {
    /// The groups that another server can lead.
    groups: Vec<Movable<'a>>,
    /// For each server, those of the groups above that it should lead.
    led: Vec<BTreeSet<usize>>,
    /// For each server, the number of all groups that it should lead.
    counts: Vec<usize>,
    /// The servers whose groups could be spread more evenly, by their number of groups.
    open: BTreeSet<OpenServer>,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct OpenServer {
    /// The number of groups that the server should lead.
    count: usize,
    server: usize,
}

/// The result of a search for a server that can lead one more group.
struct PathSearch {
    /// For each server that was reached, the group that it would get from the previous server.
    incoming: Vec<Option<usize>>,
    /// The server at the end of the path, if there is a path.
    end: Option<usize>,
}

/// A group whose preferred leader may change.
struct Movable<'a> {
    number: u64,
    group: &'a GroupPlan,
    /// The servers of the replicas.
    servers: Vec<usize>,
    leader: usize,
}

impl<'a> Leaders<'a> {
    fn new(catalog: &'a Catalog, servers: &[NodeId]) -> Self {
        // Number the servers in the order of their ids.
        let ids: BTreeSet<u64> = servers.iter().map(|server| server.raft_id()).collect_tree();
        let indexes: BTreeMap<u64, usize> = ids.into_iter().zip(0..).collect_tree();

        let mut groups = Vec::new();
        let mut led = vec![BTreeSet::new(); indexes.len()];
        let mut counts = vec![0; indexes.len()];
        for (number, group) in &catalog.groups {
            // The first replica is the preferred leader. The list ends before a removed server.
            let group_servers: Vec<usize> = group
                .replicas
                .iter()
                .map_while(|replica| indexes.get(&replica.server.raft_id()).copied())
                .collect();
            let Some(&leader) = group_servers.first() else { continue };
            counts[leader] += 1;

            // Only a settled group without removed servers can get another leader.
            if group.is_settled && group_servers.len() == group.replicas.len() {
                led[leader].insert(groups.len());
                groups.push(Movable { number: *number, group, servers: group_servers, leader });
            }
        }

        let open = counts
            .iter()
            .enumerate()
            .map(|(server, &count)| OpenServer { count, server })
            .collect_tree();
        Self { groups, led, counts, open }
    }

    /// Changes at most `max` leaders, or fewer if no other distribution is more even.
    fn spread(&mut self, max: usize) {
        let mut changes = 0;
        while let Some(busiest) = self.overloaded_server() {
            let search = self.find_path(busiest);
            let Some(mut receiver) = search.end else {
                self.close_reached(busiest, &search);
                continue;
            };

            // Pass one group along each step of the path. Begin at the end, so that the
            // distribution gets no worse if `max` interrupts the path.
            while let Some(group) = search.incoming[receiver] {
                if changes == max {
                    return;
                }
                let previous_leader = self.groups[group].leader;
                self.set_leader(group, receiver);
                changes += 1;
                receiver = previous_leader;
            }
        }
    }

    /// Returns the open server with the most groups, unless the open servers are balanced.
    fn overloaded_server(&self) -> Option<usize> {
        let idlest = self.open.first()?;
        let busiest = self.open.last()?;
        (idlest.count + MIN_IMBALANCE <= busiest.count).then_some(busiest.server)
    }

    /// Excludes the servers that a failed search has reached from all further searches.
    ///
    /// These servers can exchange groups only with each other, and are already balanced. The
    /// other servers have at most as many groups, so they cannot give them one either.
    fn close_reached(&mut self, start: usize, search: &PathSearch) {
        for (server, incoming) in search.incoming.iter().enumerate() {
            if server == start || incoming.is_some() {
                self.open.remove(&self.open_key(server));
            }
        }
    }

    /// Searches breadth-first for a server that should lead at least two groups fewer than `start`.
    /// Each step goes from the leader of a group to another server with a replica of that group.
    fn find_path(&self, start: usize) -> PathSearch {
        let mut incoming = vec![None; self.counts.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(server) = queue.pop_front() {
            // Visit the servers that could take over one of this server's groups.
            let first_new = queue.len();
            for &group in &self.led[server] {
                for &neighbor in &self.groups[group].servers {
                    let is_new = neighbor != start && incoming[neighbor].is_none();
                    if is_new && self.open.contains(&self.open_key(neighbor)) {
                        incoming[neighbor] = Some(group);
                        queue.push_back(neighbor);
                    }
                }
            }

            // Prefer the neighbor with the fewest groups. A busier one would soon have to pass a
            // group on.
            let neighbors = queue.range(first_new..).copied();
            if let Some(idlest) = neighbors.min_by_key(|neighbor| self.counts[*neighbor])
                && self.counts[idlest] + MIN_IMBALANCE <= self.counts[start]
            {
                return PathSearch { incoming, end: Some(idlest) };
            }
        }

        PathSearch { incoming, end: None }
    }

    fn set_leader(&mut self, group: usize, to: usize) {
        let from = mem::replace(&mut self.groups[group].leader, to);
        self.led[from].remove(&group);
        self.led[to].insert(group);
        self.set_count(from, self.counts[from] - 1);
        self.set_count(to, self.counts[to] + 1);
    }

    fn set_count(&mut self, server: usize, count: usize) {
        self.open.remove(&self.open_key(server));
        self.counts[server] = count;
        self.open.insert(OpenServer { count, server });
    }

    fn open_key(&self, server: usize) -> OpenServer {
        OpenServer { count: self.counts[server], server }
    }
}

impl Movable<'_> {
    /// Returns the command that makes the new leader the first replica, if there is a new one.
    fn command(&self) -> Option<CatalogCommand> {
        let leader_index = self.servers.iter().position(|server| *server == self.leader)?;
        if leader_index == 0 {
            return None;
        }

        let mut replicas = self.group.replicas.clone();
        replicas.swap(0, leader_index);
        Some(place(self.number, self.group, replicas))
    }
}

/// The smallest difference between two servers that shrinks when one passes a group to the other.
const MIN_IMBALANCE: usize = 2;
