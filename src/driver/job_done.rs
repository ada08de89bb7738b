//! What the tasks and jobs of a node report to its event loop.

use super::apply::task::AppliedEntries;
use super::features::events::FeatureResult;
use super::snapshots::results::{Captures, Cost, SaveError, SnapshotKind, TakenSnapshot};
use crate::common::id::{LogId, RaftId};
use crate::core::Fetch;
use crate::error::StopReason;
use crate::storage::{Entry, SnapshotMeta, StorageError};

/// The result of work outside the event loop.
#[derive(Debug)]
pub(crate) enum JobDone {
    Applied(AppliedEntries),
    /// The entries to apply were compacted before they were read.
    Compacted(StorageError),
    /// A task or a job has ended without a result.
    Ended,
    Exported(Captures),
    Failed(StopReason),
    Feature(FeatureResult),
    Fetched(Fetch, Result<Vec<Entry>, StorageError>),
    /// A snapshot could not be opened. The state machine is unchanged.
    NotRestored(SnapshotMeta, StorageError),
    /// No checkpoint was written, because the database has not synced its last changes yet.
    NotSynced {
        synced: LogId,
        last_change: LogId,
    },
    Restored {
        log_id: LogId,
        kind: SnapshotKind,
        cost: Cost,
    },
    SnapshotSent {
        peer: RaftId,
        number: u64,
        arrived: bool,
    },
    SnapshotTaken(Result<TakenSnapshot, SaveError>),
    /// The state machine's task is free again. Another result reports how its work has ended.
    ApplierIdle,
    /// Whether the state can be saved. `None` if the test was cancelled.
    StateTested(Option<Result<(), String>>),
}
