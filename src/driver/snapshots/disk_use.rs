//! How much disk space the snapshots use and need, and whether the last one has fitted.

use std::sync::atomic::Ordering;

use super::results::SaveError;
use super::source::Source;
use crate::driver::context::NodeContext;
use crate::driver::disk_pressure::SnapshotUse;

/// What the earlier snapshots have shown about the disk.
pub(crate) struct DiskHistory {
    /// Whether snapshots before the newest one may exist.
    pub(crate) has_older: bool,
    /// What the last snapshot had written when it failed. The state has at least this size.
    failed_bytes: u64,
    /// The number of snapshots in a row that have found the disk full.
    pub(super) full_disk_failures: u32,
}

impl DiskHistory {
    pub(super) const AT_START: Self =
        Self { has_older: true, failed_bytes: 0, full_disk_failures: 0 };

    pub(super) fn reset_after_snapshot(&mut self, node: &NodeContext) {
        node.shared.written_bytes.store(0, Ordering::Relaxed);
        self.failed_bytes = 0;
        self.full_disk_failures = 0;
    }

    pub(super) fn snapshot_failed(&mut self, node: &NodeContext, error: &SaveError) {
        let written = node.shared.written_bytes.swap(0, Ordering::Relaxed);
        self.failed_bytes = self.failed_bytes.max(written);

        match error {
            SaveError::Store(error) if error.is_disk_full() => self.full_disk_failures += 1,
            _ => self.full_disk_failures = 0,
        }
    }

    pub(super) fn snapshot_restored(&mut self) {
        self.has_older = false;
        self.failed_bytes = 0;
        self.full_disk_failures = 0;
    }

    /// Returns whether the last snapshot did not fit on the disk.
    pub(crate) fn lacks_space(&self) -> bool {
        self.full_disk_failures > 0
    }

    /// Estimates the disk space to reserve for the next snapshot, and the space of older snapshots.
    ///
    /// The next snapshot has an expected size, plus the growth that newer commands cause. If it is
    /// being written, its bytes count against the expected size first, and the rest is
    /// `written_growth`. That field is `None` if no space must be reserved for growth.
    pub(super) fn estimate(&self, node: &NodeContext, source: &Source) -> SnapshotUse {
        let is_too_large = self.full_disk_failures >= TOO_LARGE_FAILURES;
        let state_bytes = newest_snapshot_bytes(node).max(self.failed_bytes);

        // A state machine with its own database only writes small checkpoints, which need no
        // reservation. A full copy of the database that they are about to replace counts as older.
        if let Some(older_bytes) = source.copy_bytes(node) {
            // Only the shared log of a `Host` reserves space for growth. None of it is written yet.
            let written_growth = node.env.server.is_group().then_some(0);
            return SnapshotUse {
                needed_bytes: 0,
                written_growth,
                state_bytes,
                older_bytes,
                is_too_large,
            };
        }

        let reserves_growth = Self::must_reserve_growth(node, source);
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
    fn must_reserve_growth(node: &NodeContext, source: &Source) -> bool {
        let is_automatic = node.env.config.takes_snapshots();
        let is_log_shared = node.env.server.is_group();
        is_automatic && (is_log_shared || source.has_state_in_file(node))
    }

    /// Estimates the size of the next snapshot without `growth`. That is the size of the newest
    /// snapshot, unless a failed attempt has shown that the state is larger.
    fn expected_bytes_without_growth(&self, node: &NodeContext, growth: u64) -> u64 {
        let failed_attempt_bytes = self.failed_bytes.saturating_sub(growth);
        newest_snapshot_bytes(node).max(failed_attempt_bytes)
    }

    /// Estimates the total size of the older snapshots, as if each were as large as the newest.
    fn older_snapshot_bytes(&self, node: &NodeContext) -> u64 {
        if !self.has_older {
            return 0;
        }
        let older_snapshots = node.env.config.snapshots_to_keep - 1;
        newest_snapshot_bytes(node).saturating_mul(older_snapshots as u64)
    }
}

fn newest_snapshot_bytes(node: &NodeContext) -> u64 {
    node.core.snapshot().map_or(0, |meta| meta.size_bytes)
}

/// After fewer failures, the cause may be the snapshot of another group, or unused log segments.
const TOO_LARGE_FAILURES: u32 = 3;
