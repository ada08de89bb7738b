//! Several cores with simulated disks and a simulated network. The tests decide what happens when.
//! `invariants.rs` checks each step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::common::id::{LogId, RaftId};
use crate::common::position::EntryIndex;
use crate::config::Config;
use crate::core::engine::tests::splitmix;
use crate::core::{ChangeOutcome, Core, Fetch, Outgoing, Start, WriteJob};
use crate::membership::{Change, ChangeOptions, Intent, Member, Membership, MembershipError};
use crate::results::status::RaftRole;
use crate::storage::{Base, Entry, EntryKind, HardState, Recovered, SnapshotMeta, WriteBatch};
use crate::transport::{RaftKind, RaftMessage};

impl Core {
    /// Plans and proposes a change. Returns `Ok(None)` if the change has no effect.
    pub(super) fn change(
        &mut self,
        change: &Change,
        options: ChangeOptions,
    ) -> Result<Option<LogId>, MembershipError> {
        let planned = self.plan_change(&Intent::Plain(change.clone()), options)?;
        planned.map(|record| self.handle_change(&record)).transpose()
    }

    /// Takes a snapshot at the applied position, and keeps `keep` commands before it.
    pub(super) fn take_snapshot(&mut self, keep: u64) {
        let log_id = self.applied();
        let system = self.membership_at(log_id.index).encode();
        self.handle_snapshot_taken(SnapshotMeta { log_id, system, size_bytes: 0 }, keep);
    }
}

/// A core with its disk, and everything it has produced.
pub(super) struct Server {
    pub(super) node: Core,
    pub(super) disk: Disk,
    /// Writes of the core that are not durable yet.
    pub(super) writing: VecDeque<WriteJob>,
    /// If set, writes become durable immediately. Otherwise the test calls
    /// [`finish_write`](Self::finish_write).
    pub(super) writes_immediately: bool,
    pub(super) applied: Vec<(LogId, Bytes)>,
    pub(super) reads: Vec<(u64, u64)>,
    pub(super) changes: Vec<ChangeOutcome>,
    /// If set, committed entries are applied immediately. Otherwise they are never applied.
    pub(super) applies_immediately: bool,
    /// If `Some`, reads of the log are kept here instead of being executed.
    pub(super) fetches: Option<Vec<Fetch>>,
    /// The commit index on the disk at its last fsync.
    pub(super) synced_commit: u64,
    lag: Lag,
}

/// The parts of a server that wait while [`Cluster::settle`] delivers further messages.
#[derive(Default)]
struct Lag {
    disk: bool,
    state_machine: bool,
}

/// Random numbers from a seed.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.0 = splitmix(self.0);
        self.0 % end
    }
}

#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) base: Base,
    pub(super) entries: Vec<Entry>,
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<SnapshotMeta>,
}

pub(super) struct Cluster {
    pub(super) servers: BTreeMap<u64, Server>,
    pub(super) in_flight: VecDeque<(u64, Outgoing)>,
    /// All messages ever sent: sender, receiver, message.
    pub(super) sent: Vec<(u64, u64, RaftMessage)>,
    /// Servers without a network connection.
    pub(super) isolated: BTreeSet<u64>,
    /// If `Some`, snapshots in transit (sender, receiver, snapshot), which the test delivers.
    pub(super) streams: Option<Vec<(u64, u64, SnapshotMeta)>>,
    /// Selects the disks and state machines that lag. With `None`, all are faster than the network.
    pub(super) lags: Option<Random>,
}

pub(super) fn voter(n: u64) -> Member {
    Member::voter(n.into(), format!("a{n}")).with_name(format!("n{n}"))
}

pub(super) fn learner(n: u64) -> Member {
    Member::learner(n.into(), format!("a{n}")).with_name(format!("n{n}"))
}

impl Disk {
    /// Returns the disk of a server that has just been bootstrapped.
    pub(super) fn bootstrapped(membership: &Membership) -> Self {
        let log_id = LogId { term: 1, index: 1 };
        let system = membership.encode();
        Self {
            base: Base { log_id, system: system.clone() },
            hard_state: HardState { term: 1, vote: 0, commit: 1 },
            snapshot: Some(SnapshotMeta { log_id, system, size_bytes: 0 }),
            entries: Vec::new(),
        }
    }

    pub(super) fn write(&mut self, batch: WriteBatch) {
        if let Some(base) = batch.reset_to {
            self.entries.clear();
            self.base = base;
        }
        if let Some(base) = batch.compact_to {
            self.entries.retain(|entry| entry.log_id.index > base.log_id.index);
            self.base = base;
        }
        if let Some(first) = batch.entries.first() {
            self.entries.retain(|entry| entry.log_id.index < first.log_id.index);
        }
        self.entries.extend(batch.entries);
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
    }

    pub(super) fn last(&self) -> LogId {
        self.entries.last().map_or(self.base.log_id, |entry| entry.log_id)
    }

    fn entry(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.base.log_id.index + 1)?;
        self.entries.get(offset as usize)
    }

    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        let log_id = self.entry(index).map_or(self.base.log_id, |entry| entry.log_id);
        (log_id.index == index).then_some(log_id.term)
    }

    pub(super) fn recovered(&self) -> Recovered {
        let mut terms: Vec<LogId> = Vec::new();
        for entry in &self.entries {
            if terms.last().is_none_or(|run| run.term != entry.log_id.term) {
                terms.push(entry.log_id);
            }
        }
        Recovered {
            base: self.base.clone(),
            hard_state: self.hard_state,
            last: self.last(),
            terms,
            changes: self.entries.iter().filter(|entry| entry.is_change()).cloned().collect(),
            ..Recovered::default()
        }
    }

    /// Starts a node on top of the newest snapshot.
    pub(super) fn start(&self, id: u64, config: &Config) -> Result<Core, String> {
        let at = self.snapshot.as_ref().map(|meta| meta.log_id);
        self.start_at(id, config, at.unwrap_or_default().max(self.base.log_id))
    }

    /// Starts a node whose state machine has applied everything up to `at`.
    pub(super) fn start_at(&self, id: u64, config: &Config, at: LogId) -> Result<Core, String> {
        Core::start(Start {
            id: id.into(),
            config,
            ticks: config.ticks().unwrap(),
            seed: 7,
            recovered: self.recovered(),
            snapshot: self.snapshot.clone(),
            applied: at,
        })
    }
}

impl Server {
    pub(super) fn new(id: u64, disk: Disk, config: &Config) -> Self {
        Self {
            node: disk.start(id, config).unwrap(),
            synced_commit: disk.hard_state.commit,
            disk,
            writing: VecDeque::new(),
            writes_immediately: true,
            applied: Vec::new(),
            reads: Vec::new(),
            changes: Vec::new(),
            applies_immediately: true,
            fetches: None,
            lag: Lag::default(),
        }
    }

    /// Makes the oldest write durable, reports it, and returns the messages that waited for it.
    pub(super) fn finish_write(&mut self) -> Vec<Outgoing> {
        let Some(mut job) = self.writing.pop_front() else { return Vec::new() };
        let batch = std::mem::take(&mut job.batch);
        let is_synced = batch.sync;
        self.check_write(&batch);
        self.disk.write(batch);
        if is_synced {
            self.synced_commit = self.disk.hard_state.commit;
        }

        match job.installs {
            Some(at) => {
                self.node.handle_installed(job.number);
                self.disk.snapshot = self.node.snapshot().cloned();
                self.node.handle_applied(at);
            }
            None => self.node.handle_persisted(job.number),
        }

        self.check_state();
        for outgoing in &job.then_send {
            self.check_message(outgoing);
        }
        job.then_send
    }

    fn work(&mut self) -> Vec<Outgoing> {
        let mut out = Vec::new();
        loop {
            self.check_state();
            for outgoing in std::mem::take(&mut self.node.output().messages) {
                self.check_message(&outgoing);
                out.push(outgoing);
            }

            self.changes.extend(std::mem::take(&mut self.node.output().changes));
            let reads = std::mem::take(&mut self.node.output().reads);
            self.reads.extend(reads.iter().map(|read| (read.round, read.index)));
            let mut fetches = std::mem::take(&mut self.node.output().fetches);
            if let Some(kept) = &mut self.fetches {
                kept.append(&mut fetches);
            }
            let fetched = !fetches.is_empty();
            for fetch in fetches {
                let in_range = |entry: &&Entry| fetch.range.contains(&entry.log_id.index);
                let entries = self.disk.entries.iter().filter(in_range).cloned().collect();
                self.node.handle_fetched(fetch, entries);
            }
            if self.writing.is_empty() {
                self.writing.extend(self.node.take_write());
            }
            // Messages are lost during an installation, and only ticks would repeat them.
            let lags = self.lag.disk && !self.node.is_installing();
            let wrote = self.writes_immediately && !lags && !self.writing.is_empty();
            if wrote {
                out.extend(self.finish_write());
            }
            if !fetched && !wrote && !self.apply() && !self.take_snapshot() {
                return out;
            }
        }
    }

    fn take_snapshot(&mut self) -> bool {
        let applied = self.node.applied();
        let newest = self.node.snapshot().map_or(0, |meta| meta.log_id.index);
        if applied.index <= newest || !self.node.take_wants_snapshot() {
            return false;
        }
        self.node.take_snapshot(1_000);
        self.disk.snapshot = self.node.snapshot().cloned();
        true
    }

    fn apply(&mut self) -> bool {
        if !self.applies_immediately || self.lag.state_machine {
            return false;
        }
        let Some(job) = self.node.take_apply() else { return false };
        let missing = self.disk.entries.iter();
        let is_missing = |entry: &&Entry| job.missing.contains(&EntryIndex(entry.log_id.index));
        let missing = missing.filter(is_missing).cloned();
        let all = missing.chain(job.entries);
        let application = all.filter(|entry| entry.kind == EntryKind::Application);
        self.applied.extend(application.map(|entry| (entry.log_id, entry.data)));
        self.node.handle_applied(job.last);
        true
    }
}

impl Cluster {
    pub(super) fn of(members: &[Member]) -> Self {
        Self::with(members, &Config::default())
    }

    pub(super) fn with(members: &[Member], config: &Config) -> Self {
        let disk = Disk::bootstrapped(&Membership::first(members.iter().cloned()));
        let ids = members.iter().map(|member| member.id.raft_id());
        let servers = ids.map(|id| (id, Server::new(id, disk.clone(), config))).collect();
        Self {
            servers,
            in_flight: VecDeque::new(),
            sent: Vec::new(),
            isolated: BTreeSet::new(),
            streams: None,
            lags: Some(Random(1)),
        }
    }

    pub(super) fn server(&mut self, id: u64) -> &mut Server {
        self.servers.get_mut(&id).unwrap()
    }

    pub(super) fn node(&mut self, id: u64) -> &mut Core {
        &mut self.server(id).node
    }

    /// Processes the outputs of every server, without delivering messages.
    pub(super) fn work(&mut self) {
        for (&id, server) in &mut self.servers {
            for outgoing in server.work() {
                self.sent.push((id, outgoing.to.0, outgoing.message.clone()));
                self.in_flight.push_back((id, outgoing));
            }
        }
        self.send_snapshots();
        self.announce_vacancies();
    }

    fn announce_vacancies(&mut self) {
        let ids =
            Vec::from_iter(self.servers.keys().copied().filter(|id| !self.isolated.contains(id)));
        for &from in &ids {
            let Some(announcement) = self.node(from).output().vacancy.take() else { continue };
            for &to in ids.iter().filter(|to| **to != from) {
                self.node(to).handle_heard(RaftId(from));
                self.node(to).handle_vacancy(RaftId(from), announcement);
            }
            self.work();
        }
    }

    fn send_snapshots(&mut self) {
        let ids: Vec<u64> = self.servers.keys().copied().collect();
        for id in ids {
            for (to, meta) in std::mem::take(&mut self.node(id).output().snapshots) {
                match &mut self.streams {
                    Some(streams) => streams.push((id, to.0, meta)),
                    None => self.end_stream(id, to.0, meta),
                }
            }
        }
    }

    /// Delivers a snapshot, unless one of the two servers is isolated.
    pub(super) fn end_stream(&mut self, from: u64, to: u64, meta: SnapshotMeta) {
        let term = self.node(from).term();
        let arrives = !self.isolated.contains(&from) && !self.isolated.contains(&to);
        if let Some(server) = self.servers.get_mut(&to).filter(|_| arrives) {
            let message = RaftMessage {
                kind: RaftKind::Snapshot,
                term,
                snapshot: Some(meta),
                ..RaftMessage::default()
            };
            self.sent.push((from, to, message.clone()));
            server.node.handle_snapshot(RaftId(from), message);
        }
        self.node(from).handle_snapshot_sent(RaftId(to), arrives);
    }

    /// Delivers messages until there are none left. Some disks and state machines lag meanwhile,
    /// and catch up whenever the network is idle.
    pub(super) fn settle(&mut self) {
        self.work();
        while !self.in_flight.is_empty() {
            self.begin_lags();
            while let Some((from, outgoing)) = self.in_flight.pop_front() {
                self.deliver(from, outgoing);
                self.work();
            }
            self.end_lags();
        }
    }

    fn begin_lags(&mut self) {
        let Some(random) = &mut self.lags else { return };
        for server in self.servers.values_mut() {
            server.lag = Lag { disk: random.below(2) == 0, state_machine: random.below(2) == 0 };
        }
    }

    fn end_lags(&mut self) {
        if self.lags.is_none() {
            return;
        }
        for server in self.servers.values_mut() {
            server.lag = Lag::default();
        }
        self.work();
    }

    /// Delivers a message, unless one of the two servers is isolated.
    pub(super) fn deliver(&mut self, from: u64, outgoing: Outgoing) {
        let is_lost = self.isolated.contains(&from) || self.isolated.contains(&outgoing.to.0);
        if !is_lost && let Some(server) = self.servers.get_mut(&outgoing.to.0) {
            server.node.handle_message(RaftId(from), outgoing.message);
        }
    }

    pub(super) fn tick(&mut self, count: usize) {
        for _ in 0..count {
            self.servers.values_mut().for_each(|server| server.node.handle_tick());
            self.settle();
        }
    }

    /// Ticks until a connected server is the leader, and returns its id.
    pub(super) fn elect(&mut self) -> u64 {
        for _ in 0..500 {
            self.tick(1);
            let leader = self
                .servers
                .iter()
                .find(|(id, server)| !self.isolated.contains(id) && server.node.can_serve());
            if let Some((&id, _)) = leader {
                return id;
            }
        }
        panic!("no leader was elected");
    }

    /// Ticks one server until it can serve, or else until it is no follower.
    pub(super) fn campaign(&mut self, id: u64, until_it_serves: bool) {
        for _ in 0..100 {
            self.node(id).handle_tick();
            if !until_it_serves && self.node(id).role() != RaftRole::Follower {
                return;
            }
            self.settle();
            if self.node(id).can_serve() {
                return;
            }
        }
        panic!("server {id} is not elected");
    }

    pub(super) fn propose(&mut self, leader: u64, command: &'static str) -> LogId {
        let first = self
            .node(leader)
            .handle_entries(EntryKind::Application, vec![Bytes::from(command)])
            .unwrap();
        self.settle();
        first
    }

    pub(super) fn change(&mut self, leader: u64, change: Change) {
        self.node(leader).change(&change, ChangeOptions::default()).unwrap().unwrap();
        self.settle();
    }

    pub(super) fn snapshot(&mut self, id: u64, keep: u64) {
        self.node(id).take_snapshot(keep);
        self.server(id).disk.snapshot = self.node(id).snapshot().cloned();
        self.settle();
    }

    /// Adds an uninitialized server.
    pub(super) fn add_uninitialized(&mut self, id: u64) {
        let server = Server::new(id, Disk::default(), &Config::default());
        self.servers.insert(id, server);
    }

    /// Restarts a server with its durable state. Pending writes and messages are lost.
    pub(super) fn crash(&mut self, id: u64) {
        let disk = self.server(id).disk.clone();
        self.in_flight.retain(|(from, outgoing)| *from != id && outgoing.to != RaftId(id));
        self.servers.insert(id, Server::new(id, disk, &Config::default()));
    }

    pub(super) fn commands(&self, id: u64) -> Vec<&[u8]> {
        self.servers[&id].applied.iter().map(|(_, command)| &command[..]).collect()
    }
}
