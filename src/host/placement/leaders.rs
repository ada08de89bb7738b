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

/// The preferred leaders. Servers and groups are numbers here.
struct Leaders<'a> {
    /// The groups that another server can lead.
    groups: Vec<Movable<'a>>,
    /// For each server, those of the groups above that it should lead.
    led: Vec<BTreeSet<usize>>,
    /// For each server, the number of all groups that it should lead.
    counts: Vec<usize>,
    /// The servers whose groups could be spread more evenly, by their number of groups.
    open: BTreeSet<(usize, usize)>,
}

struct Movable<'a> {
    number: u64,
    group: &'a GroupPlan,
    /// The servers of the replicas.
    servers: Vec<usize>,
    leader: usize,
}

impl<'a> Leaders<'a> {
    fn new(catalog: &'a Catalog, servers: &[NodeId]) -> Self {
        let servers: BTreeSet<u64> = servers.iter().map(|server| server.raft_id()).collect_tree();
        let servers: BTreeMap<u64, usize> = servers.into_iter().zip(0..).collect_tree();
        let (mut groups, mut led) = (Vec::new(), vec![BTreeSet::new(); servers.len()]);
        let mut counts = vec![0; servers.len()];
        for (number, group) in &catalog.groups {
            let known = group.replicas.iter().map(|replica| replica.server.raft_id());
            let known: Vec<usize> = known.map_while(|id| servers.get(&id).copied()).collect();
            let Some(&leader) = known.first() else { continue };
            counts[leader] += 1;
            if group.is_settled && known.len() == group.replicas.len() {
                led[leader].insert(groups.len());
                groups.push(Movable { number: *number, group, servers: known, leader });
            }
        }
        let open = counts.iter().copied().zip(0..).collect_tree();
        Self { groups, led, counts, open }
    }

    /// Changes at most `max` leaders, or fewer if no other distribution is more even.
    fn spread(&mut self, max: usize) {
        let mut changes = 0;
        while let (Some(&(fewest, _)), Some(&(most, from))) = (self.open.first(), self.open.last())
            && fewest + 2 <= most
        {
            let (takers, end) = self.find_path(from);
            let Some(mut to) = end else {
                // These servers can exchange groups only with each other, and do not need it. The
                // others have at most as many groups, so they cannot give them one either.
                let reached = (0..takers.len()).filter(|at| *at == from || takers[*at].is_some());
                for server in reached {
                    self.open.remove(&(self.counts[server], server));
                }
                continue;
            };
            // The first step is at the end, so that each of them alone makes nothing worse.
            while let Some(group) = takers[to] {
                if changes == max {
                    return;
                }
                let previous = self.groups[group].leader;
                self.set_leader(group, to);
                changes += 1;
                to = previous;
            }
        }
    }

    /// Finds a near server that can get a group, and should lead at least two fewer than `from`.
    /// Also returns the group that each server on the way would get from the previous one.
    fn find_path(&self, from: usize) -> (Vec<Option<usize>>, Option<usize>) {
        let mut takers = vec![None; self.counts.len()];
        let mut queue = VecDeque::from([from]);
        while let Some(server) = queue.pop_front() {
            let known = queue.len();
            for &group in &self.led[server] {
                for &to in &self.groups[group].servers {
                    let is_new = to != from && takers[to].is_none();
                    if is_new && self.open.contains(&(self.counts[to], to)) {
                        takers[to] = Some(group);
                        queue.push_back(to);
                    }
                }
            }
            // One with more groups would soon have to pass one on.
            let fewest = queue.range(known..).copied().min_by_key(|to| self.counts[*to]);
            if let Some(to) = fewest.filter(|to| self.counts[*to] + 2 <= self.counts[from]) {
                return (takers, Some(to));
            }
        }
        (takers, None)
    }

    fn set_leader(&mut self, group: usize, to: usize) {
        let from = mem::replace(&mut self.groups[group].leader, to);
        self.led[from].remove(&group);
        self.led[to].insert(group);
        self.set_count(from, self.counts[from] - 1);
        self.set_count(to, self.counts[to] + 1);
    }

    fn set_count(&mut self, server: usize, count: usize) {
        self.open.remove(&(self.counts[server], server));
        self.counts[server] = count;
        self.open.insert((count, server));
    }
}

impl Movable<'_> {
    /// Returns the command that makes the new leader the first replica, if there is a new one.
    fn command(&self) -> Option<CatalogCommand> {
        let first = self.servers.iter().position(|server| *server == self.leader)?;
        let mut replicas = self.group.replicas.clone();
        replicas.swap(0, first);
        (first > 0).then(|| place(self.number, self.group, replicas))
    }
}
