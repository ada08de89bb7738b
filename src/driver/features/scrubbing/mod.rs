//! Verifies the snapshots and the log periodically. Otherwise, one disk after another could become
//! corrupt unnoticed, and after a power failure no quorum would start. A running server still has
//! its state and its vote, so it can heal itself without the others: it takes a new snapshot, and
//! the corrupt files are then removed like those of a full disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::driver::context::NodeContext;
use crate::driver::features::events::FeatureResult;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::snapshots::Snapshots;
use crate::driver::snapshots::verify::{Verdict, pace, verify};
use crate::results::event::EventKind;
use crate::storage::{Pace, SnapshotMeta, SnapshotStore, StorageError};

pub(crate) struct Scrubber {
    /// The newest corrupt snapshot that may still exist.
    corrupt: Option<LogId>,
    /// Whether the status shows corrupt files.
    reports_corruption: bool,
    /// `None` during a pass, and if scrubbing is off.
    next_scrub: Option<Instant>,
    rng: fastrand::Rng,
}

impl Scrubber {
    pub(crate) fn new(node: &NodeContext) -> Self {
        let rng = fastrand::Rng::with_seed(node.env.seed ^ node.core.raft_id().0);
        let mut scrubber = Self { corrupt: None, reports_corruption: false, next_scrub: None, rng };
        scrubber.schedule_scrub(node);
        scrubber
    }

    /// Starts a pass if one is due, and reports corruption. Call this once per tick.
    pub(crate) fn scrub(&mut self, node: &NodeContext, snapshots: &mut Snapshots) {
        self.report_corruption(node, snapshots);

        let is_due = self.next_scrub.is_some_and(|due| due <= node.now);
        if !is_due {
            return;
        }
        self.next_scrub = None;

        let store = Arc::clone(&node.env.snapshots);
        let log = node.env.own_maintenance().cloned();
        let newest = node.core.snapshot().cloned();
        let pace = pace(node, BYTES_PER_SECOND);
        spawn_job(&*node.env.runtime, &node.shared, async move {
            let corrupt = find_corrupt_snapshots(&*store, newest, &pace).await;
            if let Some(log) = log {
                log.scrub(&pace).await;
            }
            JobDone::Feature(FeatureResult::Scrubbed(corrupt))
        });
    }

    /// Handles the findings of a pass, and schedules the next one.
    pub(crate) fn scrubbed(
        &mut self,
        node: &NodeContext,
        snapshots: &mut Snapshots,
        corrupt: Vec<(LogId, StorageError)>,
    ) {
        for (log_id, error) in corrupt {
            self.note_corrupt(node, snapshots, log_id, &error);
        }
        self.report_corruption(node, snapshots);

        self.schedule_scrub(node);
        node.shared.count(|counters| counters.scrubs += 1);
    }

    pub(crate) fn time_to_scrub(&self, node: &NodeContext) -> Option<Duration> {
        self.next_scrub.map(|at| at.saturating_duration_since(node.now))
    }

    /// Plans the replacement of a corrupt snapshot, or its removal if a newer one exists.
    pub(crate) fn note_corrupt(
        &mut self,
        node: &NodeContext,
        snapshots: &mut Snapshots,
        at: LogId,
        error: &StorageError,
    ) {
        if node.core.snapshot().is_some_and(|newest| newest.log_id == at) {
            snapshots.schedule.replace_unreadable(node.now);
        }

        if self.corrupt.is_none_or(|known| known < at) {
            self.corrupt = Some(at);
            self.report_finding(node, error);
        }
    }

    /// Forgets a corrupt snapshot that was removed, or replaced by the intact one `kept`.
    pub(crate) fn older_removed(&mut self, kept: LogId) {
        self.corrupt.take_if(|corrupt| *corrupt <= kept);
    }

    pub(crate) fn has_corrupt_snapshot(&self) -> bool {
        self.corrupt.is_some()
    }

    pub(crate) fn reports_corruption(&self) -> bool {
        self.reports_corruption
    }

    /// Draws the time of the next pass, so that servers and groups do not read at the same moment.
    fn schedule_scrub(&mut self, node: &NodeContext) {
        let jitter = self.rng.f64() / 2.0;
        let pause = node.env.config.scrub_every.mul_f64(1.0 - jitter);
        self.next_scrub = (!pause.is_zero()).then(|| node.now + pause);
    }

    /// Reports new corruption in the log, and reports when no corrupt file is left.
    fn report_corruption(&mut self, node: &NodeContext, snapshots: &mut Snapshots) {
        let log = node.env.own_maintenance();
        if let Some(log) = log {
            for error in log.take_findings() {
                self.report_finding(node, &error);
            }
        }
        if !self.reports_corruption {
            return;
        }

        let is_corrupt = self.corrupt.is_some() || log.is_some_and(|log| log.is_corrupt());
        if !is_corrupt {
            self.reports_corruption = false;
            snapshots.schedule.was_readable();
            node.shared.status.publish(|state, status| {
                state.has_corrupt_files = false;
                status.has_corrupt_files = false;
                true
            });
            node.shared.record(EventKind::CorruptionHealed);
        }
    }

    fn report_finding(&mut self, node: &NodeContext, error: &StorageError) {
        self.reports_corruption = true;
        node.shared.status.publish(|state, status| {
            state.has_corrupt_files = true;
            status.has_corrupt_files = true;
            status.counters.corrupt_files += 1;
            true
        });
        node.shared.record(EventKind::CorruptionFound { reason: Chain(error).to_string() });
    }
}

/// Verifies `newest` and all snapshots before it, and returns the corrupt ones.
async fn find_corrupt_snapshots(
    store: &dyn SnapshotStore,
    newest: Option<SnapshotMeta>,
    pace: &Pace,
) -> Vec<(LogId, StorageError)> {
    // The store does not list a snapshot whose metadata is corrupt, or whose file is gone, so the
    // newest one is verified whether it is listed or not.
    let mut older = store.list().await.unwrap_or_default();
    older.retain(|meta| newest.as_ref().is_some_and(|newest| meta.log_id < newest.log_id));

    let mut corrupt = Vec::new();
    for meta in older.into_iter().rev().chain(newest) {
        if let Verdict::Corrupt(error) = verify(store, &meta, pace).await {
            corrupt.push((meta.log_id, error));
        }
    }
    corrupt
}

/// The documentation of `Config::scrub_every` states this number.
const BYTES_PER_SECOND: u64 = 16 << 20;
