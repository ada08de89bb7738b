//! Verifies the snapshots and the log regularly. Otherwise, one disk after another could become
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
use crate::driver::jobs::spawn_job;
use crate::driver::messages::JobDone;
use crate::results::event::EventKind;
use crate::storage::StorageError;

impl Snapshots {
    /// Starts a pass if one is due, and reports corruption. Call this once per tick.
    pub(in crate::driver) fn scrub(&mut self, node: &NodeContext) {
        self.report_corruption(node);
        if self.upkeep.next_scrub.take_if(|at| *at <= node.now).is_none() {
            return;
        }
        let (store, log) = (Arc::clone(&node.env.snapshots), node.env.own_maintenance().cloned());
        let (newest, pace) = (node.core.snapshot().cloned(), pace(node, BYTES_PER_SECOND));
        spawn_job(&*node.env.runtime, &node.shared, async move {
            // The list lacks a snapshot whose metadata is corrupt, or whose file is gone.
            let mut all = store.list().await.unwrap_or_default();
            all.retain(|meta| newest.as_ref().is_some_and(|newest| meta.log_id < newest.log_id));
            let mut corrupt = Vec::new();
            for meta in all.into_iter().rev().chain(newest) {
                if let Verdict::Corrupt(error) = verify(&*store, &meta, &pace).await {
                    corrupt.push((meta.log_id, error));
                }
            }
            if let Some(log) = log {
                log.scrub(&pace).await;
            }
            JobDone::Scrubbed(corrupt)
        });
    }

    pub(in crate::driver) fn scrubbed(
        &mut self,
        node: &NodeContext,
        corrupt: Vec<(LogId, StorageError)>,
    ) {
        corrupt.into_iter().for_each(|(at, error)| self.note_corrupt(node, at, &error));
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
        if self.upkeep.corrupt < Some(at) {
            self.upkeep.corrupt = Some(at);
            self.report_finding(node, error);
        }
    }

    fn report_corruption(&mut self, node: &NodeContext) {
        let log = node.env.own_maintenance();
        for error in log.into_iter().flat_map(|log| log.take_findings()) {
            self.report_finding(node, &error);
        }
        let is_corrupt =
            || self.upkeep.corrupt.is_some() || log.is_some_and(|log| log.is_corrupt());
        if self.upkeep.is_reported && !is_corrupt() {
            self.upkeep.is_reported = false;
            self.schedule.was_readable();
            node.shared.show(|status| status.has_corrupt_files = false);
            node.shared.record(EventKind::CorruptionHealed);
        }
    }

    fn report_finding(&mut self, node: &NodeContext, error: &StorageError) {
        self.upkeep.is_reported = true;
        node.shared.show(|status| {
            status.has_corrupt_files = true;
            status.counters.corrupt_files += 1;
        });
        node.shared.record(EventKind::CorruptionFound { reason: Chain(error).to_string() });
    }
}

/// The documentation of `Config::scrub_every` states this number.
const BYTES_PER_SECOND: u64 = 16 << 20;
