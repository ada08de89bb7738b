//! The results of saving or exporting the state.

use std::time::Duration;

use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::results::operations::SnapshotError;
use crate::runtime::ByteReader;
use crate::storage::{SnapshotMeta, StorageError};

/// The state for a backup.
#[derive(Debug)]
#[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only backups use it"))]
pub(crate) enum Export {
    Live(Captures),
    Stored(SnapshotMeta),
}

/// Captured states of a database, which are read like snapshots.
pub(crate) struct Captures {
    pub(crate) meta: SnapshotMeta,
    pub(crate) readers: Vec<ByteReader>,
}

impl std::fmt::Debug for Captures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Captures").field(&self.meta).finish()
    }
}

/// The size of commands or of a state, and the time in which this server has processed them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) bytes: u64,
    pub(crate) time: Duration,
}

impl Cost {
    pub(crate) fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.time += other.time;
    }

    pub(crate) fn subtract(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.time = self.time.saturating_sub(other.time);
    }
}

/// A snapshot that this server has taken.
#[derive(Debug)]
pub(crate) struct TakenSnapshot {
    pub(crate) meta: SnapshotMeta,
    /// The position of the oldest snapshot that the store still has.
    pub(crate) oldest: LogId,
    pub(crate) kind: SnapshotKind,
    /// The size of the state without the sessions, and the time to capture, write and check it.
    pub(crate) cost: Cost,
    /// The part of that time in which commands waited for the capture of a state in memory.
    pub(crate) pause: Duration,
}

/// What a file of the snapshot store contains.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SnapshotKind {
    /// A copy of a database. The second checkpoint after it deletes it.
    Copy,
    /// No state, which is only in the database.
    Checkpoint,
    /// The state of a state machine that does not sync.
    State,
}

impl SnapshotKind {
    /// Returns the number of files to keep if the newest one has this kind. Without a second
    /// checkpoint, one flipped bit would make the database useless, because its sessions would be
    /// unknown.
    pub(crate) fn files_to_keep(self, configured: usize) -> usize {
        if self == Self::State { configured } else { 2 }
    }
}

/// The reason why a snapshot was not written. The log still has all entries, so nothing is lost.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum SaveError {
    /// The state cannot be written, or not be read back.
    #[error("{0}")]
    State(String),
    /// The store failed.
    #[error("{}", Chain(.0))]
    Store(#[from] StorageError),
}

impl From<SaveError> for SnapshotError {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::State(reason) => Self::State { reason },
            SaveError::Store(error) => error.into(),
        }
    }
}
