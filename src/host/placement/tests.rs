//! Executes plans until there is nothing left to do.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter;
use std::mem;
use std::sync::Arc;

use fastrand::Rng;

use super::*;
use crate::common::id::LogId;
use crate::typed::State as _;

#[derive(Default)]
struct Cluster {
    catalog: Catalog,
    servers: Vec<NodeId>,
    failed: Vec<NodeId>,
    /// The position of the last command.
    index: u64,
    last_id: u64,
}

impl Cluster {
    fn new(servers: u64) -> Self {
        Self { servers: (1..=servers).map(NodeId::from).collect(), ..Self::default() }
    }

    fn apply(&mut self, command: CatalogCommand) {
        self.index += 1;
        let text = format!("{command:?}");
        let result = self.catalog.apply(LogId { term: 1, index: self.index }, command);
        assert_eq!(result, Ok(()), "{text}");
    }

    fn create(&mut self, group: u64, size: usize) {
        let servers = choose(&self.catalog, &[], &self.servers, size);
        let ids = self.last_id + 1..;
        let replicas = servers.into_iter().zip(ids);
        let replicas: Vec<PlannedReplica> =
            replicas.map(|(server, id)| PlannedReplica { id: id.into(), server }).collect();
        self.last_id += replicas.len() as u64;
        let (kind, token) = (String::new(), String::new());
        self.apply(CatalogCommand::Create { version: None, group, kind, token, replicas, size });
    }

    fn plan(&mut self, max: usize) -> Vec<CatalogCommand> {
        let new_id = &mut || {
            self.last_id += 1;
            self.last_id.into()
        };
        plan(&self.catalog, &self.servers, &self.failed, max, new_id)
    }

    /// Lets all groups reach the members that the catalog requires, and the servers delete data.
    fn settle(&mut self) {
        for (group, state) in self.catalog.groups.clone() {
            let (token, placed_at) = (state.token.clone(), state.placed_at);
            self.apply(CatalogCommand::Settled { group, token, placed_at });
        }
        let is_present = |replica: &&PlannedReplica| self.servers.contains(&replica.server);
        let deleted = self.catalog.discarded.iter().filter(is_present);
        let replicas = deleted.map(|replica| replica.id).collect();
        self.apply(CatalogCommand::Deleted { replicas });
    }

    /// Executes plans until there is none. The members of the groups do not change yet.
    fn run_plans(&mut self, max: usize) {
        for _ in 0..1_000 {
            let commands = self.plan(max);
            assert!(commands.len() <= max);
            if commands.is_empty() {
                return;
            }
            for command in commands {
                if let CatalogCommand::Place { group, .. } = &command {
                    let group = &self.catalog.groups[group];
                    let servers = group.replicas.iter().map(|replica| replica.server);
                    let is_damaged = !self.have_all(servers);
                    assert!(group.is_settled || is_damaged, "the group is changing: {group:?}");
                }
                self.apply(command);
            }
        }
        panic!("the plans do not end: {:?}", self.plan(max));
    }

    /// Executes plans until there is none and all groups have the required members.
    fn finish(&mut self, max: usize) {
        self.run_plans(max);
        while !self.catalog.discarded.is_empty()
            || self.catalog.groups.values().any(|group| !group.is_settled)
        {
            self.settle();
            self.run_plans(max);
        }
    }

    fn have_all(&self, mut servers: impl Iterator<Item = NodeId>) -> bool {
        servers.all(|server| self.servers.contains(&server))
    }

    /// Removes a server, unless it is the last one of the cluster or of a group.
    fn remove_server(&mut self, at: usize) {
        let removed = self.servers.swap_remove(at);
        let is_present = |replica: &PlannedReplica| self.servers.contains(&replica.server);
        let mut groups = self.catalog.groups.values();
        let is_last = groups.any(|group| !group.replicas.iter().any(is_present));
        if is_last || self.servers.is_empty() {
            self.servers.push(removed);
        }
    }

    /// Moves a group as an operator would.
    fn move_group(&mut self, rng: &mut Rng) {
        let groups: Vec<(&u64, &Arc<GroupPlan>)> = self.catalog.groups.iter().collect();
        let Some((number, group)) = rng.choice(groups) else { return };
        let mut servers = self.servers.clone();
        rng.shuffle(&mut servers);
        servers.truncate(group.size);
        let ids = self.last_id + 1..;
        let replicas = servers.into_iter().zip(ids);
        let replicas =
            replicas.map(|(server, id)| PlannedReplica { id: id.into(), server }).collect();
        let command = place(*number, group, replicas);
        self.last_id += 10;
        self.index += 1;
        // It is rejected if a replica is still leaving one of these servers.
        let _ = self.catalog.apply(LogId { term: 1, index: self.index }, command);
    }

    /// Returns how many groups each server should lead.
    fn leaders(&self) -> Vec<usize> {
        count(&self.servers, self.catalog.groups.values().map(|group| group.replicas[0].server))
    }
}

/// Returns how often each server occurs in `all`.
fn count(servers: &[NodeId], all: impl Iterator<Item = NodeId>) -> Vec<usize> {
    let mut counts: BTreeMap<NodeId, usize> = servers.iter().map(|server| (*server, 0)).collect();
    all.for_each(|server| *counts.get_mut(&server).unwrap() += 1);
    counts.into_values().collect()
}

fn difference(counts: &[usize]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

#[test]
fn groups_created_at_the_same_time_are_spread() {
    let cluster = Cluster::new(10);
    let mut pending: Vec<Vec<NodeId>> = Vec::new();
    for _ in 0..1_000 {
        pending.push(choose(&cluster.catalog, &pending, &cluster.servers, 3));
    }
    let replicas = count(&cluster.servers, pending.iter().flatten().copied());
    assert!(difference(&replicas) <= 5, "{replicas:?}");
    let leaders = count(&cluster.servers, pending.iter().map(|servers| servers[0]));
    assert!(difference(&leaders) <= 5, "{leaders:?}");
    let first = cluster.servers[0];
    let shared = pending.iter().filter(|servers| servers.contains(&first));
    let shared = count(&cluster.servers, shared.flatten().copied());
    assert!(shared.iter().all(|groups| *groups > 30), "all share the work of one: {shared:?}");
    assert_eq!(choose(&cluster.catalog, &[], &cluster.servers, 20).len(), 10);
}

/// Servers join and leave, also while groups are moving. Afterwards, all groups have the replicas
/// that they need, and the others have not moved.
#[test]
fn plans_repair_groups_and_end() {
    for seed in 0..40 {
        let mut rng = Rng::with_seed(seed);
        let mut cluster = Cluster::new(rng.u64(2..8));
        for step in 1..40 {
            match rng.u8(0..5) {
                0 => cluster.create(step, rng.usize(2..6)),
                1 => cluster.servers.push((100 + step).into()),
                2 => cluster.move_group(&mut rng),
                _ => cluster.remove_server(rng.usize(..cluster.servers.len())),
            }
            let (old, max) = (cluster.catalog.clone(), rng.usize(1..20));
            cluster.run_plans(max);
            for (number, group) in &cluster.catalog.groups {
                let old = old.groups.get(number).into_iter().flat_map(|old| &old.replicas);
                let mut stay = old.filter(|old| cluster.servers.contains(&old.server));
                assert!(stay.all(|old| group.replicas.contains(old)), "seed {seed}: {group:?}");
            }
            if rng.bool() {
                continue;
            }
            cluster.finish(max);
            for group in cluster.catalog.groups.values() {
                let expected = group.size.min(cluster.servers.len());
                assert_eq!(group.replicas.len(), expected, "seed {seed}: {group:?}");
                let servers = group.replicas.iter().map(|replica| replica.server);
                assert!(cluster.have_all(servers), "seed {seed}: {group:?}");
            }
        }
    }
}

/// Compares the result with all other distributions.
#[test]
fn preferred_leaders_are_spread_as_evenly_as_possible() {
    let squares = |counts: &[usize]| counts.iter().map(|count| count * count).sum::<usize>();
    for seed in 0..300 {
        let mut rng = Rng::with_seed(seed);
        let mut cluster = Cluster::new(rng.u64(2..6));
        let mut all = vec![vec![0; cluster.servers.len()]];
        for number in 1..rng.u64(3..8) {
            let count = rng.usize(1..4).min(cluster.servers.len());
            // The first servers lead more groups.
            let mut servers = rng.choose_multiple(0..cluster.servers.len(), count);
            servers.sort_unstable();
            let replica = |(server, id): (&usize, u64)| PlannedReplica {
                id: id.into(),
                server: cluster.servers[*server],
            };
            let replicas = servers.iter().zip(10 * number..).map(replica).collect();
            let (kind, token) = (String::new(), String::new());
            cluster.apply(CatalogCommand::Create {
                version: None,
                group: number,
                kind,
                token,
                replicas,
                size: count,
            });
            if rng.u8(0..4) == 0 {
                // Only settled groups get another leader.
                servers.truncate(1);
            } else {
                let (token, placed_at) = (String::new(), cluster.index);
                cluster.apply(CatalogCommand::Settled { group: number, token, placed_at });
            }
            let with_group = |counts: &Vec<usize>, leader: usize| {
                let mut counts = counts.clone();
                counts[leader] += 1;
                counts
            };
            let leaders = servers.into_iter();
            let next =
                leaders.flat_map(|leader| all.iter().map(move |old| with_group(old, leader)));
            all = next.collect();
        }
        let best = all.iter().map(|counts| squares(counts)).min().unwrap();
        cluster.run_plans(rng.usize(1..4));
        assert_eq!(squares(&cluster.leaders()), best, "seed {seed}");
    }
}

#[test]
fn groups_without_data_elsewhere_stay() {
    let mut cluster = Cluster::new(3);
    cluster.create(1, 3);
    assert_eq!(cluster.plan(9), [], "the group has no leader yet");
    cluster.settle();
    let servers = mem::replace(&mut cluster.servers, vec![8.into(), 9.into()]);
    assert_eq!(cluster.plan(9), [], "no server has the data");
    cluster.servers = Vec::new();
    assert_eq!(cluster.plan(9), [], "the members are unknown");
    cluster.servers = servers[..1].to_vec();
    assert_eq!(cluster.plan(9).len(), 1);
    assert_eq!(cluster.plan(0), []);
}

#[cfg(feature = "slow-tests")]
#[test]
fn large_clusters_are_planned_quickly() {
    let mut cluster = Cluster::new(3_000);
    let mut rng = Rng::with_seed(1);
    for number in 1..=100_000 {
        let first = rng.usize(..3_000);
        let servers = [first, first + rng.usize(1..1_500), first + rng.usize(1_500..3_000)];
        let replica = |(server, id): (usize, u64)| PlannedReplica {
            id: id.into(),
            server: cluster.servers[server % 3_000],
        };
        let replicas = servers.into_iter().zip(3 * number..).map(replica).collect();
        let group = GroupPlan {
            kind: String::new(),
            token: String::new(),
            founders: Vec::new(),
            replicas,
            leaving: Vec::new(),
            size: 3,
            is_formed: true,
            is_settled: true,
            placed_at: 1,
            version: None,
        };
        cluster.catalog.groups.insert(number, Arc::new(group));
    }
    let mut leaders = cluster.leaders();
    leaders.sort_by_key(|groups| Reverse(*groups));
    let even = iter::repeat_n(34, 1_000).chain(iter::repeat(33));
    let needed: usize = leaders.iter().zip(even).map(|(now, even)| now.saturating_sub(even)).sum();
    let commands = cluster.plan(usize::MAX);
    assert!(commands.len() < needed * 11 / 10, "{} changes instead of {needed}", commands.len());
    commands.into_iter().for_each(|command| cluster.apply(command));
    assert_eq!(difference(&cluster.leaders()), 1);
    assert_eq!(cluster.plan(usize::MAX), []);

    let removed = cluster.servers.pop().unwrap();
    let groups = cluster.catalog.groups.values();
    let damaged = groups.filter(|group| group.members().any(|one| one.server == removed)).count();
    assert_eq!(cluster.plan(usize::MAX).len(), damaged);
}
