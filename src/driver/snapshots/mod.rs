//! Snapshots of this server, and those that the leader sends to others. At the end of a turn,
//! `schedule.rs` decides whether one is due, with the comparison in `cost.rs`. The task of the
//! state machine captures the state, and a job writes it (`save.rs`) and checks it
//! (`read_back.rs`, or else `checked_write.rs`). `send.rs` transfers it to a server that lags
//! behind, where `peers/receive_snapshot.rs` stores it. The task of the state machine restores a
//! received snapshot. `restore.rs` does so when a node starts.
//!
//! `source.rs` hides where the state is: in each snapshot (`files.rs`), or in a database, whose
//! snapshots are only checkpoints (`database.rs`). `exports.rs` gives it to followers and backups.

use std::time::Duration;

pub(super) mod checked_write;
mod cost;
mod database;
mod exports;
mod files;
mod live;
mod need;
mod pending_exports;
mod read_back;
pub(super) mod restore;
pub(super) mod save;
mod schedule;
pub(super) mod send;
mod source;

use self::cost::Costs;
use self::database::Database;
use self::need::SnapshotNeed;
use self::pending_exports::PendingExports;
use self::schedule::SnapshotSchedule;
use self::send::SnapshotTransfers;
use self::source::Source;
use super::messages::{Cost, Responder, SaveError, SnapshotKind, SnapshotResult, TakenSnapshot};
use super::turn::Turn;
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::config::DEFAULT_SNAPSHOT_ENTRIES;
use crate::results::event::EventKind;
use crate::results::operations::SnapshotError;
use crate::results::status::Progress;
use crate::storage::{SnapshotMeta, StorageError};

pub(super) struct Snapshots {
    /// The reason why the last snapshot failed, until one succeeds. The node continues to serve,
    /// but its log grows.
    problem: Option<SaveError>,
    /// Callers that wait for a new snapshot, each with the index that it must include.
    callers: Vec<(u64, Responder<SnapshotResult>)>,
    schedule: SnapshotSchedule,
    transfers: SnapshotTransfers,
    exports: PendingExports,
    source: Source,
}

impl Snapshots {
    /// `first` is the position of the state with which the node starts, and `kind` that of its
    /// snapshot, whose restore had this `cost`.
    pub(super) fn new(turn: &Turn, first: u64, kind: SnapshotKind, cost: Cost) -> Self {
        let seed = turn.env.seed ^ turn.core.raft_id();
        let at = turn.core.snapshot().map_or_else(LogId::default, |meta| meta.log_id);
        Self {
            exports: PendingExports::default(),
            source: Source::at_start(at, kind, cost),
            problem: None,
            callers: Vec::new(),
            schedule: SnapshotSchedule::new(turn.now, seed, first),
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
        self.source = Source::at_start(taken.meta.log_id, taken.kind, taken.cost);
    }

    pub(super) fn fail_all(&mut self, error: &SnapshotError) {
        self.callers.drain(..).for_each(|(_, responder)| responder.fail(error.clone()));
        self.exports.fail_all(error);
    }

    /// Cancels all transfers: another server leads, or this one stops.
    pub(super) fn cancel_transfers(&mut self) {
        self.transfers.cancel();
        self.exports.cancel_transfers();
        self.source.database().into_iter().for_each(Database::cancel_transfers);
    }

    /// Returns the position of the snapshot to take now, if one is due.
    pub(super) fn start_due(&mut self, turn: &Turn, will_sleep: bool) -> Option<SnapshotMeta> {
        // Commands may be rejected until a failed snapshot succeeds, so the log may not grow enough
        // for the next one.
        let must_retry = self.problem.is_some() && turn.shared.takes_snapshots();
        let need = self.source.need(turn);
        let need = if !self.callers.is_empty() || must_retry || need == SnapshotNeed::Requested {
            SnapshotNeed::Requested
        } else if self.transfers.is_active(turn.now)
            && let Some(max_bytes) = self.source.max_log_during_transfer(turn)
        {
            SnapshotNeed::Postponed(max_bytes)
        } else if will_sleep && self.must_shorten_log(turn) {
            SnapshotNeed::Due
        } else {
            need
        };
        let due = self.schedule.start_due(turn, &self.source, need)?;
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
            || self.source.is_busy()
            || will_sleep && self.must_shorten_log(turn)
            || self.time_to_snapshot(turn) == Some(Duration::ZERO)
    }

    /// Returns whether a sleeping node must keep entries before its newest snapshot.
    pub(super) fn needs_older_entries(&self, turn: &Turn) -> bool {
        self.source.needs_older_entries(turn)
    }

    /// Returns whether the entries since the last snapshot are worth another one before a sleep.
    fn must_shorten_log(&self, Turn { core, env, .. }: &Turn) -> bool {
        let snapshot_bytes = core.snapshot().map_or(0, |meta| meta.size_bytes);
        let (config, entries) = (&env.config, env.config.snapshot_after_entries);
        entries > 0
            && core.commands_since_snapshot() > 0
            && core.bytes_since_snapshot() > MAX_LOG_BYTES.max(snapshot_bytes / MAX_LOG_PART)
            // A large group would otherwise write its whole state after each burst of commands.
            && !(entries == DEFAULT_SNAPSHOT_ENTRIES
                && self.schedule.is_log_cheap(&self.source, core, config))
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
        let TakenSnapshot { ref meta, kind, cost, .. } = taken;
        self.schedule.taken(turn.now, &turn.core, &turn.env.config);
        self.snapshots_succeed(turn);
        let (log_id, bytes) = (meta.log_id, meta.size_bytes);
        turn.shared.record(EventKind::SnapshotTaken { log_id, bytes });
        Source::compact_log(turn, taken);
        // The leader's snapshot may have been installed since this one was started.
        let newest = turn.core.snapshot().map(|meta| meta.log_id);
        if newest == Some(log_id) {
            self.source.file_stored(turn, log_id, kind, cost);
            self.schedule.costs.taken();
        }
        self.expire_transfers(turn);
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

    /// Handles a checkpoint that must wait until the database has synced the position
    /// `last_change`.
    pub(super) fn not_synced(&mut self, turn: &mut Turn, synced: LogId, last_change: LogId) {
        if !self.schedule.wait_for_sync(turn.now) {
            let reason = format!("the database has synced only {synced}, and not {last_change}");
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
    pub(super) fn restored(&mut self, turn: &mut Turn, at: LogId, kind: SnapshotKind, cost: Cost) {
        self.source.file_stored(turn, at, kind, cost);
        self.schedule.costs = Costs::default();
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

/// The size of the log up to which a node sleeps without a new snapshot.
const MAX_LOG_BYTES: u64 = 16 << 10;
/// The same limit for larger states, as a part of the size of the last snapshot.
const MAX_LOG_PART: u64 = 64;
