//! Selects where the durable state of this server is: in snapshot files, or in a database.

use super::database::Database;
use super::need::SnapshotNeed;
use super::results::{Cost, SnapshotKind, TakenSnapshot};
use crate::common::id::LogId;
use crate::driver::context::NodeContext;

/// Where restarts, transfers and backups find the state.
///
/// It follows the kind of the newest snapshot file, so it can change while the node runs. A state
/// machine with a database writes ordinary snapshots until the active version permits checkpoints.
pub(crate) enum Source {
    Database(Database),
    /// Each file contains the state. This is its size, and the time to write or to restore it.
    Files(Cost),
}

impl Source {
    /// Returns the source for a node that has started from a file of this kind.
    pub(super) fn at_start(at: LogId, kind: SnapshotKind, cost: Cost) -> Self {
        match kind {
            SnapshotKind::Checkpoint => Self::Database(Database::at_checkpoint(at)),
            SnapshotKind::Copy => Self::Database(Database::at_copy(cost.bytes)),
            SnapshotKind::State => Self::Files(cost),
        }
    }

    /// Reports a new file to the core, which compacts the log.
    pub(super) fn compact_log(node: &mut NodeContext, taken: TakenSnapshot) {
        let TakenSnapshot { meta, oldest, kind, .. } = taken;
        if kind != SnapshotKind::State {
            // The log stays much longer than with snapshot files, because a follower that needs a
            // removed entry must receive the whole database.
            node.core.handle_checkpoint_taken(meta, oldest.index, node.env.config.max_log_bytes);
            return;
        }

        // If the newer files are corrupt, the node starts from the oldest one, and then needs all
        // entries after it.
        let since_oldest = node.core.commands_between(oldest.index, meta.log_id.index);
        let keep = node.env.config.trailing_entries.max(since_oldest);
        node.core.handle_snapshot_taken(meta, keep);
    }

    /// Records the newest file, which this server has written or has restored.
    pub(super) fn file_stored(&mut self, at: LogId, kind: SnapshotKind, cost: Cost) {
        let database = match self {
            Self::Database(database) => *database,
            Self::Files(_) => Database::default(),
        };
        *self = match kind {
            SnapshotKind::Checkpoint => Self::Database(database.with_checkpoint(at)),
            SnapshotKind::Copy => Self::Database(Database::at_copy(cost.bytes)),
            SnapshotKind::State => Self::Files(cost),
        };
    }

    /// Returns whether the newest snapshot file contains the state. A follower or a backup that
    /// received a checkpoint instead would have no data.
    pub(crate) fn has_state_in_file(&self, node: &NodeContext) -> bool {
        match self {
            Self::Database(database) => !database.is_at_checkpoint(node),
            Self::Files(_) => true,
        }
    }

    /// Returns whether a snapshot should be taken earlier than the schedule says.
    pub(super) fn need(&self, node: &NodeContext) -> SnapshotNeed {
        match self {
            Self::Database(database) => database.need(node),
            Self::Files(_) => SnapshotNeed::Usual,
        }
    }

    /// Returns the size of the log up to which the next snapshot waits for a transfer, or `None` if
    /// a snapshot does not disturb the transfer.
    pub(super) fn max_log_during_transfer(&self, node: &NodeContext) -> Option<u64> {
        match self {
            Self::Database(database) => database.max_log_during_transfer(node),
            Self::Files(_) => Some(node.env.config.max_trailing_bytes),
        }
    }

    /// Returns the expected cost of the next snapshot. A checkpoint costs almost nothing.
    pub(crate) fn snapshot_cost(&self) -> Cost {
        match self {
            Self::Database(_) => Cost::default(),
            Self::Files(cost) => *cost,
        }
    }

    /// Returns the size of the copy of a database, while checkpoints are about to replace it.
    pub(super) fn copy_bytes(&self, node: &NodeContext) -> Option<u64> {
        match self {
            Self::Database(database) => database.copy_bytes(node),
            Self::Files(_) => None,
        }
    }

    /// Returns whether a restart or a lagging follower may need entries before the newest snapshot.
    pub(super) fn needs_older_entries(&self, node: &NodeContext) -> bool {
        match self {
            Self::Database(_) => true,
            Self::Files(_) => node.env.config.snapshots_to_keep != 1,
        }
    }
}
