//! The consensus core. It is deterministic: it has no clock, I/O, tasks or randomness.
//!
//! It wraps the consensus engine, raft-rs. Inputs are `handle_*` methods. They never fail: after an
//! invariant violation or a panic of the engine, [`stop_reason`](Core::stop_reason) returns the
//! reason and the core ignores all further inputs.
//!
//! Outputs are `take_*` methods, which the driver calls after any number of inputs. They return
//! messages, one log write at a time, one apply job at a time, and reads of entries that are not in
//! memory. Outputs of one kind must be processed in order; outputs of different kinds can be
//! processed concurrently. A message that must wait for a write is part of that write. A write
//! contains everything that is pending, so the driver needs no code to merge writes.
//!
//! The engine relies on these rules. Comments refer to their numbers. Each rule has a test with its
//! number in `src/core/tests/rules.rs` or `src/driver/tests/rules.rs`.
//!
//! - W1: a term or vote is sent to other servers only after it is durable (`plan_messages`).
//! - W2: the entries, truncation and hard state of one step are one atomic write (`writes.rs`).
//! - W3: replaced entries count as stored only after their replacement is (`handle_persisted`).
//! - W4: a write is reported to the engine before the messages that depend on it are sent
//!   (`poll_log` in `src/driver/mod.rs`).
//! - W5: the only voter does not campaign while its log is not durable (`must_not_campaign`).
//! - W6: a failed write is final; the node stops (`poll_log` in `src/driver/mod.rs`).
//! - W7: a server that has lost acknowledged data stops and reports the loss (`start.rs`,
//!   `inspect.rs`). So does one with committed entries that a majority has lost (`conflicts.rs`).
//!
//! Inside this folder, numbers and `LogId`s are entries of the log. The methods for the driver take
//! and return positions, except for [`EntryIndex`] (`src/common/position.rs`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use raft::{RawNode, Ready, SnapshotStatus};

mod batches;
mod change;
mod command_counts;
mod commit_index;
mod confirmations;
#[path = "engine/conflicts.rs"]
mod conflicts;
mod contacts;
#[path = "engine/election.rs"]
mod election;
#[path = "engine/convert.rs"]
mod engine;
mod history;
#[path = "engine/inspect.rs"]
mod inspect;
#[path = "engine/log.rs"]
mod log;
#[path = "engine/probes.rs"]
mod probes;
mod promises;
#[path = "engine/ready.rs"]
mod ready;
mod sizes;
mod sleep;
mod start;
mod state;
#[cfg(test)]
mod tests;
#[path = "engine/writes.rs"]
mod writes;

pub(crate) use self::change::ChangeOutcome;
use self::commit_index::CommitIndex;
use self::confirmations::Confirmations;
use self::contacts::Contacts;
#[cfg(test)]
pub(crate) use self::engine::check as check_engine;
use self::history::History;
use self::inspect::Inspection;
pub(crate) use self::inspect::is_valid_snapshot;
pub(crate) use self::log::Fetch;
use self::log::LogCache;
use self::probes::Probes;
pub(crate) use self::promises::LeaseGrant;
use self::promises::Promises;
pub(crate) use self::start::{Start, committed_membership, membership_at};
use self::writes::Writes;
pub(crate) use self::writes::{Outgoing, WriteJob};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::common::position::{EntryIndex, Positions};
use crate::common::version::Version;
use crate::error::{StopReason, panic_text};
use crate::membership::Membership;
use crate::storage::{Base, Entry, EntryKind, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

/// The consensus core of one server.
pub(crate) struct Core {
    raw: RawNode<LogCache>,
    limits: Arc<Limits>,
    supported_version: Version,
    seed: u64,
    election_ticks: usize,
    /// Number of campaigns started. It changes the election jitter.
    attempt: u64,
    /// The number of ticks for which the clock of the engine still stands.
    paused_ticks: usize,
    /// The membership at each index of the log.
    history: History,
    positions: Positions,
    writes: Writes,
    /// The newest `Ready` whose write is durable.
    durable: u64,
    /// The term and the vote that were last submitted for writing.
    vote: (u64, u64),
    /// W1: the newest `Ready` that changed the term or the vote.
    vote_barrier: u64,
    /// W3: the newest `Ready` that replaced entries submitted earlier.
    truncate_barrier: u64,
    /// The `Ready` that must be durable before this node reports the current membership.
    change_barrier: u64,
    /// The `Ready` that must be durable before entries after the beginning of batches are applied.
    /// Otherwise, a restarted server could not interpret the position in a state on disk.
    batches_barrier: u64,
    /// The last index passed to the state machine.
    applying: u64,
    /// The last entry that the state machine has applied.
    applied: LogId,
    /// The last index that is committed and durable, and can therefore be applied.
    ready_to_apply: u64,
    sends: Vec<Outgoing>,
    probes: Probes,
    commit_index: CommitIndex,
    confirmations: Confirmations,
    /// The last term whose leader had other entries than this node has committed.
    conflict_term: u64,
    contacts: Contacts,
    promises: Promises,
    snapshot_sends: Vec<(u64, SnapshotMeta)>,
    /// The index of the snapshot last sent to each peer, until the peer has caught up.
    catching_up: BTreeMap<u64, u64>,
    max_trailing_bytes: u64,
    /// Peers to which the engine tried to send a snapshot that a newer one has replaced.
    outdated_snapshot_sends: Vec<u64>,
    /// Confirmed read rounds: incarnation, round, index.
    read_states: Vec<(u64, u64, u64)>,
    /// The last change that this node proposed, if its outcome is open, and whether it is joint.
    pending_change: Option<(LogId, bool)>,
    /// Outcomes of changes, each with the `Ready` that must be durable before it is reported.
    changes_done: Vec<(u64, ChangeOutcome)>,
    /// A stored snapshot that was reported to the engine.
    staged_snapshot: Option<SnapshotMeta>,
    /// A snapshot that is being installed. The engine must not be called until it is installed.
    installing: Option<(Ready, SnapshotMeta)>,
    malformed: u64,
    stop_reason: Option<StopReason>,
}

/// Entries to apply. Entries in `missing` come first and must be read from the log.
#[derive(Debug)]
pub(crate) struct ApplyJob {
    pub(crate) missing: Range<EntryIndex>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) positions: Positions,
    /// The first position.
    pub(crate) first: u64,
    /// The last position.
    pub(crate) last: LogId,
}

impl Core {
    /// Advances the time by one tick.
    pub(crate) fn handle_tick(&mut self) {
        self.probes.tick(self.is_leader());
        self.promises.tick();
        self.tick_contacts();
        self.guarded(|node| {
            if !node.is_leader() && node.must_not_campaign() {
                return;
            }
            if node.paused_ticks > 0 {
                node.paused_ticks -= 1;
                return;
            }
            node.fix_election_timeout();
            node.raw.tick();
            node.notice_lost_leader();
            node.resend_timeout_now();
            if node.is_campaigning() && node.raw.raft.election_elapsed == 0 {
                node.attempt += 1;
            }
        });
    }

    /// Forgets a silent leader. The engine does this only when a server campaigns, and learners
    /// never do.
    fn notice_lost_leader(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.leader_id != raft::INVALID_ID && !raft.promotable() && raft.pass_election_timeout()
        {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    /// Processes a message from the peer with the Raft id `from`.
    pub(crate) fn handle_message(&mut self, from: u64, message: RaftMessage) {
        if message.kind == RaftKind::Snapshot {
            // Snapshots arrive as streams. The engine sees this message only after the snapshot
            // is stored, because it would assume that the snapshot is available.
            self.malformed += 1;
            return;
        }
        self.step_checked(from, message);
    }

    /// Passes the header of a stored snapshot to the engine, which then installs the snapshot.
    pub(crate) fn handle_snapshot(&mut self, from: u64, message: RaftMessage) {
        self.staged_snapshot.clone_from(&message.snapshot);
        self.step_checked(from, message);
        if self.installing.is_none() {
            self.staged_snapshot = None;
        }
    }

    /// Checks a message and passes it to the engine if it is valid.
    fn step_checked(&mut self, from: u64, mut message: RaftMessage) {
        self.note_contact(from);
        self.note_confirmation(from, &message);
        self.take_promise(from, &mut message);
        self.guarded(|node| match node.inspect(from, &mut message) {
            Inspection::Valid => {
                let message = engine::message_to_engine(from, node.raw.raft.id, message);
                // A message that the engine rejects is dropped. Raft tolerates lost messages.
                if node.step_with_limit(message).is_err() {
                    node.malformed += 1;
                }
            }
            Inspection::Malformed => node.malformed += 1,
            Inspection::Outdated => {}
            Inspection::Committed(at) => node.learn_commit(at),
            Inspection::Conflict(index) => node.probe_at(from, index),
            Inspection::UncommittedConflict(index) => node.report_conflict(message.term, index),
            Inspection::DataLoss(reason) => node.stop_reason = Some(StopReason::DataLoss(reason)),
            Inspection::UnsupportedVersion(error) => node.stop_reason = Some(error.into()),
        });
    }

    /// Appends commands or internal entries to the log as one proposal and returns the position of
    /// the first one.
    ///
    /// Returns `None` and has no effect if this node cannot propose. A returned position does not
    /// guarantee success: the node may have stopped while it appended the commands.
    pub(crate) fn handle_proposal(
        &mut self,
        kind: EntryKind,
        commands: Vec<Bytes>,
    ) -> Option<LogId> {
        let entries = commands.into_iter().map(|data| engine::proposed_entry(kind, data));
        self.propose(entries.collect()).map(|first| self.positions.of_id(first))
    }

    /// Appends entries to the log as one proposal, and returns the first one.
    fn propose(&mut self, entries: Vec<eraftpb::Entry>) -> Option<LogId> {
        if !self.can_propose() || entries.is_empty() {
            return None;
        }
        let mut first = None;
        self.guarded(|node| first = node.append(entries));
        first
    }

    /// Starts a read-index round. Returns `false` if this node cannot confirm one now.
    pub(crate) fn handle_read(&mut self, incarnation: u64, round: u64) -> bool {
        if !self.can_serve() {
            return false;
        }
        let mut started = false;
        self.guarded(|node| {
            let before = node.reads_in_engine();
            let mut context = incarnation.to_le_bytes().to_vec();
            context.extend(round.to_le_bytes());
            node.raw.read_index(context);
            // The engine drops some reads silently. The number of pending reads shows it.
            started = node.reads_in_engine() > before;
        });
        started
    }

    /// Marks the write with this number and all earlier writes as durable.
    pub(crate) fn handle_persisted(&mut self, number: u64) {
        self.durable = self.durable.max(number);
        self.guarded(|node| {
            // W3: a replaced entry must not count as durable before its replacement is.
            if node.durable >= node.truncate_barrier {
                node.raw.on_persist_ready(node.durable);
            }
        });
    }

    /// Completes the installation of a snapshot after the reset of the log is durable.
    pub(crate) fn handle_installed(&mut self, number: u64) {
        let Some((ready, meta)) = self.installing.take() else { return };
        self.durable = self.durable.max(number);
        self.guarded(|node| {
            let membership = Membership::decode(meta.system.clone()).unwrap_or_default();
            let entry = membership.positions().entry_id(meta.log_id);
            node.raw.mut_store().reset(entry);
            node.raw.advance_append_async(ready);
            node.raw.on_persist_ready(number);
            node.raw.advance_apply_to(entry.index);
            node.truncate_barrier = 0;
            node.batches_barrier = 0;
            node.staged_snapshot = None;
            if node.pending_change.take().is_some() {
                node.changes_done.push((number, ChangeOutcome::Unknown));
            }
            node.positions = membership.positions();
            node.raw.mut_store().set_snapshot(meta, &membership);
            node.history = History::new(entry.index, membership);
            node.applying = entry.index;
            node.ready_to_apply = entry.index;
        });
    }

    /// Records that the state machine has applied all entries up to `applied`.
    pub(crate) fn handle_applied(&mut self, applied: LogId) {
        self.applied = self.positions.entry_id(applied);
        // Applied entries may leave the memory.
        self.guarded(|_| {});
    }

    /// Passes entries that were read from the log to the engine.
    pub(crate) fn handle_fetched(&mut self, fetch: Fetch, entries: Vec<Entry>) {
        self.raw.mut_store().end_fetch();
        self.guarded(|node| {
            let entries = entries.into_iter().map(engine::entry_to_engine).collect();
            node.raw.mut_store().stage(entries);
            node.raw.on_entries_fetched(fetch.context);
            node.raw.mut_store().stage(Vec::new());
        });
    }

    /// Records that a read failed. The engine requests the entries again at the next heartbeat.
    pub(crate) fn handle_fetch_failed(&mut self) {
        self.raw.mut_store().end_fetch();
    }

    /// Records that the entries between two positions contain this number of commands. The core
    /// does not know this for entries of an earlier process.
    pub(crate) fn count_commands(&mut self, from: u64, to: u64, commands: u64) {
        let [from, to] = [from, to].map(|position| self.positions.entry(position).0);
        self.raw.mut_store().commands_mut().correct(from, to, commands);
    }

    /// Records that a local snapshot is durable. `keep` commands before it stay in the log.
    pub(crate) fn handle_snapshot_taken(&mut self, meta: SnapshotMeta, keep: u64) {
        self.guarded(|node| {
            // One at the same position replaces a damaged one.
            if node.snapshot().is_some_and(|newest| newest.log_id > meta.log_id) {
                return;
            }
            let entry = node.positions.entry(meta.log_id.index).0;
            let membership = node.history.at(entry).clone();
            let at = entry.min(node.applied.index);
            node.raw.mut_store().set_snapshot(meta, &membership);
            let to = node.compaction_index(at, keep);
            node.compact(to);
            if node.is_leader() {
                // Followers that need a snapshot get it now, not after the next heartbeat.
                node.raw.raft.bcast_append();
            }
        });
    }

    /// Records that the last messages to `peer` may be lost.
    pub(crate) fn handle_unreachable(&mut self, peer: u64) {
        self.guarded(|node| node.raw.report_unreachable(peer));
    }

    /// Records whether `peer` received the snapshot that was sent to it.
    pub(crate) fn handle_snapshot_sent(&mut self, peer: u64, arrived: bool) {
        if !arrived {
            self.catching_up.remove(&peer);
        }
        let status = if arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.guarded(|node| node.raw.report_snapshot(peer, status));
    }

    /// Starts a leadership transfer. It ends when the target leads or after an election timeout.
    pub(crate) fn handle_transfer(&mut self, to: u64) {
        self.promises.handle_transfer(self.term());
        self.guarded(|node| node.raw.transfer_leader(to));
    }

    /// Sends `TimeoutNow` to the transfer target again.
    ///
    /// The engine sends it only once. The message may be lost, and the target ignores it until it
    /// has stored the membership changes that are committed.
    fn resend_timeout_now(&mut self) {
        let raft = &mut self.raw.raft;
        let target = raft.lead_transferee.and_then(|id| Some((id, raft.prs().get(id)?.matched)));
        if let Some((id, matched)) = target
            && matched == raft.raft_log.last_index()
        {
            raft.send_timeout_now(id);
        }
    }

    /// Lets another server lead, because this one cannot do its work.
    pub(crate) fn hand_over(&mut self) {
        self.guarded(Self::step_down);
    }

    /// Lets another voter start an election, and steps down. This needs no disk.
    fn step_down(&mut self) {
        let successor = self.successor();
        let raft = &mut self.raw.raft;
        raft.bcast_append();
        if let Some(successor) = successor {
            raft.send_timeout_now(successor);
        }
        let term = raft.term;
        raft.become_follower(term, raft::INVALID_ID);
    }

    /// Returns the reachable voter with the longest log. Of equal ones, it is the one that has
    /// responded last, because the others may just have failed.
    fn successor(&self) -> Option<u64> {
        let voters = self.membership().voters().map(|voter| voter.id.raft_id());
        voters.filter(|&id| id != self.raft_id()).max_by_key(|&id| {
            let matched = self.raw.raft.prs().get(id).map(|progress| progress.matched);
            (self.is_reachable(id), matched, Reverse(self.silent_ticks(id)))
        })
    }

    /// Includes the last known commit index in the next write, for a clean shutdown.
    pub(crate) fn flush(&mut self) {
        self.writes.flush();
    }

    /// Returns messages to send now.
    pub(crate) fn take_sends(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.sends)
    }

    /// Returns snapshots to send, each with its receiver.
    pub(crate) fn take_snapshot_sends(&mut self) -> Vec<(u64, SnapshotMeta)> {
        std::mem::take(&mut self.snapshot_sends)
    }

    /// Returns confirmed read rounds: incarnation, round and position.
    pub(crate) fn take_reads(&mut self) -> Vec<(u64, u64, u64)> {
        let mut reads = std::mem::take(&mut self.read_states);
        reads.iter_mut().for_each(|(_, _, at)| *at = self.positions.of(EntryIndex(*at)));
        reads
    }

    /// Returns the outcomes of membership changes that are durable and can be reported.
    pub(crate) fn take_changes(&mut self) -> Vec<ChangeOutcome> {
        let durable = self.durable;
        let reportable = self.changes_done.extract_if(.., |(number, _)| *number <= durable);
        reportable.map(|(_, outcome)| outcome).collect()
    }

    /// Returns reads of entries that are not in memory.
    pub(crate) fn take_fetches(&mut self) -> Vec<Fetch> {
        self.raw.mut_store().take_fetches()
    }

    /// Returns the next write. The previous one must be complete.
    pub(crate) fn take_write(&mut self) -> Option<WriteJob> {
        self.writes.take()
    }

    /// Returns entries to apply, up to the limits. The previous job must be complete.
    pub(crate) fn take_apply(&mut self) -> Option<ApplyJob> {
        let (from, mut end) = (self.applying + 1, self.ready_to_apply + 1);
        if self.batches_barrier > self.durable
            && let Some(after) = self.membership().batches_after
        {
            end = end.min(after + 1);
        }
        if from >= end || self.installing.is_some() {
            return None;
        }
        let pending = usize::try_from(end - from).unwrap_or(usize::MAX);
        let end = from + self.limits.max_apply_entries.cap(pending) as u64;
        let mut entries: Vec<Entry> = Vec::new();
        let (mut bytes, mut commands) = (0, 0);
        for entry in self.raw.store().cached(from..end) {
            bytes += entry.data.len() as u64;
            commands += engine::commands_in(entry);
            let is_full = || {
                self.limits.max_apply_bytes.is_exceeded(bytes)
                    || self.limits.max_apply_entries.is_exceeded(commands)
            };
            if !entries.is_empty() && is_full() {
                break;
            }
            entries.push(engine::entry_from_engine(entry));
        }
        let mut cached_from = entries.first().map_or(end, |entry| entry.log_id().index);
        if cached_from > from {
            // Entries that are not in memory are read first. The next job contains the others.
            entries.clear();
            while cached_from - from > 1 && self.is_long_read(from - 1, cached_from - 1) {
                cached_from = from + (cached_from - from) / 2;
            }
        }
        let last = entries.last().map_or(cached_from - 1, |entry| entry.log_id().index);
        let first = self.positions.of(EntryIndex(self.applying)) + 1;
        self.applying = last;
        let term = self.raw.store().term_of(last).unwrap_or_default();
        let missing = EntryIndex(from)..EntryIndex(cached_from);
        let (positions, last) = (self.positions, LogId { term, index: last });
        Some(ApplyJob { missing, entries, positions, first, last: positions.of_id(last) })
    }

    /// Returns whether the engine requested a snapshot that does not exist yet.
    pub(crate) fn take_wants_snapshot(&self) -> bool {
        self.raw.store().take_wants_snapshot()
    }

    /// Returns the number of malformed messages since the last call.
    pub(crate) fn take_malformed(&mut self) -> u64 {
        std::mem::take(&mut self.malformed)
    }

    /// Appends entries as the leader. Returns `None` if the engine rejects them.
    fn append(&mut self, entries: Vec<eraftpb::Entry>) -> Option<LogId> {
        let raft = &self.raw.raft;
        let first = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };
        let mut message = eraftpb::Message::default();
        message.msg_type = MessageType::MsgPropose;
        message.from = raft.id;
        message.entries = entries.into();
        self.raw.step(message).ok()?;
        self.send_appends();
        self.note_announced_commit();
        Some(first)
    }

    /// Returns the index up to which the log can be compacted after a snapshot at `at`.
    ///
    /// `keep` commands before the snapshot stay in the log. Entries that a follower needs after the
    /// snapshot that it is receiving also stay. Otherwise, it would need another snapshot
    /// immediately, and this could repeat indefinitely. `max_trailing_bytes` limits both.
    fn compaction_index(&mut self, at: u64, keep: u64) -> u64 {
        let default = self.raw.store().commands().before_last(at, keep);
        let min = self.raw.store().sizes().first_within(at, self.max_trailing_bytes);
        let (leads, prs) = (self.is_leader(), self.raw.raft.prs());
        let mut to = default;
        self.catching_up.retain(|&peer, &mut snapshot| {
            let Some(matched) = prs.get(peer).map(|known| known.matched) else { return false };
            let received = matched.max(snapshot);
            let needs_log = leads && received >= min && (matched <= snapshot || matched < default);
            if needs_log {
                to = to.min(received);
            }
            needs_log
        });
        to.max(min)
    }

    /// Returns whether the entries after `after`, up to and including `last`, are too many for one
    /// apply job if they must be read. Snapshots, reads and the shutdown wait for its end.
    ///
    /// The node does not know the number of commands in the entries of an earlier process. The
    /// limit on their size also limits this number.
    fn is_long_read(&self, after: u64, last: u64) -> bool {
        let (store, limits) = (self.raw.store(), &self.limits);
        limits.max_apply_entries.is_exceeded(store.commands().between(after, last))
            || limits.max_apply_read_bytes.is_exceeded(store.sizes().between(after, last))
    }

    /// Removes the entries up to `to` from the log.
    fn compact(&mut self, to: u64) {
        if to <= self.raw.store().base().index {
            return;
        }
        let Some(term) = self.raw.store().term_of(to) else { return };
        let log_id = LogId { term, index: to };
        let system = self.history.at(to).encode();
        self.writes.compact(Base { log_id, system });
        self.raw.mut_store().compact(log_id);
        self.history.forget_before(to);
    }

    /// Sends each follower all entries that the flow control allows. The engine alone would send
    /// one message per proposal and then wait for a response.
    fn send_appends(&mut self) {
        let raft = &mut self.raw.raft;
        let last = raft.raft_log.last_index();
        let peers: Vec<u64> =
            raft.prs().iter().map(|(&id, _)| id).filter(|&id| id != raft.id).collect();
        for peer in peers {
            let mut next = 0;
            while let Some(progress) = raft.prs().get(peer)
                && !progress.is_paused()
                && progress.state == raft::ProgressState::Replicate
                && (next + 1..=last).contains(&progress.next_idx)
            {
                next = progress.next_idx;
                raft.send_append(peer);
            }
        }
    }

    /// Runs an input and then collects the output of the engine. A panic of the engine stops the
    /// node, not the process.
    fn guarded(&mut self, input: impl FnOnce(&mut Self)) {
        if self.stop_reason.is_some() || self.installing.is_some() {
            return;
        }
        let run = AssertUnwindSafe(|| {
            input(self);
            self.process_ready();
            self.update_positions();
        });
        if let Err(panic) = catch_unwind(run) {
            self.stop_reason = Some(StopReason::Engine(panic_text(&*panic)));
        }
    }
}
