//! The calls for features, and the results of their jobs.

use crate::driver::comparison_record::{ComparisonRecord, Report};
use crate::storage::StorageError;

/// What the other server of a pair has responded to requests for a test of the store.
#[derive(Debug)]
pub(crate) enum PeerTestState {
    Done(Result<(), String>),
    /// No result has arrived yet.
    Running,
}

/// What the state machine's task reports while a backup is uploaded.
#[derive(Debug)]
pub(crate) enum UploadEvent {
    /// The state machine does not know the membership change at this position yet, because it
    /// checks the backup.
    ChangeDeferred(u64),
    /// The state machine knows all applied membership changes again.
    ChangesReported,
    CheckEnded,
    /// A database has changed during this upload. The task has captured the state before it.
    OldStateKept(u64),
}

/// What the state machine's task reports about comparisons of the states.
#[derive(Debug)]
pub(crate) enum ComparisonEvent {
    /// It has begun to compute the fingerprint for the comparison at this position.
    Began(u64),
    /// It has computed the report of this server.
    Computed(Report),
    /// It has applied entries or loaded a snapshot, and the record has changed.
    Recorded(Box<ComparisonRecord>),
    /// It was busy, so the report of this server has no fingerprint.
    Skipped(Report),
    /// The attempt to write the outvoted state to a file has ended.
    StateKept,
}

/// The reason why older snapshots stay.
#[derive(Debug)]
pub(crate) enum PruneError {
    /// The newest snapshot is corrupt.
    Corrupt(StorageError),
    Failed,
}

/// The result of an attempt to delete the data that a server had before it joined again.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Deletion {
    Done,
    /// The data may still be needed.
    Postponed,
}
