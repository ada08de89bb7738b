//! Replaces files by a new snapshot, because the disk is full or they are corrupt.
//!
//! The last step gives up everything before that snapshot: older ones, from which the node could
//! start instead, and the entries for lagging followers. The log removes a segment only when all
//! its entries are compacted, so this never loses an entry that no durable snapshot contains.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::relief::is_awaited_by_full_follower;
use crate::common::id::LogId;
use crate::driver::context::NodeContext;
use crate::driver::disk_pressure::{Pressure, Shortage};
use crate::driver::features::events::{FeatureResult, PruneError};
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::snapshots::Snapshots;
use crate::driver::snapshots::verify::{Verdict, pace, verify};
use crate::storage::{Pace, SnapshotMeta, SnapshotStore};

pub(crate) struct Reclaim {
    /// Whether the log must lose all entries that the newest snapshot contains.
    must_compact: bool,
    /// Whether this full follower removes its entries to make room for the state of the leader.
    needs_room_to_receive: bool,
    /// Whether commands had no space at the last tick.
    was_short: bool,
    pruning: Pruning,
    /// See [`take_kept`](Self::take_kept).
    kept: Option<LogId>,
}

/// What is known about corrupt files.
#[derive(Clone, Copy)]
pub(crate) struct Corruption {
    pub(crate) has_corrupt_snapshot: bool,
    /// Whether the status shows corrupt files, also of the log.
    pub(crate) is_reported: bool,
}

/// The removal of all snapshots but the newest one.
#[derive(Clone, Copy, PartialEq)]
enum Pruning {
    /// This snapshot is readable, and no older one exists.
    Done(LogId),
    NotBefore(Instant),
    Running,
}

impl Reclaim {
    pub(crate) fn new(node: &NodeContext) -> Self {
        Self {
            must_compact: false,
            needs_room_to_receive: false,
            was_short: false,
            pruning: Pruning::NotBefore(node.now),
            kept: None,
        }
    }

    /// Compacts the log ahead of schedule if the disk is short of space, or to get rid of corrupt
    /// files. Call this once per tick.
    pub(crate) fn reclaim(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
        corruption: Corruption,
        pressure: Pressure,
    ) {
        let Pressure { max_kept_bytes, shortage, .. } = pressure;
        node.core.limit_kept_log(max_kept_bytes);

        // When a shortage ends, retry a failed snapshot before the log takes the new space.
        if self.was_short && shortage.is_none() {
            snapshots.schedule.retry_soon(node.now);
        }
        self.was_short = shortage.is_some();

        // First remove the older snapshots and the entries that the newest snapshot covers.
        let is_log_corrupt = node.env.maintenance.as_ref().is_some_and(|log| log.blocks_healing());
        self.must_compact = is_log_corrupt || shortage == Some(Shortage::UntilCompaction);
        // Even if the last state was too large, a smaller one may fit instead of older snapshots.
        let blocks_next =
            shortage.is_some() && snapshots.disk.lacks_space() && snapshots.disk.has_older;
        if self.must_compact || corruption.has_corrupt_snapshot || blocks_next {
            self.drop_older(node, snapshots, corruption);
        }

        // A write that waits for space blocks the log, and with it every way out of a full disk.
        if pressure.is_write_at_risk && snapshots.disk.has_older {
            self.drop_older(node, snapshots, corruption);
        }

        // No compaction ends a lasting shortage. But a follower with a database has reserved no
        // space for a snapshot, so it needs that of its entries to receive a smaller state.
        self.needs_room_to_receive = shortage == Some(Shortage::Lasting)
            && !node.core.is_leader()
            && !snapshots.source.has_state_in_file(node);
        if self.needs_room_to_receive {
            self.drop_older(node, snapshots, corruption);
        }

        // Only another snapshot can free the later entries. If automatic snapshots are disabled (a
        // threshold of 0), only corruption justifies one.
        let is_permitted = is_log_corrupt || node.env.config.takes_snapshots();
        snapshots.is_urgent = self.is_early_snapshot_due(node, snapshots, pressure)
            && is_permitted
            && self.pruning != Pruning::Running
            && node.core.commands_since_snapshot() > 0;
    }

    /// Handles the result of the job that removes the snapshots before `kept`.
    pub(crate) fn pruned(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
        corruption: Corruption,
        kept: LogId,
        has_succeeded: bool,
    ) {
        self.pruning = Pruning::NotBefore(node.now + node.env.config.election_timeout);
        // Scrubbing may have found the kept snapshot corrupt in the meantime.
        if has_succeeded && !snapshots.schedule.must_replace() {
            self.older_removed(node, snapshots, corruption, kept);
        }
    }

    /// Handles a corrupt snapshot, which may be one that was verified before.
    pub(crate) fn corruption_found(&mut self, node: &NodeContext) {
        if let Pruning::Done(_) = self.pruning {
            self.pruning = Pruning::NotBefore(node.now);
        }
    }

    /// Returns the intact snapshot before which all others were removed since the last call.
    pub(crate) fn take_kept(&mut self) -> Option<LogId> {
        self.kept.take()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.must_compact
    }

    /// Continues after the snapshots before `kept` were deleted because of a full disk or a corrupt
    /// file. Also removes the log entries up to `kept`, if that is still needed.
    fn older_removed(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
        corruption: Corruption,
        kept: LogId,
    ) {
        // If only space is short, deleting snapshots that were larger than the log may be enough.
        let may_have_freed_enough = snapshots.disk.has_older
            && !corruption.is_reported
            && snapshots.disk_use(node).older_bytes > node.core.log_bytes();

        // Forget the deleted files. If a snapshot was taken meanwhile, `kept` is now an older one.
        self.kept = Some(kept);
        let has_newer = node.core.snapshot().is_some_and(|newest| newest.log_id > kept);
        if !has_newer {
            snapshots.disk.has_older = false;
        }

        // Keep the entries until the freed space is measured. Without them, a follower that is
        // slightly behind would get one snapshot after another.
        if may_have_freed_enough {
            self.pruning = Pruning::NotBefore(node.now + MEASURING_TIME);
            return;
        }

        self.pruning = Pruning::Done(kept);
        if self.must_compact || self.needs_room_to_receive {
            node.core.compact_fully(kept.index);
        }
    }

    /// Returns whether a lack of space or a corrupt log calls for a snapshot now.
    fn is_early_snapshot_due(
        &self,
        node: &NodeContext,
        snapshots: &Snapshots,
        pressure: Pressure,
    ) -> bool {
        // Internal entries continue on a full disk, and must not cause one snapshot after another.
        let age = snapshots.schedule.age(node.now);
        if self.must_compact && age >= node.env.config.election_timeout {
            return true;
        }

        // Even if the state did not fit, the last commands may have made it smaller.
        let is_short = pressure.shortage.is_some() || is_awaited_by_full_follower(node, snapshots);
        if is_short && age >= LASTING_SHORTAGE_INTERVAL {
            return true;
        }

        let is_log_limited = pressure.max_new_bytes < u64::MAX;
        is_log_limited && node.core.bytes_since_snapshot() >= pressure.max_new_bytes
    }

    /// Removes the snapshots before the newest one, and then the entries if necessary.
    fn drop_older(
        &mut self,
        node: &mut NodeContext,
        snapshots: &mut Snapshots,
        corruption: Corruption,
    ) {
        // The older files must stay while the newest snapshot is unreadable.
        if snapshots.schedule.must_replace() {
            return;
        }
        let Some(newest) = node.core.snapshot() else { return };

        match self.pruning {
            // The snapshots are already removed, so only the entries can remain.
            Pruning::Done(kept) if kept == newest.log_id => {
                self.pruned(node, snapshots, corruption, kept, true)
            }
            Pruning::NotBefore(earliest) if node.now < earliest => {}
            Pruning::Running => {}
            Pruning::Done(_) | Pruning::NotBefore(_) => {
                self.start_pruning(node, newest.clone(), corruption)
            }
        }
    }

    /// Spawns the job that removes the snapshots before `newest`.
    fn start_pruning(&mut self, node: &NodeContext, newest: SnapshotMeta, corruption: Corruption) {
        self.pruning = Pruning::Running;

        let store = Arc::clone(&node.env.snapshots);
        // Commands may be waiting for the space, so the rate has no limit.
        let pace = pace(node, u64::MAX);
        let has_corrupt_log = node.env.maintenance.as_ref().is_some_and(|log| log.is_corrupt());
        let is_suspect = corruption.is_reported || has_corrupt_log;
        spawn_job(&*node.env.runtime, &node.shared, async move {
            let result = prune(&*store, &newest, is_suspect, &pace).await;
            JobDone::Feature(FeatureResult::Pruned(newest.log_id, result))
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
