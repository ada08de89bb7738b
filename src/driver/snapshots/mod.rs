//! Snapshots of this server, and those that the leader sends to others. At the end of a turn,
//! `schedule.rs` decides whether one is due, with the comparison in `cost.rs`. The task of the
//! state machine captures the state, and a job writes it (`save.rs`) and checks it
//! (`read_back.rs`, or else `checked_write.rs`). `send.rs` transfers it to a server that lags
//! behind, where `peers/receive_snapshot.rs` stores it. The task of the state machine restores a
//! received snapshot. `restore.rs` does so when a node starts.
//!
//! For a state in a database, the snapshots of this server are only checkpoints. `exports.rs` then
//! provides the state for transfers and backups.

use std::sync::Arc;
use std::time::Duration;

pub(super) mod checked_write;
mod cost;
mod exports;
mod live;
mod pending_exports;
mod read_back;
pub(super) mod restore;
pub(super) mod save;
mod schedule;
pub(super) mod send;

use self::cost::Costs;
use self::pending_exports::Exports;
use self::schedule::{SnapshotNeed, SnapshotSchedule};
use self::send::{SnapshotTransfers, TransferBody, send_snapshot};
use super::jobs::spawn_job;
use super::messages::{
    Cost, JobDone, Responder, SaveError, SnapshotKind, SnapshotResult, TakenSnapshot,
};
use super::turn::Turn;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::version::Version;
use crate::config::DEFAULT_SNAPSHOT_ENTRIES;
use crate::results::event::EventKind;
use crate::results::operations::SnapshotError;
use crate::results::status::Progress;
use crate::storage::{SnapshotMeta, StorageError};
use crate::transport::{MessageBody, RaftKind, RaftMessage};

pub(super) struct Snapshots {
    /// The reason why the last snapshot failed, until one succeeds. The node continues to serve,
    /// but its log grows.
    problem: Option<SaveError>,
    /// Callers that wait for a new snapshot, each with the index that it must include.
    callers: Vec<(u64, Responder<SnapshotResult>)>,
    schedule: SnapshotSchedule,
    transfers: SnapshotTransfers,
    exports: Exports,
    /// The position and the kind of the last snapshot that this server has taken or restored.
    last: (LogId, SnapshotKind),
    /// The number of checkpoints that are due at once, so that a copy of the database is deleted.
    checkpoints_due: u8,
}

impl Snapshots {
    /// `first` is the position of the state with which the node starts, and `kind` that of its
    /// snapshot, whose restore had this `cost`.
    pub(super) fn new(turn: &Turn, first: u64, kind: SnapshotKind, cost: Cost) -> Self {
        let seed = turn.env.seed ^ turn.core.raft_id();
        Self {
            exports: Exports::default(),
            last: (turn.core.snapshot().map_or_else(LogId::default, |meta| meta.log_id), kind),
            // The file before a checkpoint may be a copy.
            checkpoints_due: checkpoints_after(kind)
                .max(u8::from(kind == SnapshotKind::Checkpoint)),
            problem: None,
            callers: Vec::new(),
            schedule: SnapshotSchedule::new(turn.now, seed, first, Costs::new(cost_of(kind, cost))),
            transfers: SnapshotTransfers::new(turn.env.config.max_snapshot_rate, turn.now),
        }
    }

    pub(super) fn settings_changed(&mut self, turn: &Turn) {
        self.transfers.set_max_rate(turn.env.config.max_snapshot_rate);
        self.schedule.settings_changed(turn.now);
    }

    pub(super) fn applied(&mut self, commands: Cost) {
        self.schedule.costs.applied(commands);
    }

    /// Records the cost of the snapshot with which a new cluster begins.
    pub(super) fn first_taken(&mut self, taken: &TakenSnapshot) {
        self.schedule.costs = Costs::new(taken.cost);
    }

    pub(super) fn fail_all(&mut self, error: &SnapshotError) {
        self.callers.drain(..).for_each(|(_, responder)| responder.fail(error.clone()));
        self.exports.fail_all(error);
    }

    /// Cancels all transfers: another server leads, or this one stops.
    pub(super) fn cancel_transfers(&mut self) {
        self.transfers.cancel();
        self.exports.cancel_transfers();
        self.schedule.requests_changed();
    }

    /// Returns the position of the snapshot to take now, if one is due.
    pub(super) fn start_due(&mut self, turn: &Turn, will_sleep: bool) -> Option<SnapshotMeta> {
        // Commands may be rejected until a failed snapshot succeeds, so the log may not grow enough
        // for the next one.
        let must_retry = self.problem.is_some() && turn.shared.takes_snapshots();
        // A checkpoint is cheap. During the minimum interval, large commands would fill the log.
        let max_bytes = turn.env.config.snapshot_after_bytes;
        let is_log_long = self.is_checkpoint(turn)
            && (1..=turn.core.bytes_since_snapshot()).contains(&max_bytes)
            && has_checkpoints(turn);
        let need = if !self.callers.is_empty() || must_retry || is_log_long {
            SnapshotNeed::Requested
        } else if self.transfers.is_active(turn.now) && !self.is_checkpoint(turn) {
            let config = &turn.env.config;
            let is_copy = self.last.1 == SnapshotKind::Copy;
            let max_log_bytes = if is_copy { config.max_log_bytes } else { 0 };
            SnapshotNeed::Postponed(config.max_trailing_bytes.max(max_log_bytes))
        } else if will_sleep && self.must_shorten_log(turn)
            || self.checkpoints_due > 0 && has_checkpoints(turn)
        {
            SnapshotNeed::Due
        } else {
            SnapshotNeed::Scheduled
        };
        let due = self.schedule.start_due(turn, need)?;
        match &turn.env.host {
            Some(host) => {
                let permit = host.begin_snapshot_of(&turn.shared);
                self.schedule.keep_permit(permit).then_some(due)
            }
            None => Some(due),
        }
    }

    /// Returns whether a snapshot is pending or due, on this server or to another one.
    pub(super) fn is_busy(&self, turn: &Turn, will_sleep: bool) -> bool {
        !self.callers.is_empty()
            || self.problem.is_some()
            || self.schedule.must_replace()
            || !self.transfers.is_empty()
            || !self.exports.is_empty()
            || will_sleep && self.must_shorten_log(turn)
            || self.time_to_snapshot(turn) == Some(Duration::ZERO)
    }

    /// Returns whether the state is in a database that syncs. Its log stays long, because a server
    /// that needs a snapshot receives the whole database.
    pub(super) fn is_database(&self) -> bool {
        self.last.1 != SnapshotKind::State
    }

    /// Returns whether the entries since the last snapshot are worth another one before a sleep.
    fn must_shorten_log(&self, Turn { core, env, .. }: &Turn) -> bool {
        let snapshot_bytes = core.snapshot().map_or(0, |meta| meta.size_bytes);
        let (config, entries) = (&env.config, env.config.snapshot_after_entries);
        entries > 0
            && core.commands_since_snapshot() > 0
            && core.bytes_since_snapshot() > MAX_LOG_BYTES.max(snapshot_bytes / MAX_LOG_PART)
            // A large group would otherwise write its whole state after each burst of commands.
            && !(entries == DEFAULT_SNAPSHOT_ENTRIES && self.schedule.is_log_cheap(core, config))
    }

    /// Returns whether the newest snapshot contains no state.
    fn is_checkpoint(&self, turn: &Turn) -> bool {
        turn.core
            .snapshot()
            .is_some_and(|newest| self.last == (newest.log_id, SnapshotKind::Checkpoint))
    }

    /// Returns the time until a snapshot is due because the last one is old, if one will be.
    pub(super) fn time_to_snapshot(&self, turn: &Turn) -> Option<Duration> {
        let has_changed = turn.core.commands_since_snapshot() > 0;
        let time = self.schedule.time_to_next(turn.now, &turn.env.config);
        time.filter(|_| has_changed)
    }

    /// Takes a snapshot with all entries that are applied now, unless there already is one.
    pub(super) fn request(&mut self, turn: &Turn, responder: Responder<SnapshotResult>) {
        if turn.core.snapshot().is_none() {
            return responder.fail(SnapshotError::Uninitialized);
        }
        self.callers.push((turn.core.applied().index, responder));
        self.complete_requests(turn);
    }

    pub(super) fn taken(&mut self, turn: &mut Turn, taken: TakenSnapshot) {
        let TakenSnapshot { meta, oldest, kind, cost } = taken;
        self.schedule.taken(turn.now, &turn.core, &turn.env.config);
        self.snapshots_succeed(turn);
        let (log_id, bytes) = (meta.log_id, meta.size_bytes);
        turn.shared.record(EventKind::SnapshotTaken { log_id, bytes });
        // The node could start from the oldest snapshot, and then needs the entries after it.
        if kind == SnapshotKind::State {
            let since_oldest = turn.core.commands_between(oldest.index, meta.log_id.index);
            let keep = turn.env.config.trailing_entries.max(since_oldest);
            turn.core.handle_snapshot_taken(meta, keep);
        } else {
            turn.core.handle_checkpoint_taken(meta, oldest.index, turn.env.config.max_log_bytes);
        }
        // The leader's snapshot may have been installed since this one was started.
        let newest = turn.core.snapshot().map(|meta| meta.log_id);
        if newest == Some(log_id) {
            self.last = (log_id, kind);
            self.schedule.costs.taken(cost_of(kind, cost));
            self.checkpoints_due = match kind {
                SnapshotKind::Checkpoint => self.checkpoints_due.saturating_sub(1),
                _ => checkpoints_after(kind),
            };
        }
        self.release_states(turn);
        self.export_file(turn);
        self.complete_requests(turn);
        turn.shared.status.publish(|node, status| {
            status.counters.snapshots_taken += 1;
            node.snapshot = newest.unwrap_or(node.snapshot);
            true
        });
    }

    /// Handles a failed snapshot. The log still has all entries, so the node continues.
    pub(super) fn not_taken(&mut self, turn: &mut Turn, error: SaveError) {
        for peer in self.exports.fail_all(&error.clone().into()) {
            turn.core.handle_snapshot_sent(peer, false);
        }
        self.fail_all(&error.clone().into());
        self.schedule.not_taken(turn.now);
        self.snapshots_fail(turn, error);
    }

    /// Handles a checkpoint that must wait until the database has synced the position `needs`.
    pub(super) fn not_synced(&mut self, turn: &mut Turn, synced: LogId, needs: LogId) {
        if !self.schedule.wait_for_sync(turn.now) {
            let reason = format!("the database has synced only {synced}, and not {needs}");
            self.not_taken(turn, SaveError::State(reason));
        }
    }

    /// Responds to the callers that the newest snapshot satisfies.
    fn complete_requests(&mut self, turn: &Turn) {
        let Some(newest) = turn.core.snapshot() else { return };
        let included = |(index, _): &mut (u64, _)| *index <= newest.log_id.index;
        for (_, responder) in self.callers.extract_if(.., included) {
            responder.respond_locally(Ok(newest.clone()));
        }
    }

    /// Reports that no snapshot can be taken.
    fn snapshots_fail(&mut self, turn: &Turn, error: SaveError) {
        turn.shared.count_snapshot_failure();
        let (reason, is_of_state) = (error.to_string(), matches!(error, SaveError::State(_)));
        let known = self.problem.replace(error);
        let is_new = known.is_none_or(|known| known.to_string() != reason);
        // Each attempt fails in the same way until a command corrects the state.
        if is_new || !is_of_state {
            let reason = reason.clone();
            turn.shared.record(match is_of_state {
                true => EventKind::StateNotSaved { reason },
                false => EventKind::SnapshotFailed { reason },
            });
        }
        if is_new {
            turn.shared.show(|status| status.snapshot_error = Some(reason));
        }
    }

    /// Reports that the state can be saved.
    fn snapshots_succeed(&mut self, turn: &Turn) {
        if self.problem.take().is_some() {
            turn.shared.record(EventKind::SnapshotsWork);
            turn.shared.show(|status| status.snapshot_error = None);
        }
    }

    /// Handles the result of a test of the state, which says nothing about the store. The result is
    /// `None` if the test was cancelled.
    pub(super) fn state_tested(&mut self, turn: &Turn, result: Option<Result<(), String>>) {
        match result {
            Some(Err(reason)) => self.snapshots_fail(turn, SaveError::State(reason)),
            Some(Ok(())) if self.unreadable_state().is_some() => {
                self.snapshots_succeed(turn);
            }
            Some(Ok(())) | None => {}
        }
    }

    /// Starts to send the snapshots that the core has requested.
    pub(super) fn start_transfers(&mut self, turn: &mut Turn, sends: Vec<(u64, SnapshotMeta)>) {
        for (to, meta) in sends {
            // A snapshot that another one has replaced in this turn may be a checkpoint, too.
            if self.is_checkpoint(turn) || turn.core.snapshot() != Some(&meta) {
                self.send_database(turn, to);
                self.export_file(turn);
            } else {
                let source = TransferBody::Stored(Arc::clone(&turn.env.snapshots));
                self.start_transfer(turn, to, meta, source);
            }
        }
    }

    fn start_transfer(
        &mut self,
        turn: &mut Turn,
        to: u64,
        meta: SnapshotMeta,
        source: TransferBody,
    ) {
        if matches!(source, TransferBody::Stored(_)) {
            self.exports.release(to);
        }
        let Some(peer) = turn.network.peers.find(turn.core.membership(), to) else {
            self.exports.release(to);
            return turn.core.handle_snapshot_sent(to, false);
        };
        let raft = RaftMessage {
            kind: RaftKind::Snapshot,
            term: turn.core.term(),
            snapshot: Some(meta.clone()),
            ..RaftMessage::default()
        };
        let head = turn.network.envelope(peer.id, MessageBody::Raft(raft));
        let transport = Arc::clone(turn.network.transport());
        let runtime = Arc::clone(&turn.env.runtime);
        let transfer = self.transfers.start(to, &meta, runtime, turn.now);
        let number = transfer.number;
        let sending = send_snapshot(source, transport, transfer, meta, peer, head);
        spawn_job(&*turn.env.runtime, &turn.shared, async move {
            JobDone::SnapshotSent { peer: to, number, arrived: sending.await }
        });
    }

    pub(super) fn sent(&mut self, turn: &mut Turn, peer: u64, number: u64, arrived: bool) {
        let read_failure = self.transfers.read_failure(peer);
        if self.transfers.end(peer, number, arrived, turn.now) {
            turn.core.handle_snapshot_sent(peer, arrived);
            let is_live = self.database_sent(turn, peer, arrived);
            match read_failure {
                Some((at, reason)) if is_live => {
                    let reason = format!("the state at {at} cannot be read: {reason}");
                    self.schedule.store_failed(turn.now);
                    turn.shared.count_snapshot_failure();
                    turn.shared.record(EventKind::SnapshotFailed { reason });
                }
                Some((at, reason)) => self.snapshot_unreadable(turn, at, &reason),
                None if arrived => self.schedule.was_readable(),
                None => {}
            }
        }
    }

    /// Replaces the newest snapshot if it cannot be read. Each transfer would fail in the same way.
    fn snapshot_unreadable(&mut self, turn: &Turn, at: LogId, reason: &str) {
        let is_newest = turn.core.snapshot().is_some_and(|newest| newest.log_id == at);
        if is_newest && self.schedule.replace_unreadable(turn.now) {
            let reason = format!("the snapshot {at} cannot be read, and is replaced: {reason}");
            turn.shared.count_snapshot_failure();
            turn.shared.record(EventKind::SnapshotFailed { reason });
        }
    }

    /// Handles an installed snapshot of the leader. The state machine restores it next.
    pub(super) fn installed(&mut self, turn: &Turn, meta: &SnapshotMeta) {
        let (log_id, bytes) = (meta.log_id, meta.size_bytes);
        turn.shared.record(EventKind::SnapshotInstalled { log_id, bytes });
        turn.shared.status.publish(|node, status| {
            status.counters.snapshots_installed += 1;
            node.snapshot = meta.log_id;
            true
        });
        // The store has just succeeded, even if it failed before.
        self.schedule.store_succeeded();
    }

    /// Handles a snapshot of the leader that the state machine has restored.
    pub(super) fn restored(&mut self, turn: &Turn, at: LogId, is_database: bool, cost: Cost) {
        let kind = if is_database { SnapshotKind::Copy } else { SnapshotKind::State };
        (self.last, self.checkpoints_due) = ((at, kind), checkpoints_after(kind));
        self.schedule.costs = Costs::new(cost_of(kind, cost));
        self.schedule.store_succeeded();
        self.complete_requests(turn);
    }

    /// Handles a snapshot of the leader that could not be opened. The state machine waits for the
    /// next attempt.
    pub(super) fn restore_failed(&mut self, turn: &Turn, error: &StorageError) {
        self.schedule.store_failed(turn.now);
        turn.shared.count_snapshot_failure();
        turn.shared.record(EventKind::SnapshotFailed { reason: Chain(error).to_string() });
    }

    /// Returns whether the store has failed and may not be used again yet.
    pub(super) fn must_wait(&self, turn: &Turn) -> bool {
        self.schedule.must_wait(turn.now)
    }

    /// Returns the reason why this leader must reject commands: snapshots fail, and the log since
    /// the last one has reached its limit. Otherwise, the log would fill the disk, and stop the
    /// server. If only the store of this server fails, the others can continue without it.
    pub(super) fn full_log(&self, turn: &Turn) -> Option<String> {
        let (problem, Turn { core, env, .. }) = (self.problem.as_ref()?, turn);
        let is_full = env.config.snapshot_after_entries > 0
            && core.bytes_since_snapshot() >= env.config.max_log_bytes;
        let stops_others = matches!(problem, SaveError::State(_)) || !turn.is_replaceable();
        (is_full && stops_others).then(|| problem.to_string())
    }

    /// Returns the reason why no new server can receive the state. Another snapshot is unlikely to
    /// succeed before a command corrects the state.
    pub(super) fn unreadable_state(&self) -> Option<&str> {
        match &self.problem {
            Some(SaveError::State(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Fills in how much of its snapshot each member has received.
    pub(super) fn add_progress(&self, mut members: Vec<Progress>) -> Vec<Progress> {
        for member in &mut members {
            (member.sent_bytes, member.snapshot_bytes) =
                self.transfers.progress(member.id.raft_id());
        }
        members
    }
}

/// Returns the number of checkpoints after which a file of this kind is deleted, if it is a copy.
fn checkpoints_after(kind: SnapshotKind) -> u8 {
    if kind == SnapshotKind::Copy { 2 } else { 0 }
}

/// Returns whether this server takes snapshots by itself, and these may be checkpoints.
fn has_checkpoints(Turn { core, env, .. }: &Turn) -> bool {
    env.config.snapshot_after_entries > 0
        && core.membership_at(core.applied().index).version().kontiki >= Version::CHECKPOINTS
}

/// Returns the expected cost of the snapshot after one of this kind. A database continues with
/// checkpoints, which are cheap.
fn cost_of(kind: SnapshotKind, cost: Cost) -> Cost {
    if kind == SnapshotKind::State { cost } else { Cost::default() }
}

/// The size of the log up to which a node sleeps without a new snapshot.
const MAX_LOG_BYTES: u64 = 16 << 10;
/// The same limit for larger states, as a part of the size of the last snapshot.
const MAX_LOG_PART: u64 = 64;
