//! A core with its disk. It runs step by step, in the same way as in the driver of the library.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use kontiki::fuzzing::{self, Core, Sent, Write};
use kontiki::storage::{
    Base, Entry, HardState, LogReader as _, LogStore as _, MemoryLogStore, SnapshotMeta, WriteBatch,
};
use kontiki::transport::Message;
use kontiki::{Change, Config, Limits, LogId, Member, NodeId, StopReason};

use crate::wire::{Envelope, Raft};

pub(crate) struct Server {
    pub(crate) core: Core,
    id: NodeId,
    config: Config,
    log: MemoryLogStore,
    writing: Option<Write>,
    /// The snapshots on the disk.
    snapshots: Vec<SnapshotMeta>,
    /// The sent messages that no target has processed yet, the newest last.
    pub(crate) sent: Vec<Sent>,
    pub(crate) snapshot_sends: Vec<(u64, SnapshotMeta)>,
    /// The commands that this server has proposed and not applied yet, by position.
    proposed: BTreeMap<LogId, Bytes>,
    /// The number of commands in the last applied entry.
    last_commands: u64,
    /// The result of [`progress`] at the last check.
    last_checked: (u64, u64, u64),
}

impl Server {
    /// Creates server `id` of a cluster with `members`, or an uninitialized server if `members` is
    /// empty. `kontiki_version` is the newest version of kontiki's data that it supports. From
    /// version 2 on, an entry of the log can have several commands.
    pub(crate) fn new(id: u64, members: Vec<Member>, kontiki_version: u32) -> Self {
        let mut config = Config::default();
        // The values are small, so that the tests reach every limit.
        config.max_log_cache_bytes = 400;
        config.max_append_bytes = 200;
        config.max_inflight_appends = 3;
        config.application_version = 3;
        config.kontiki_version = kontiki_version;
        let mut limits = Limits::default();
        limits.max_apply_bytes.set_max(300);
        config.limits = Arc::new(limits);
        let mut log = MemoryLogStore::new();
        let mut snapshots = Vec::new();
        if !members.is_empty() {
            let log_id = LogId { term: 1, index: 1 };
            let system = fuzzing::encode_membership(&fuzzing::first_membership(members));
            snapshots.push(SnapshotMeta { log_id, system: system.clone(), size_bytes: 0 });
            let formed = WriteBatch {
                reset_to: Some(Base { log_id, system }),
                hard_state: Some(HardState::new(1, None, 1)),
                sync: true,
                ..WriteBatch::default()
            };
            block_on(log.write(formed)).expect("the in-memory store does not fail");
        }
        let core = start(id.into(), &config, &mut log, &snapshots, None);
        Self {
            last_checked: progress(&core),
            core,
            id: id.into(),
            config,
            log,
            writing: None,
            snapshots,
            sent: Vec::new(),
            snapshot_sends: Vec::new(),
            proposed: BTreeMap::new(),
            last_commands: 0,
        }
    }

    /// Returns whether this server supports entries with several commands.
    pub(crate) fn supports_batches(&self) -> bool {
        self.config.kontiki_version >= 2
    }

    /// Returns the last entry of the log. The core returns its position.
    pub(crate) fn last(&self) -> LogId {
        let last = self.core.last();
        LogId { index: self.core.entry(last.index), ..last }
    }

    /// Lets the leader raise the version of the cluster, as the driver does in each tick. Returns
    /// `true` when nothing is left to do.
    pub(crate) fn raise_version(&mut self) -> bool {
        !self.supports_batches() || self.core.change(&Change::RaiseVersion) == Ok(None)
    }

    /// Proposes commands, unless their positions are not known yet.
    pub(crate) fn propose(&mut self, commands: Vec<Bytes>) {
        if self.core.awaits_batches() {
            return;
        }
        let Some(positions) = self.core.propose(commands.clone()) else { return };
        if self.core.stop_reason().is_some() {
            return;
        }
        assert_eq!(positions.len(), commands.len(), "each command has a position");
        assert!(positions.is_sorted_by(|one, next| one < next), "{positions:?} are in order");
        assert_eq!(
            positions.last(),
            Some(&self.core.last()),
            "the last command is the end of the log"
        );
        self.proposed.extend(positions.into_iter().zip(commands));
    }

    /// Passes a message to the engine. Drops it if it is invalid.
    pub(crate) fn message(&mut self, from: u64, raft: Raft) {
        if !raft.entries.is_empty() {
            // They may replace proposed ones of the same term, because the target invents leaders.
            self.proposed.clear();
        }
        if let Some(message) = self.read(from, raft) {
            self.core.handle_message(message);
        }
    }

    /// Passes the head of a snapshot to the engine, as if the snapshot had been stored.
    pub(crate) fn snapshot(&mut self, from: u64, raft: Raft) {
        let Some(meta) = raft.snapshot.as_ref() else { return };
        let log_id = LogId { term: meta.term, index: meta.index };
        let system = Bytes::copy_from_slice(&meta.system);
        let meta = SnapshotMeta { log_id, system, size_bytes: meta.size };
        if let Some(message) = self.read(from, raft).filter(fuzzing::is_valid_snapshot) {
            self.snapshots.push(meta);
            self.proposed.clear();
            self.core.handle_snapshot(message);
        }
    }

    fn read(&self, from: u64, raft: Raft) -> Option<Message> {
        let bytes = Envelope::raft(from, self.id.raft_id(), raft).encode();
        Message::decode(bytes.into()).ok()
    }

    /// Takes the messages that the core releases, and executes pending reads of the log.
    pub(crate) fn turn(&mut self) {
        let log = self.log.clone();
        self.core
            .fetch(|range, max_bytes| block_on(log.read(range, max_bytes)).unwrap_or_default());
        self.sent.extend(self.core.take_sends());
        self.snapshot_sends.extend(self.core.take_snapshot_sends());
        self.core.take_rest();
        let older = self.sent.len().saturating_sub(MAX_SENT);
        self.sent.drain(..older);
        self.check();
    }

    pub(crate) fn begin_write(&mut self) -> bool {
        if self.writing.is_none() {
            self.writing = self.core.take_write();
        }
        self.writing.is_some()
    }

    /// Completes the current write and reports it to the core.
    pub(crate) fn finish_write(&mut self) {
        self.begin_write();
        let Some(write) = self.writing.take() else { return };
        block_on(self.log.write(write.batch)).expect("the in-memory store does not fail");
        match write.installs {
            Some(at) => {
                self.core.handle_installed(write.number);
                self.last_commands = 0;
                // The engine may have stopped.
                if self.core.stop_reason().is_none() {
                    self.core.handle_applied(at);
                }
            }
            None => self.core.handle_persisted(write.number),
        }
        self.sent.extend(write.then_send);
        self.turn();
    }

    /// Applies committed entries. Returns `false` if there are none.
    pub(crate) fn apply(&mut self) -> bool {
        let Some((missing, entries, last)) = self.core.take_apply() else { return false };
        let mut next = missing.start;
        while next < missing.end {
            let read = block_on(self.log.read(next..missing.end, 300));
            let read = read.expect("committed entries are in the log");
            assert!(!read.is_empty(), "committed entries are in the log");
            read.iter().for_each(|entry| self.follow(&mut next, entry));
        }
        entries.iter().for_each(|entry| self.follow(&mut next, entry));
        let end = self.core.entry(last.index) + 1;
        assert_eq!(next, end, "the last applied entry is that of the job");
        self.core.handle_applied(last);
        self.turn();
        true
    }

    /// Checks that `entry` is the next one, and that proposed commands are at their positions.
    fn follow(&mut self, next: &mut u64, entry: &Entry) {
        let log_id = entry.log_id();
        assert_eq!(log_id.index, *next, "entries are applied in order");
        *next += 1;
        let commands = self.core.commands(entry);
        let commands = commands.unwrap_or_else(|| vec![Some(entry.payload().clone())]);
        self.last_commands = commands.len() as u64;
        let last = self.core.position(log_id.index);
        for (later, command) in (0..self.last_commands).rev().zip(commands) {
            let at = LogId { index: last - later, ..log_id };
            let proposed = self.proposed.remove(&at);
            assert!(proposed.is_none() || proposed == command, "another command is at {at}");
        }
    }

    /// Writes and applies until no work is left.
    pub(crate) fn run_until_idle(&mut self) {
        self.turn();
        while self.begin_write() || self.apply() {
            self.finish_write();
            if self.core.stop_reason().is_some() {
                return;
            }
        }
    }

    /// Takes a local snapshot and keeps `keep` entries before it.
    pub(crate) fn take_snapshot(&mut self, keep: u64) {
        let log_id = self.core.applied();
        let newest = self.core.snapshot().map_or(0, |meta| meta.log_id.index);
        if newest == 0 || log_id.index <= newest {
            return;
        }
        let system = fuzzing::encode_membership(self.core.membership_at(log_id.index));
        let meta = SnapshotMeta { log_id, system, size_bytes: 0 };
        self.snapshots.push(meta.clone());
        self.core.handle_snapshot_taken(meta, keep);
    }

    /// Simulates a crash and a restart of the process. `written` is whether the current write was
    /// completed. The state is restored from a snapshot.
    pub(crate) fn crash(&mut self, written: bool) {
        self.restart(written, None);
    }

    /// Like [`crash`](Self::crash), but the state is on the disk, without the last `missing`
    /// commands. It contains at least the beginning of the last applied entry.
    pub(crate) fn crash_with_state(&mut self, written: bool, missing: u64) {
        let mut log_id = self.core.applied();
        let system = fuzzing::encode_membership(self.core.membership_at(log_id.index));
        log_id.index -= missing.min(self.last_commands.saturating_sub(1));
        self.restart(written, Some(SnapshotMeta { log_id, system, size_bytes: 0 }));
    }

    /// `state` describes a state on the disk like a snapshot.
    fn restart(&mut self, written: bool, state: Option<SnapshotMeta>) {
        if let Some(write) = self.writing.take().filter(|_| written) {
            block_on(self.log.write(write.batch)).expect("the in-memory store does not fail");
        }
        self.log = self.log.crash(0);
        self.sent.clear();
        self.snapshot_sends.clear();
        // Some may be lost, and the target may elect this server again in the same term.
        self.proposed.clear();
        self.last_commands = 0;
        let state = state.as_ref();
        self.core = start(self.id, &self.config, &mut self.log, &self.snapshots, state);
        self.last_checked = (0, 0, 0);
        self.check();
    }

    /// Checks the invariants that must always hold. A peer may report a loss of data, which stops
    /// the node in an orderly way. A panic of the engine is always an error.
    pub(crate) fn check(&mut self) {
        if let Some(StopReason::Engine(reason)) = self.core.stop_reason() {
            panic!("the engine received invalid input: {reason}");
        }
        let core = &self.core;
        let now = progress(core);
        let grows = now.0 >= self.last_checked.0
            && now.1 >= self.last_checked.1
            && now.2 >= self.last_checked.2;
        assert!(
            grows,
            "term, commit or applied index decreased: {:?} to {now:?}",
            self.last_checked
        );
        let ends = core.is_installing() || now.1 <= self.last().index;
        assert!(ends, "the commit index is past the end of the log: {now:?}");
        assert!(now.2 <= now.1, "the applied index is past the commit index: {now:?}");
        self.last_checked = now;
    }
}

/// Starts a core from its snapshots, and from a state on the disk if that is newer.
fn start(
    id: NodeId,
    config: &Config,
    log: &mut MemoryLogStore,
    snapshots: &[SnapshotMeta],
    state: Option<&SnapshotMeta>,
) -> Core {
    let recovered = block_on(log.recover()).expect("the in-memory store does not fail");
    let is_usable =
        |meta: &&SnapshotMeta| fuzzing::is_in_log(&recovered, meta.log_id, meta.system.clone());
    let newest = snapshots.iter().filter(is_usable).max_by_key(|meta| meta.log_id);
    let states = state.filter(is_usable).into_iter().chain(newest).map(|meta| meta.log_id);
    let applied = states.max_by_key(|at| at.index).unwrap_or_default();
    let newest = newest.cloned();
    Core::start(id, config, recovered, newest, applied)
        .unwrap_or_else(|error| panic!("the core rejects its own state: {error}"))
}

/// Returns the term, the last committed entry and the last applied one.
fn progress(core: &Core) -> (u64, u64, u64) {
    (core.term(), core.entry(core.commit()), core.entry(core.applied().index))
}

/// Returns the response of a peer that accepts every request, or `None` if the message requires
/// none.
pub(crate) fn accept(message: &Message) -> Option<Raft> {
    use crate::wire::*;
    let Body::Raft(request) = Envelope::decode(&message.encode().into_bytes()).body else {
        return None;
    };
    let mut response = Raft { term: request.term, ..Raft::default() };
    match request.kind {
        APPEND => {
            response.kind = APPEND_RESPONSE;
            response.index = request.entries.last().map_or(request.index, |entry| entry.index);
            response.commit = request.commit;
        }
        HEARTBEAT => {
            response.kind = HEARTBEAT_RESPONSE;
            response.context = request.context;
            response.commit = request.commit;
        }
        PRE_VOTE => response.kind = PRE_VOTE_RESPONSE,
        VOTE => response.kind = VOTE_RESPONSE,
        _ => return None,
    }
    Some(response)
}

const MAX_SENT: usize = 64;
