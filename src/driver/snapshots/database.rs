//! The source for a state in a database that makes itself durable.
//!
//! Normally, each snapshot file is only a *checkpoint*: a log position that the database has
//! fsynced, and the client sessions. Transfers and backups read the database itself
//! (`live_transfers.rs`). A file contains a full *copy* if it came from the leader, or if the
//! database could not be streamed.

use super::need::SnapshotNeed;
use crate::common::id::LogId;
use crate::common::version::Version;
use crate::driver::context::NodeContext;

/// Tracks the checkpoints of a database.
#[derive(Clone, Copy, Default)]
pub(crate) struct Database {
    /// The position of the newest file if it is a checkpoint, or `None` if it is a copy.
    newest_checkpoint: Option<LogId>,
    /// The number of checkpoints that must follow before the store deletes the last copy. They are
    /// taken early, because a copy needs as much disk space as the database.
    checkpoints_due: u8,
    /// The size of that copy, if it is known.
    copy_bytes: u64,
}

impl Database {
    /// Returns the source for a node that starts at a checkpoint.
    pub(super) fn at_checkpoint(at: LogId) -> Self {
        // The file before this checkpoint may be a copy.
        Self { newest_checkpoint: Some(at), checkpoints_due: 1, copy_bytes: 0 }
    }

    /// Returns the source whose newest file is a copy.
    pub(super) fn at_copy(copy_bytes: u64) -> Self {
        // The store keeps two files.
        Self { newest_checkpoint: None, checkpoints_due: 2, copy_bytes }
    }

    /// Returns the source after another checkpoint was stored.
    pub(super) fn with_checkpoint(self, at: LogId) -> Self {
        Self {
            newest_checkpoint: Some(at),
            checkpoints_due: self.checkpoints_due.saturating_sub(1),
            ..self
        }
    }

    /// Returns whether the newest snapshot of the core is a checkpoint. The core may already have
    /// installed a snapshot of the leader, which the state machine has not restored yet.
    pub(super) fn is_at_checkpoint(&self, node: &NodeContext) -> bool {
        node.core.snapshot().is_some_and(|newest| self.newest_checkpoint == Some(newest.log_id))
    }

    /// Returns the size of the stored copy, while checkpoints are about to replace it.
    pub(super) fn copy_bytes(&self, node: &NodeContext) -> Option<u64> {
        let has_copy = self.checkpoints_due > 0 && self.copy_bytes > 0;
        (has_copy && takes_checkpoints(node)).then_some(self.copy_bytes)
    }

    /// Returns whether a checkpoint should be taken earlier than the schedule says.
    pub(super) fn need(&self, node: &NodeContext) -> SnapshotNeed {
        // A checkpoint is cheap, so it does not wait for `min_snapshot_interval`. Large commands
        // could fill the disk in that time.
        let max_bytes = node.env.config.snapshot_after_bytes;
        let is_log_long = self.is_at_checkpoint(node)
            && max_bytes > 0
            && node.core.bytes_since_snapshot() >= max_bytes;

        if is_log_long && takes_checkpoints(node) {
            SnapshotNeed::Requested
        } else if self.checkpoints_due > 0 && takes_checkpoints(node) {
            SnapshotNeed::Due
        } else {
            SnapshotNeed::Usual
        }
    }

    /// Returns the size of the log up to which the next file waits for a transfer, or `None` if the
    /// transfer reads no file.
    pub(super) fn max_log_during_transfer(&self, node: &NodeContext) -> Option<u64> {
        if self.is_at_checkpoint(node) {
            return None;
        }

        let config = &node.env.config;
        match self.newest_checkpoint {
            Some(_) => Some(config.max_trailing_bytes),
            // Two cheap checkpoints would delete the copy while a follower is reading it.
            None => Some(config.max_trailing_bytes.max(config.max_log_bytes)),
        }
    }
}

/// Returns whether automatic snapshots are enabled, and the active version permits checkpoints.
/// Before that version, each early snapshot would write the whole database.
fn takes_checkpoints(NodeContext { core, env, .. }: &NodeContext) -> bool {
    env.config.takes_snapshots()
        && core.membership_at(core.applied().index).version().kontiki >= Version::CHECKPOINTS
}
