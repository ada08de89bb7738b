//! Snapshots of this server, and those that the leader sends to others.
//!
//! **Taking one.** At the end of a turn, `schedule.rs` decides whether one is due, with the
//! comparison in `cost.rs`. The task of the state machine captures the state, and a job writes it
//! (`save.rs`) and checks it (`read_back.rs`, or else `checked_write.rs`). [`Snapshots::taken`]
//! then compacts the log.
//!
//! **Sending one.** `transfers.rs` starts a job (`send.rs`) for a follower that lags behind. There,
//! `receive.rs` stores the snapshot, and the task of the state machine restores it. `backoff.rs`
//! delays the transfers that a full follower rejects.
//!
//! `source.rs` hides where the state is: in each snapshot, or in a database, whose snapshots are
//! only checkpoints (`database.rs`). `exports.rs` captures such a state for followers and backups.
//! `disk_use.rs` estimates the space of the snapshots, and `verify.rs` checks a stored one.

use std::time::Duration;

mod backoff;
pub(super) mod checked_write;
mod cost;
mod database;
mod disk_use;
pub(super) mod exports;
mod live;
mod live_transfers;
mod need;
mod observed_bytes;
mod pending_exports;
mod read_back;
mod receive;
pub(super) mod results;
pub(super) mod save;
mod schedule;
pub(super) mod send;
pub(super) mod source;
mod transfers;
pub(super) mod verify;

use self::backoff::Backoff;
use self::cost::Costs;
use self::disk_use::DiskHistory;
use self::live_transfers::LiveTransfers;
use self::need::SnapshotNeed;
use self::pending_exports::PendingExports;
use self::results::{Cost, SaveError, SnapshotKind, TakenSnapshot};
use self::schedule::SnapshotSchedule;
use self::send::SnapshotTransfers;
use self::source::Source;
use super::context::NodeContext;
use super::disk_pressure::SnapshotUse;
use super::responder::{Responder, SnapshotResult};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::config::snapshot_schedule::Schedule;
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
    pub(super) schedule: SnapshotSchedule,
    transfers: SnapshotTransfers,
    pub(super) backoff: Backoff,
    exports: PendingExports,
    pub(super) live: LiveTransfers,
    pub(super) source: Source,
    pub(super) disk: DiskHistory,
    /// Whether the next snapshot should be taken at once, because it frees or replaces files.
    pub(super) is_urgent: bool,
}

/// When the next snapshot may be taken.
pub(super) enum SnapshotTiming {
    /// Now, and it gets this position.
    At(LogId),
    /// By the schedule. A node that is about to stop its ticks may shorten its log first.
    WhenDue { will_sleep: bool },
}

impl Snapshots {
    /// Creates the component for a node that starts with the state at the position `first`.
    /// `kind` and `cost` describe the snapshot from which the node has restored that state.
    pub(super) fn new(node: &NodeContext, first: u64, kind: SnapshotKind, cost: Cost) -> Self {
        let seed = node.env.seed ^ node.core.raft_id().0;
        let newest = node.core.snapshot().map_or_else(LogId::default, |meta| meta.log_id);
        Self {
            exports: PendingExports::default(),
            source: Source::at_start(newest, kind, cost),
            live: LiveTransfers::default(),
            problem: None,
            disk: DiskHistory::AT_START,
            is_urgent: false,
            callers: Vec::new(),
            schedule: SnapshotSchedule::new(node.now, seed, first),
            transfers: SnapshotTransfers::new(node.env.config.max_snapshot_rate, node.now),
            backoff: Backoff::default(),
        }
    }

    pub(super) fn settings_changed(&mut self, node: &NodeContext) {
        self.transfers.set_max_rate(node.env.config.max_snapshot_rate);
        self.schedule.settings_changed(node.now);
    }

    pub(super) fn applied(&mut self, commands: Cost) {
        self.schedule.costs.applied(commands);
    }

    /// Records the cost of the snapshot with which a new cluster begins.
    pub(super) fn first_taken(&mut self, node: &NodeContext, taken: &TakenSnapshot) {
        self.is_urgent = false;
        self.disk.reset_after_snapshot(node);
        self.disk.has_older = false;
        self.source = Source::at_start(taken.meta.log_id, taken.kind, taken.cost);
    }

    pub(super) fn fail_all(&mut self, error: &SnapshotError) {
        for (_, responder) in self.callers.drain(..) {
            responder.fail(error.clone());
        }
        self.exports.fail_all(error);
    }

    /// Cancels all transfers: another server leads, or this one stops.
    pub(super) fn cancel_transfers(&mut self) {
        self.transfers.cancel();
        self.exports.cancel_transfers();
        self.live.cancel_all();
    }

    /// Returns the position of the snapshot to take now, if one is due.
    pub(super) fn start_due(
        &mut self,
        node: &NodeContext,
        will_sleep: bool,
    ) -> Option<SnapshotMeta> {
        let need = self.need(node, will_sleep);
        let meta = self.schedule.start_due(node, &self.source, need)?;
        self.claim_permit(node, meta)
    }

    /// Returns a snapshot of the current state with the position `log_id`, if one can be taken now.
    pub(super) fn start_at(&mut self, node: &NodeContext, log_id: LogId) -> Option<SnapshotMeta> {
        if self.schedule.must_wait(node.now) {
            return None;
        }
        let meta = self.schedule.begin_capture(node, log_id)?;
        self.claim_permit(node, meta)
    }

    /// Returns `meta`, unless the groups of a `Host` have reached their common limit on concurrent
    /// snapshots.
    fn claim_permit(&mut self, node: &NodeContext, meta: SnapshotMeta) -> Option<SnapshotMeta> {
        if let Some(host) = node.env.server.host() {
            let Some(permit) = host.begin_snapshot_of(&node.shared) else {
                // Retry in a later turn.
                self.schedule.end_capture();
                return None;
            };
            self.schedule.keep_permit(permit);
        }
        Some(meta)
    }

    /// Returns whether the next snapshot should be taken earlier or later than the schedule says.
    fn need(&mut self, node: &NodeContext, will_sleep: bool) -> SnapshotNeed {
        // Commands may be rejected until a failed snapshot succeeds, so the log may not grow enough
        // for the next one.
        let must_retry = self.problem.is_some() && node.shared.takes_snapshots();
        let source_need = self.source.need(node);
        let is_urgent = must_retry || self.is_urgent;
        if !self.callers.is_empty() || is_urgent || source_need == SnapshotNeed::Requested {
            return SnapshotNeed::Requested;
        }

        // A new snapshot would replace the file that a follower is receiving.
        self.transfers.observe_progress(node.now);
        if self.transfers.is_active(node.now)
            && let Some(max_bytes) = self.source.max_log_during_transfer(node)
        {
            return SnapshotNeed::Postponed(max_bytes);
        }

        if will_sleep && self.must_shorten_log(node) {
            return SnapshotNeed::Due;
        }
        source_need
    }

    /// Returns whether a snapshot is pending or due, or is being sent to another server.
    pub(super) fn is_busy(&self, node: &NodeContext, will_sleep: bool) -> bool {
        !self.callers.is_empty()
            || self.problem.is_some()
            || self.is_urgent
            || self.schedule.must_replace()
            || !self.transfers.is_empty()
            || !self.exports.is_empty()
            || !self.live.is_empty()
            || (will_sleep && self.must_shorten_log(node))
            || self.time_to_snapshot(node) == Some(Duration::ZERO)
    }

    /// Returns whether a sleeping node must keep entries before its newest snapshot.
    pub(super) fn needs_older_entries(&self, node: &NodeContext) -> bool {
        self.source.needs_older_entries(node)
    }

    /// Returns whether the entries since the last snapshot are worth another one before a sleep.
    fn must_shorten_log(&self, node: &NodeContext) -> bool {
        let core = &node.core;
        let config = &node.env.config;
        if !config.takes_snapshots() || core.commands_since_snapshot() == 0 {
            return false;
        }

        let snapshot_bytes = core.snapshot().map_or(0, |meta| meta.size_bytes);
        let max_bytes = MAX_LOG_BYTES.max(snapshot_bytes / MAX_LOG_PART);
        if core.bytes_since_snapshot() <= max_bytes {
            return false;
        }

        // A large group keeps a cheap log, or it would write its whole state after each burst of
        // commands.
        let keeps_log = config.snapshot_schedule() == Schedule::Adaptive
            && self.schedule.is_log_cheap(&self.source, core, config);
        !keeps_log
    }

    /// Returns the time until a snapshot is due because the last one is old, if one will be.
    pub(super) fn time_to_snapshot(&self, node: &NodeContext) -> Option<Duration> {
        if node.core.commands_since_snapshot() == 0 {
            return None;
        }
        self.schedule.time_to_next(node.now, &node.env.config)
    }

    /// Takes a snapshot with all entries that are applied now, unless there already is one.
    pub(super) fn request(&mut self, node: &NodeContext, responder: Responder<SnapshotResult>) {
        if node.core.snapshot().is_none() {
            return responder.fail(SnapshotError::Uninitialized);
        }
        self.callers.push((node.core.applied().index, responder));
        self.complete_requests(node);
    }

    /// Handles a new, durable snapshot: compacts the log, and serves the pending requests.
    pub(super) fn taken(&mut self, node: &mut NodeContext, snapshot: TakenSnapshot) {
        self.schedule.schedule_next(node.now, &node.core, &node.env.config);
        self.is_urgent = false;
        self.disk.reset_after_snapshot(node);
        self.disk.has_older = snapshot.oldest < snapshot.meta.log_id;

        self.clear_problem(node);
        record_snapshot_event(node, &snapshot);
        let newest = self.adopt_and_compact_log(node, snapshot);

        // Drop the transfers that the compaction has made useless. Then serve the followers,
        // backups and callers that wait for a snapshot.
        self.expire_transfers(node);
        self.export_file(node);
        self.complete_requests(node);

        publish_snapshot_taken(node, newest);
    }

    /// Passes a new snapshot to the core, whose next write removes the old entries from the disk.
    /// Returns the log id of the core's newest snapshot afterwards.
    fn adopt_and_compact_log(
        &mut self,
        node: &mut NodeContext,
        snapshot: TakenSnapshot,
    ) -> Option<LogId> {
        let TakenSnapshot { kind, cost, .. } = snapshot;
        let log_id = snapshot.meta.log_id;
        Source::compact_log(node, snapshot);

        // Remember the kind and the cost of this snapshot, unless a newer one from the leader was
        // installed while this one was being written.
        let newest = node.core.snapshot().map(|meta| meta.log_id);
        if newest == Some(log_id) {
            let old_cost = self.source.snapshot_cost();
            self.source.file_stored(log_id, kind, cost);
            self.schedule.costs.record_snapshot(old_cost, cost);
        }
        newest
    }

    /// Handles a failed snapshot. The log still has all entries, so the node continues.
    pub(super) fn not_taken(&mut self, node: &mut NodeContext, error: SaveError) {
        let caller_error = SnapshotError::from(error.clone());
        let waiting_followers = self.exports.fail_all(&caller_error);
        for peer in waiting_followers {
            node.core.handle_snapshot_sent(peer, false);
        }
        self.fail_all(&caller_error);

        if let SaveError::Store(error) = &error {
            node.shared.note_snapshot_error(error);
        }
        self.schedule.not_taken(node.now);
        self.disk.snapshot_failed(node, &error);
        self.report_problem(node, error);
    }

    /// Handles a checkpoint that must wait until the database has synced the position
    /// `last_change`.
    pub(super) fn not_synced(&mut self, node: &mut NodeContext, synced: LogId, last_change: LogId) {
        let may_wait = self.schedule.wait_for_sync(node.now);
        if !may_wait {
            let reason = format!("the database has synced only {synced}, and not {last_change}");
            self.not_taken(node, SaveError::State(reason));
        }
    }

    /// Responds to the callers that the newest snapshot satisfies.
    fn complete_requests(&mut self, node: &NodeContext) {
        let Some(newest) = node.core.snapshot() else { return };
        let included = |(index, _): &mut (u64, _)| *index <= newest.log_id.index;
        for (_, responder) in self.callers.extract_if(.., included) {
            responder.respond_locally(Ok(newest.clone()));
        }
    }

    /// Reports that no snapshot can be taken.
    fn report_problem(&mut self, node: &NodeContext, error: SaveError) {
        node.shared.count_snapshot_failure();

        let reason = error.to_string();
        let is_state_error = matches!(error, SaveError::State(_));
        let previous = self.problem.replace(error);
        let is_new = previous.is_none_or(|previous| previous.to_string() != reason);

        // An error of the state is recorded only once, because each attempt fails in the same way
        // until a command corrects the state.
        if !is_state_error {
            node.shared.record(EventKind::SnapshotFailed { reason: reason.clone() });
        } else if is_new {
            node.shared.record(EventKind::StateNotSaved { reason: reason.clone() });
        }

        if is_new {
            node.shared.show(|status| status.snapshot_error = Some(reason));
        }
    }

    /// Reports that the state can be saved.
    fn clear_problem(&mut self, node: &NodeContext) {
        // A snapshot that was captured before the state lost data says nothing about the next one.
        if self.problem.is_some() && node.shared.applying.loss.reason().is_none() {
            self.problem = None;
            node.shared.record(EventKind::SnapshotsWork);
            node.shared.show(|status| status.snapshot_error = None);
        }
    }

    /// Handles the result of a test of the state, which says nothing about the store. The result is
    /// `None` if the test was cancelled.
    pub(super) fn state_tested(&mut self, node: &NodeContext, result: Option<Result<(), String>>) {
        match result {
            Some(Err(reason)) => self.report_problem(node, SaveError::State(reason)),
            Some(Ok(())) if self.unreadable_state().is_some() => {
                self.clear_problem(node);
            }
            Some(Ok(())) | None => {}
        }
    }

    /// Handles an installed snapshot of the leader. The state machine restores it next.
    pub(super) fn installed(&mut self, node: &NodeContext, meta: &SnapshotMeta) {
        let log_id = meta.log_id;
        let bytes = meta.size_bytes;
        node.shared.record(EventKind::SnapshotInstalled { log_id, bytes });
        node.shared.status.publish(|state, status| {
            status.counters.snapshots_installed += 1;
            state.snapshot = meta.log_id;
            true
        });

        // The store has just succeeded, even if it failed before.
        self.schedule.store_succeeded();
    }

    /// Handles a snapshot of the leader that the state machine has restored.
    pub(super) fn restored(
        &mut self,
        node: &NodeContext,
        at: LogId,
        kind: SnapshotKind,
        cost: Cost,
    ) {
        self.source.file_stored(at, kind, cost);
        self.schedule.costs = Costs::default();
        self.disk.snapshot_restored();
        self.schedule.store_succeeded();
        // Without further commands, no snapshot of this server would end the error of its store.
        if matches!(self.problem, Some(SaveError::Store(_))) {
            self.clear_problem(node);
        }
        self.complete_requests(node);
    }

    /// Handles a snapshot of the leader that could not be opened. The state machine waits for the
    /// next attempt.
    pub(super) fn restore_failed(&mut self, node: &NodeContext, error: &StorageError) {
        node.shared.note_snapshot_error(error);
        self.schedule.store_failed(node.now);
        node.shared.count_snapshot_failure();
        node.shared.record(EventKind::SnapshotFailed { reason: Chain(error).to_string() });
    }

    pub(super) fn is_requested(&self) -> bool {
        !self.callers.is_empty()
    }

    /// Returns whether the store has failed and may not be used again yet.
    pub(super) fn must_wait(&self, node: &NodeContext) -> bool {
        self.schedule.must_wait(node.now)
    }

    /// Returns the reason why this leader must reject commands: snapshots fail, and the log since
    /// the last one has reached its limit. Otherwise, the log would fill the disk. If
    /// only the store of this server fails, the others can continue without it.
    pub(super) fn full_log(&self, node: &NodeContext) -> Option<String> {
        let problem = self.problem.as_ref()?;
        let config = &node.env.config;
        let is_full =
            config.takes_snapshots() && node.core.bytes_since_snapshot() >= config.max_log_bytes;
        let stops_others = matches!(problem, SaveError::State(_)) || !node.is_replaceable();
        (is_full && stops_others).then(|| problem.to_string())
    }

    pub(super) fn is_log_full_for_lack_of_space(&self, node: &NodeContext) -> bool {
        self.disk.lacks_space() && self.full_log(node).is_some()
    }

    /// Returns the reason why no new server can receive the state. Another snapshot is unlikely to
    /// succeed before a command corrects the state.
    pub(super) fn unreadable_state(&self) -> Option<&str> {
        match &self.problem {
            Some(SaveError::State(reason)) => Some(reason),
            _ => None,
        }
    }

    pub(super) fn disk_use(&self, node: &NodeContext) -> SnapshotUse {
        self.disk.estimate(node, &self.source)
    }

    /// Fills in how much of its snapshot each member has received.
    pub(super) fn add_progress(&self, mut members: Vec<Progress>) -> Vec<Progress> {
        for member in &mut members {
            (member.sent_bytes, member.snapshot_bytes) =
                self.transfers.progress(member.id.to_raft());
        }
        members
    }
}

/// Records the event for a snapshot that this server has written.
fn record_snapshot_event(node: &NodeContext, snapshot: &TakenSnapshot) {
    let SnapshotMeta { log_id, size_bytes: bytes, .. } = snapshot.meta;
    let total_ms = snapshot.cost.time.as_millis();
    let pause_ms = snapshot.pause.as_millis();
    let details = match snapshot.kind {
        SnapshotKind::Checkpoint => "only a checkpoint; the state is in the database".to_owned(),
        SnapshotKind::Copy => format!("in {total_ms} ms"),
        SnapshotKind::State => format!("in {total_ms} ms; commands waited {pause_ms} ms"),
    };
    node.shared.record_with(EventKind::SnapshotTaken { log_id, bytes }, details);
}

/// Counts a written snapshot in the status, and publishes the log id of the newest one.
fn publish_snapshot_taken(node: &NodeContext, newest: Option<LogId>) {
    node.shared.status.publish(|state, status| {
        status.counters.snapshots_taken += 1;
        if let Some(newest) = newest {
            state.snapshot = newest;
        }
        // Notify the watchers of the status.
        true
    });
}

/// The size of the log up to which a node sleeps without a new snapshot.
const MAX_LOG_BYTES: u64 = 16 << 10;
/// The same limit for larger states, as a part of the size of the last snapshot.
const MAX_LOG_PART: u64 = 64;
