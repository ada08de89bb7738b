//! Verifies the snapshots and the log periodically. Otherwise, one disk after another could become
//! corrupt unnoticed, and after a power failure no quorum would start. A running server still has
//! its state and its vote, so it can heal itself without the others.

use std::sync::Arc;
use std::time::Duration;

use super::Snapshots;
use super::upkeep::Pruning;
use super::verify::{Verdict, pace, verify};
use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::driver::context::NodeContext;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::results::event::EventKind;
use crate::storage::{Pace, SnapshotMeta, SnapshotStore, StorageError};

impl Snapshots {
    /// Starts a pass if one is due, and reports corruption. Call this once per tick.
    pub(in crate::driver) fn scrub(&mut self, node: &NodeContext) {
        self.report_corruption(node);

        let is_due = self.upkeep.next_scrub.is_some_and(|due| due <= node.now);
        if !is_due {
            return;
        }
        self.upkeep.next_scrub = None;

        let store = Arc::clone(&node.env.snapshots);
        let log = node.env.own_maintenance().cloned();
        let newest = node.core.snapshot().cloned();
        let pace = pace(node, BYTES_PER_SECOND);
        spawn_job(&*node.env.runtime, &node.shared, async move {
            let corrupt = find_corrupt_snapshots(&*store, newest, &pace).await;
            if let Some(log) = log {
                log.scrub(&pace).await;
            }
            JobDone::Scrubbed(corrupt)
        });
    }

    /// Handles the findings of a pass, and schedules the next one.
    pub(in crate::driver) fn scrubbed(
        &mut self,
        node: &NodeContext,
        corrupt: Vec<(LogId, StorageError)>,
    ) {
        for (log_id, error) in corrupt {
            self.note_corrupt(node, log_id, &error);
        }
        self.report_corruption(node);

        self.upkeep.schedule_scrub(node);
        node.shared.count(|counters| counters.scrubs += 1);
    }

    pub(in crate::driver) fn time_to_scrub(&self, node: &NodeContext) -> Option<Duration> {
        self.upkeep.next_scrub.map(|at| at.saturating_duration_since(node.now))
    }

    /// Plans the replacement of a corrupt snapshot, or its removal if a newer one exists.
    pub(super) fn note_corrupt(&mut self, node: &NodeContext, at: LogId, error: &StorageError) {
        if node.core.snapshot().is_some_and(|newest| newest.log_id == at) {
            self.schedule.replace_unreadable(node.now);
        }
        if let Pruning::Done(_) = self.upkeep.pruning {
            self.upkeep.pruning = Pruning::NotBefore(node.now);
        }

        if self.upkeep.corrupt.is_none_or(|known| known < at) {
            self.upkeep.corrupt = Some(at);
            self.report_finding(node, error);
        }
    }

    /// Reports new corruption in the log, and reports when no corrupt file is left.
    fn report_corruption(&mut self, node: &NodeContext) {
        let log = node.env.own_maintenance();
        if let Some(log) = log {
            for error in log.take_findings() {
                self.report_finding(node, &error);
            }
        }
        if !self.upkeep.reports_corruption {
            return;
        }

        let is_corrupt = self.upkeep.corrupt.is_some() || log.is_some_and(|log| log.is_corrupt());
        if !is_corrupt {
            self.upkeep.reports_corruption = false;
            self.schedule.was_readable();
            node.shared.status.publish(|state, status| {
                state.has_corrupt_files = false;
                status.has_corrupt_files = false;
                true
            });
            node.shared.record(EventKind::CorruptionHealed);
        }
    }

    fn report_finding(&mut self, node: &NodeContext, error: &StorageError) {
        self.upkeep.reports_corruption = true;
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
