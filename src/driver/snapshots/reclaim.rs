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
use crate::driver::features::events::PruneError;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::pressure::{Pressure, Shortage, SnapshotUse};
use crate::storage::{Pace, SnapshotMeta, SnapshotStore};

impl Snapshots {
    /// Estimates the disk space to reserve for the next snapshot, and the space of older snapshots.
    ///
    /// The next snapshot has an expected size, plus the growth that newer commands cause. If it is
    /// being written, its bytes count against the expected size first, and the rest is
    /// `written_growth`. That field is `None` if no space must be reserved for growth.
    pub(in crate::driver) fn disk_use(&self, node: &NodeContext) -> SnapshotUse {
        let is_too_large = self.upkeep.full_disk_failures >= TOO_LARGE_FAILURES;
        let state_bytes = newest_snapshot_bytes(node).max(self.upkeep.failed_bytes);

        // A state machine with its own database only writes small checkpoints, which need no
        // reservation. A full copy of the database that they are about to replace counts as older.
        if let Some(older_bytes) = self.source.copy_bytes(node) {
            // Only the shared log of a `Host` reserves space for growth. None of it is written yet.
            let written_growth = node.env.host.is_some().then_some(0);
            return SnapshotUse {
                needed_bytes: 0,
                written_growth,
                state_bytes,
                older_bytes,
                is_too_large,
            };
        }

        let reserves_growth = self.must_reserve_growth(node);
        let growth = if reserves_growth { node.core.bytes_after_snapshot() } else { 0 };
        let expected_bytes = self.expected_bytes_without_growth(node, growth);

        // What a running snapshot has written is on disk already, and needs no reservation.
        let written_bytes = node.shared.written_bytes.load(Ordering::Relaxed);
        SnapshotUse {
            needed_bytes: expected_bytes.saturating_sub(written_bytes),
            written_growth: reserves_growth.then(|| written_bytes.saturating_sub(expected_bytes)),
            state_bytes,
            older_bytes: self.older_snapshot_bytes(node),
            is_too_large,
        }
    }

    /// Returns whether space must be reserved for the growth of the state.
    ///
    /// Each command may add its size to the state. If the log took that space, the snapshot would
    /// not fit, and the log could never be compacted. The log that the groups of a `Host` share
    /// also needs the space, to copy entries.
    fn must_reserve_growth(&self, node: &NodeContext) -> bool {
        let is_automatic = node.env.config.takes_snapshots();
        let is_log_shared = node.env.host.is_some();
        is_automatic && (is_log_shared || self.source.has_state_in_file(node))
    }

    /// Estimates the size of the next snapshot without `growth`. That is the size of the newest
    /// snapshot, unless a failed attempt has shown that the state is larger.
    fn expected_bytes_without_growth(&self, node: &NodeContext, growth: u64) -> u64 {
        let failed_attempt_bytes = self.upkeep.failed_bytes.saturating_sub(growth);
        newest_snapshot_bytes(node).max(failed_attempt_bytes)
    }

    /// Estimates the total size of the older snapshots, as if each were as large as the newest.
    fn older_snapshot_bytes(&self, node: &NodeContext) -> u64 {
        if !self.upkeep.has_older {
            return 0;
        }
        let older_snapshots = node.env.config.snapshots_to_keep - 1;
        newest_snapshot_bytes(node).saturating_mul(older_snapshots as u64)
    }

    /// Compacts the log ahead of schedule if the disk is short of space, or to get rid of corrupt
    /// files. Call this once per tick.
    pub(in crate::driver) fn reclaim(&mut self, node: &mut NodeContext, pressure: Pressure) {
        let Pressure { max_kept_bytes, shortage, .. } = pressure;
        node.core.limit_kept_log(max_kept_bytes);

        // When a shortage ends, retry a failed snapshot before the log takes the new space.
        if self.upkeep.was_short && shortage.is_none() {
            self.schedule.retry_soon(node.now);
        }
        self.upkeep.was_short = shortage.is_some();

        // First remove the older snapshots and the entries that the newest snapshot covers.
        let is_log_corrupt = node.env.maintenance.as_ref().is_some_and(|log| log.blocks_healing());
        self.upkeep.must_compact = is_log_corrupt || shortage == Some(Shortage::UntilCompaction);
        // Even if the last state was too large, a smaller one may fit instead of older snapshots.
        let blocks_next = shortage.is_some() && self.upkeep.lacks_space() && self.upkeep.has_older;
        if self.upkeep.must_compact || self.upkeep.corrupt.is_some() || blocks_next {
            self.drop_older(node);
        }

        // A write that waits for space blocks the log, and with it every way out of a full disk.
        if pressure.is_write_at_risk && self.upkeep.has_older {
            self.drop_older(node);
        }

        // No compaction ends a lasting shortage. But a follower with a database has reserved no
        // space for a snapshot, so it needs that of its entries to receive a smaller state.
        self.upkeep.needs_room_to_receive = shortage == Some(Shortage::Lasting)
            && !node.core.is_leader()
            && !self.source.has_state_in_file(node);
        if self.upkeep.needs_room_to_receive {
            self.drop_older(node);
        }

        // Only another snapshot can free the later entries. If automatic snapshots are disabled (a
        // threshold of 0), only corruption justifies one.
        let is_permitted = is_log_corrupt || node.env.config.takes_snapshots();
        self.upkeep.wants_snapshot = self.is_early_snapshot_due(node, pressure)
            && is_permitted
            && self.upkeep.pruning != Pruning::Running
            && node.core.commands_since_snapshot() > 0;
    }

    /// Handles the result of the job that removes the snapshots before `kept`.
    pub(in crate::driver) fn pruned(
        &mut self,
        node: &mut NodeContext,
        kept: LogId,
        result: Result<(), PruneError>,
    ) {
        self.upkeep.pruning = Pruning::NotBefore(node.now + node.env.config.election_timeout);
        match result {
            // Scrubbing may have found the kept snapshot corrupt in the meantime.
            Ok(()) if self.schedule.must_replace() => {}
            Ok(()) => self.older_removed(node, kept),
            Err(PruneError::Corrupt(error)) => self.note_corrupt(node, kept, &error),
            Err(PruneError::Failed) => {}
        }
    }

    /// Continues after the snapshots before `kept` were deleted because of a full disk or a corrupt
    /// file. Also removes the log entries up to `kept`, if that is still needed.
    fn older_removed(&mut self, node: &mut NodeContext, kept: LogId) {
        // If only space is short, deleting snapshots that were larger than the log may be enough.
        let may_have_freed_enough = self.upkeep.has_older
            && !self.upkeep.reports_corruption
            && self.disk_use(node).older_bytes > node.core.log_bytes();

        // Forget the deleted files. If a snapshot was taken meanwhile, `kept` is now an older one.
        if self.upkeep.corrupt.is_some_and(|corrupt| corrupt <= kept) {
            self.upkeep.corrupt = None;
        }
        let has_newer = node.core.snapshot().is_some_and(|newest| newest.log_id > kept);
        if !has_newer {
            self.upkeep.has_older = false;
        }

        // Keep the entries until the freed space is measured. Without them, a follower that is
        // slightly behind would get one snapshot after another.
        if may_have_freed_enough {
            self.upkeep.pruning = Pruning::NotBefore(node.now + MEASURING_TIME);
            return;
        }

        self.upkeep.pruning = Pruning::Done(kept);
        if self.upkeep.must_compact || self.upkeep.needs_room_to_receive {
            node.core.compact_fully(kept.index);
        }
    }

    /// Returns whether a lack of space or a corrupt log calls for a snapshot now.
    fn is_early_snapshot_due(&self, node: &NodeContext, pressure: Pressure) -> bool {
        // Internal entries continue on a full disk, and must not cause one snapshot after another.
        let age = self.schedule.age(node.now);
        if self.upkeep.must_compact && age >= node.env.config.election_timeout {
            return true;
        }

        // Even if the state did not fit, the last commands may have made it smaller.
        let is_short = pressure.shortage.is_some() || self.is_awaited_by_full_follower(node);
        if is_short && age >= LASTING_SHORTAGE_INTERVAL {
            return true;
        }

        let is_log_limited = pressure.max_new_bytes < u64::MAX;
        is_log_limited && node.core.bytes_since_snapshot() >= pressure.max_new_bytes
    }

    /// Removes the snapshots before the newest one, and then the entries if necessary.
    fn drop_older(&mut self, node: &mut NodeContext) {
        // The older files must stay while the newest snapshot is unreadable.
        if self.schedule.must_replace() {
            return;
        }
        let Some(newest) = node.core.snapshot() else { return };

        match self.upkeep.pruning {
            // The snapshots are already removed, so only the entries can remain.
            Pruning::Done(kept) if kept == newest.log_id => self.pruned(node, kept, Ok(())),
            Pruning::NotBefore(earliest) if node.now < earliest => {}
            Pruning::Running => {}
            Pruning::Done(_) | Pruning::NotBefore(_) => self.start_pruning(node, newest.clone()),
        }
    }

    /// Spawns the job that removes the snapshots before `newest`.
    fn start_pruning(&mut self, node: &NodeContext, newest: SnapshotMeta) {
        self.upkeep.pruning = Pruning::Running;

        let store = Arc::clone(&node.env.snapshots);
        // Commands may be waiting for the space, so the rate has no limit.
        let pace = pace(node, u64::MAX);
        let has_corrupt_log = node.env.maintenance.as_ref().is_some_and(|log| log.is_corrupt());
        let is_suspect = self.upkeep.reports_corruption || has_corrupt_log;
        spawn_job(&*node.env.runtime, &node.shared, async move {
            let result = prune(&*store, &newest, is_suspect, &pace).await;
            JobDone::Pruned(newest.log_id, result)
        });
    }
}

fn newest_snapshot_bytes(node: &NodeContext) -> u64 {
    node.core.snapshot().map_or(0, |meta| meta.size_bytes)
}

/// Removes all snapshots before `newest`. `is_suspect` states whether the disk has corrupted data.
async fn prune(
    store: &dyn SnapshotStore,
    newest: &SnapshotMeta,
    is_suspect: bool,
    pace: &Pace,
) -> Result<(), PruneError> {
    // Verify the newest snapshot first, because an older one may be the last intact copy.
    let must_verify = is_suspect || !is_only_snapshot(store, newest).await;
    if must_verify {
        match verify(store, newest, pace).await {
            Verdict::Corrupt(error) => return Err(PruneError::Corrupt(error)),
            Verdict::Intact => {}
            Verdict::Unknown => return Err(PruneError::Failed),
        }
    }

    store.remove_older(newest.log_id).await.map_err(|_| PruneError::Failed)
}

/// Returns whether the store lists exactly this snapshot. Returns `false` after an error.
async fn is_only_snapshot(store: &dyn SnapshotStore, meta: &SnapshotMeta) -> bool {
    store.list().await.is_ok_and(|stored| stored == std::slice::from_ref(meta))
}

/// The time between two snapshots while the state does not seem to fit.
const LASTING_SHORTAGE_INTERVAL: Duration = Duration::from_secs(60);
/// The time after which the log knows the space that a deleted snapshot has freed.
const MEASURING_TIME: Duration = Duration::from_millis(200);
/// After fewer failures, the cause may be the snapshot of another group, or unused log segments.
const TOO_LARGE_FAILURES: u32 = 3;
