//! Random schedules in which disks and state machines lag across elections, changes and crashes.
//! No message is forged here, so the checks can also compare the servers with each other.

use std::collections::BTreeMap;

use super::cluster::{Cluster, Random, learner, voter};
use crate::common::id::RaftId;
use crate::membership::{Change, ChangeOptions};
use crate::storage::EntryKind;

#[test]
fn lagging_servers_keep_all_committed_entries() {
    let seeds = if cfg!(feature = "slow-tests") { 200 } else { 4 };
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut schedule = Schedule::new(seed);
        for _ in 0..1_000 {
            schedule.step();
            schedule.check();
        }
        schedule.recover();
    }
}

struct Schedule {
    cluster: Cluster,
    random: Random,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The terms of the entries that a server has had as its commit index.
    committed: BTreeMap<u64, u64>,
    /// The highest commit index at the beginning of each read.
    reads: Vec<u64>,
}

impl Schedule {
    fn new(seed: u64) -> Self {
        let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3), learner(4)]);
        cluster.elect();
        Self {
            cluster,
            random: Random(seed),
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            reads: Vec::new(),
        }
    }

    fn step(&mut self) {
        let id = 1 + self.random.below(SERVERS);
        let server = self.cluster.server(id);
        match self.random.below(100) {
            0 => {
                server.disk.hard_state.commit = server.synced_commit;
                self.cluster.crash(id);
            }
            1 => self.cluster.isolated = [id].into(),
            2 => self.cluster.isolated.clear(),
            3..8 => server.writes_immediately = !server.writes_immediately,
            8..11 => server.applies_immediately = !server.applies_immediately,
            11..15 => {
                server.node.take_snapshot(self.random.below(3));
                server.disk.snapshot = server.node.snapshot().cloned();
            }
            15..35 => {
                let messages = server.finish_write();
                self.cluster.in_flight.extend(messages.into_iter().map(|message| (id, message)));
            }
            35..70 => self.call(id),
            _ => {
                for server in self.cluster.servers.values_mut() {
                    server.node.handle_tick();
                }
            }
        }
        self.cluster.work();

        for _ in 0..self.random.below(6) {
            self.deliver();
        }
    }

    /// Makes a call at a server that believes that it leads.
    fn call(&mut self, id: u64) {
        let other = 1 + self.random.below(SERVERS);
        let node = self.cluster.node(id);
        if !node.can_serve() {
            return;
        }

        match self.random.below(8) {
            0 => node.handle_transfer(RaftId(other)),
            1 | 2 => {
                let change = match self.random.below(5) {
                    0 => Change::Replace { old: other.into(), new: voter(SERVERS) },
                    1 => Change::Demote(other.into()),
                    _ => Change::Promote(other.into()),
                };
                // The leader rejects many of these changes.
                let _ = node.change(&change, ChangeOptions::default());
            }
            3 | 4 => {
                node.handle_read(1, self.reads.len() as u64);
                self.reads.push(self.committed.last_key_value().map_or(0, |(index, _)| *index));
            }
            _ => {
                node.handle_entries(EntryKind::Application, vec!["x".into()]);
            }
        }
    }

    /// Delivers one of the oldest messages.
    fn deliver(&mut self) {
        let choices = self.cluster.in_flight.len().clamp(1, 4);
        let offset = self.random.below(choices as u64) as usize;
        if let Some((from, outgoing)) = self.cluster.in_flight.remove(offset) {
            self.cluster.deliver(from, outgoing);
            self.cluster.work();
        }
    }

    fn check(&mut self) {
        for (&id, server) in &mut self.cluster.servers {
            let node = &server.node;
            assert_eq!(node.stop_reason(), None, "server {id}");
            if node.is_leader() {
                assert_eq!(*self.leaders.entry(node.term()).or_insert(id), id, "split brain");
            }
            if !node.is_installing() {
                let term = node.term_of(node.commit());
                assert_eq!(*self.committed.entry(node.commit()).or_insert(term), term);
            }

            for (log_id, _) in server.applied.drain(..) {
                assert_eq!(*self.committed.entry(log_id.index).or_insert(log_id.term), log_id.term);
            }
            for (round, index) in server.reads.drain(..) {
                assert!(index >= self.reads[round as usize], "server {id} permits a stale read");
            }
        }
    }

    /// Ends all faults, and checks that all members catch up.
    fn recover(&mut self) {
        self.cluster.isolated.clear();
        for server in self.cluster.servers.values_mut() {
            server.writes_immediately = true;
            server.applies_immediately = true;
        }
        self.cluster.tick(60);
        let leader = self.cluster.elect();
        let last = self.cluster.propose(leader, "last");
        self.cluster.tick(60);
        self.check();

        assert_eq!(self.committed.last_key_value(), Some((&last.index, &last.term)));
        let membership = self.cluster.node(leader).membership().clone();
        for member in membership.members() {
            assert_eq!(self.cluster.node(member.id.raft_id()).applied(), last);
        }
    }
}

const SERVERS: u64 = 4;
