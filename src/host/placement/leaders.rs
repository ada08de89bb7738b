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
    movable_by_leader: Vec<BTreeSet<usize>>,
    /// For each server, the number of all groups that it should lead.
    leader_counts: Vec<usize>,
    /// The servers whose groups could be spread more evenly, by their number of groups.
    candidates: BTreeSet<Candidate>,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Candidate {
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
    /// Prepares leader balancing: counts the groups that each of the `servers` should lead
    /// according to `catalog`, and collects the groups whose preferred leader may change.
    fn new(catalog: &'a Catalog, servers: &[NodeId]) -> Self {
        // Number the servers in the order of their ids. Below, a server is such an index.
        let ids: BTreeSet<u64> = servers.iter().map(|server| server.raft_id()).collect_tree();
        let server_indexes: BTreeMap<u64, usize> = ids.into_iter().zip(0..).collect_tree();

        let mut movable = Vec::new();
        let mut movable_by_leader = vec![BTreeSet::new(); server_indexes.len()];
        let mut leader_counts = vec![0; server_indexes.len()];
        for (number, group) in &catalog.groups {
            // The first replica is the preferred leader. Stop at a server that was removed from the
            // cluster: skipping it could make the next replica count as the leader.
            let group_servers: Vec<usize> = group
                .replicas
                .iter()
                .map_while(|replica| server_indexes.get(&replica.server.raft_id()).copied())
                .collect();
            let Some(&leader) = group_servers.first() else { continue };
            leader_counts[leader] += 1;

            // A group can get another leader only if its members are as planned (settled), and none
            // of its servers was removed.
            let has_all_servers = group_servers.len() == group.replicas.len();
            if group.is_settled && has_all_servers {
                let group_index = movable.len();
                movable_by_leader[leader].insert(group_index);
                movable.push(Movable { number: *number, group, servers: group_servers, leader });
            }
        }

        // At first, all servers take part in the balancing.
        let candidates = leader_counts
            .iter()
            .enumerate()
            .map(|(server, &count)| Candidate { count, server })
            .collect_tree();
        Self { groups: movable, movable_by_leader, leader_counts, candidates }
    }

    /// Changes at most `max` leaders, or fewer if no other distribution is more even.
    fn spread(&mut self, max: usize) {
        let mut changes = 0;
        while let Some(busiest) = self.overloaded_server() {
            let search = self.find_path(busiest);
            let Some(mut receiver) = search.end else {
                self.exclude_reached(busiest, &search);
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

    /// Returns the candidate with the most groups, unless the candidates are balanced.
    fn overloaded_server(&self) -> Option<usize> {
        let idlest = self.candidates.first()?;
        let busiest = self.candidates.last()?;
        (idlest.count + MIN_IMBALANCE <= busiest.count).then_some(busiest.server)
    }

    /// Excludes the servers that a failed search has reached from all further searches.
    ///
    /// These servers can exchange groups only with each other, and are already balanced. The
    /// other servers have at most as many groups, so they cannot give them one either.
    fn exclude_reached(&mut self, start: usize, search: &PathSearch) {
        for (server, incoming) in search.incoming.iter().enumerate() {
            if server == start || incoming.is_some() {
                self.candidates.remove(&self.candidate(server));
            }
        }
    }

    /// Searches breadth-first for a chain of leadership transfers that relieves the server `start`.
    ///
    /// In each step, a server passes one of its groups to another server with a replica of that
    /// group. Only the last server gains a group, so it must lead at least `MIN_IMBALANCE` groups
    /// fewer than `start`. The result has no `end` if there is no such chain.
    fn find_path(&self, start: usize) -> PathSearch {
        // For each server that was reached, the group that it would take over.
        let mut incoming = vec![None; self.leader_counts.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(server) = queue.pop_front() {
            // Visit the servers that could take over one of this server's groups.
            let first_new = queue.len();
            for &group in &self.movable_by_leader[server] {
                for &neighbor in &self.groups[group].servers {
                    let is_new = neighbor != start && incoming[neighbor].is_none();
                    if is_new && self.candidates.contains(&self.candidate(neighbor)) {
                        incoming[neighbor] = Some(group);
                        queue.push_back(neighbor);
                    }
                }
            }

            // Prefer the neighbor with the fewest groups. A busier one would soon have to pass a
            // group on.
            let neighbors = queue.range(first_new..).copied();
            if let Some(idlest) = neighbors.min_by_key(|neighbor| self.leader_counts[*neighbor])
                && self.leader_counts[idlest] + MIN_IMBALANCE <= self.leader_counts[start]
            {
                return PathSearch { incoming, end: Some(idlest) };
            }
        }

        PathSearch { incoming, end: None }
    }

    fn set_leader(&mut self, group: usize, to: usize) {
        let from = mem::replace(&mut self.groups[group].leader, to);
        self.movable_by_leader[from].remove(&group);
        self.movable_by_leader[to].insert(group);
        self.set_count(from, self.leader_counts[from] - 1);
        self.set_count(to, self.leader_counts[to] + 1);
    }

    fn set_count(&mut self, server: usize, count: usize) {
        self.candidates.remove(&self.candidate(server));
        self.leader_counts[server] = count;
        self.candidates.insert(Candidate { count, server });
    }

    fn candidate(&self, server: usize) -> Candidate {
        Candidate { count: self.leader_counts[server], server }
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
