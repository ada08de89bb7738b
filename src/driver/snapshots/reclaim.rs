//! Replaces files by a new snapshot, because the disk is full or they are corrupt.
//!
//! The last step gives up everything before that snapshot: older ones, from which the node could
//! start instead, and the entries for lagging followers. The log removes a segment only when all
//! its entries are compacted, so this never loses an entry that no durable snapshot contains.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Snapshots;
use super::upkeep::Pruning;
use super::verify::{Verdict, pace, verify};
use crate::common::id::LogId;
use crate::driver::context::NodeContext;
use crate::driver::jobs::spawn_job;
use crate::driver::messages::{JobDone, PruneError};
use crate::driver::pressure::{Pressure, Shortage, SnapshotUse};
use crate::storage::{Pace, SnapshotMeta, SnapshotStore};

impl Snapshots {
    pub(in crate::driver) fn disk_use(&self, node: &NodeContext) -> SnapshotUse {
        let newest = node.core.snapshot().map_or(0, |meta| meta.size_bytes);
        let written = node.shared.written_bytes.load(Ordering::Relaxed);
        // Each command may add its size to the state. A log that took this space during a slow
        // snapshot could never be compacted. A host also needs it to copy entries.
        let (compacts, is_shared) =
            (node.env.config.snapshot_after_entries > 0, node.env.host.is_some());
        if let Some(older_bytes) = self.source.copy_bytes(node) {
            // Checkpoints replace the copy of a database, and fit in the margin of the disk.
            return SnapshotUse {
                needed_bytes: 0,
                written_growth: is_shared.then_some(0),
                older_bytes,
            };
        }
        let older = if self.upkeep.has_older { node.env.config.snapshots_to_keep - 1 } else { 0 };
        let may_grow = compacts && (is_shared || self.source.has_state_in_file(node));
        let growth = if may_grow { node.core.bytes_after_snapshot() } else { 0 };
        let without_growth = newest.max(self.upkeep.failed_bytes.saturating_sub(growth));
        SnapshotUse {
            needed_bytes: without_growth.saturating_sub(written),
            written_growth: may_grow.then(|| written.saturating_sub(without_growth)),
            older_bytes: newest.saturating_mul(older as u64),
        }
    }

    /// Takes the next step towards a shorter log, if one is needed. Call this once per tick.
    pub(in crate::driver) fn reclaim(&mut self, node: &mut NodeContext, pressure: Pressure) {
        let Pressure { max_new_bytes, max_kept_bytes, shortage } = pressure;
        node.core.limit_kept_log(max_kept_bytes);
        if std::mem::replace(&mut self.upkeep.was_short, shortage.is_some()) && shortage.is_none() {
            // The log would take the new space while a failed snapshot waits for its retry.
            self.schedule.retry_soon(node.now);
        }
        let is_corrupt = node.env.maintenance.as_ref().is_some_and(|log| log.blocks_healing());
        self.upkeep.must_compact = is_corrupt || shortage == Some(Shortage::UntilCompaction);
        if self.upkeep.must_compact || self.upkeep.corrupt.is_some() {
            self.drop_older(node);
        }
        // Internal entries continue on a full disk, and must not cause one snapshot after another.
        let (config, age) = (&node.env.config, self.schedule.age(node.now));
        let is_due = self.upkeep.must_compact && age >= config.election_timeout
            // The last commands may have made the state smaller.
            || shortage.is_some() && age >= LASTING_SHORTAGE_INTERVAL
            || max_new_bytes < u64::MAX && node.core.bytes_since_snapshot() >= max_new_bytes;
        self.upkeep.wants_snapshot = is_due
            && (is_corrupt || config.snapshot_after_entries > 0)
            && self.upkeep.pruning != Pruning::Running
            && node.core.commands_since_snapshot() > 0;
    }

    pub(in crate::driver) fn pruned(
        &mut self,
        node: &mut NodeContext,
        at: LogId,
        result: Result<(), PruneError>,
    ) {
        self.upkeep.pruning = Pruning::NotBefore(node.now + node.env.config.election_timeout);
        match result {
            Err(PruneError::Corrupt(error)) => self.note_corrupt(node, at, &error),
            // Scrubbing may have found this snapshot corrupt in the meantime.
            Ok(()) if !self.schedule.must_replace() => {
                // The older snapshots may have freed enough. Without the entries, a follower that
                // is slightly behind would get one snapshot after another.
                let may_suffice = self.upkeep.has_older
                    && !self.upkeep.is_reported
                    && self.disk_use(node).older_bytes > node.core.log_bytes();
                self.upkeep.pruning = Pruning::Done(at);
                self.upkeep.corrupt.take_if(|corrupt| *corrupt <= at);
                self.upkeep.has_older &= node.core.snapshot().is_some_and(|new| new.log_id > at);
                if may_suffice {
                    self.upkeep.pruning = Pruning::NotBefore(node.now + MEASURING_TIME);
                } else if self.upkeep.must_compact {
                    node.core.compact_fully(at.index);
                }
            }
            Ok(()) | Err(PruneError::Failed) => {}
        }
    }

    /// Removes the snapshots before the newest one, and then the entries if necessary.
    fn drop_older(&mut self, node: &mut NodeContext) {
        let Some(newest) = node.core.snapshot().filter(|_| !self.schedule.must_replace()) else {
            return;
        };
        match self.upkeep.pruning {
            Pruning::Done(at) if at == newest.log_id => return self.pruned(node, at, Ok(())),
            Pruning::NotBefore(at) if node.now < at => return,
            Pruning::Running => return,
            Pruning::Done(_) | Pruning::NotBefore(_) => self.upkeep.pruning = Pruning::Running,
        }
        // Commands may be waiting for the space, so the rate has no limit.
        let (store, pace) = (Arc::clone(&node.env.snapshots), pace(node, u64::MAX));
        let has_corrupt_log = node.env.maintenance.as_ref().is_some_and(|log| log.is_corrupt());
        let (newest, is_suspect) = (newest.clone(), self.upkeep.is_reported || has_corrupt_log);
        spawn_job(&*node.env.runtime, &node.shared, async move {
            JobDone::Pruned(newest.log_id, prune(&*store, &newest, is_suspect, &pace).await)
        });
    }
}

/// Removes all snapshots before `newest`. `is_suspect` states whether the disk has corrupted data.
async fn prune(
    store: &dyn SnapshotStore,
    newest: &SnapshotMeta,
    is_suspect: bool,
    pace: &Pace,
) -> Result<(), PruneError> {
    // An older snapshot may be the last good one.
    if is_suspect || !store.list().await.is_ok_and(|all| all == std::slice::from_ref(newest)) {
        match verify(store, newest, pace).await {
            Verdict::Corrupt(error) => return Err(PruneError::Corrupt(error)),
            Verdict::Intact => {}
            Verdict::Unknown => return Err(PruneError::Failed),
        }
    }
    store.remove_older(newest.log_id).await.map_err(|_| PruneError::Failed)
}

/// The time between two snapshots while the state does not seem to fit.
const LASTING_SHORTAGE_INTERVAL: Duration = Duration::from_secs(60);
/// The time after which the log knows the space that a deleted snapshot has freed.
const MEASURING_TIME: Duration = Duration::from_millis(200);
