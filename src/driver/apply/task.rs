//! The work of the state machine's task, and the result of applying entries.

use std::time::Duration;

use super::recent_responses::RecentResponses;
use crate::common::id::LogId;
use crate::core::ApplyJob;
use crate::driver::features::events::{AppliedFacts, FeatureTask};
use crate::driver::snapshots::results::Cost;
use crate::storage::SnapshotMeta;

/// Work for the state machine's task, which executes one piece at a time.
#[derive(Debug)]
pub(crate) enum ApplyTask {
    Apply {
        job: ApplyJob,
        /// If set, the task returns the responses, for callers that register later.
        keep_responses: bool,
    },
    Capture(SnapshotMeta),
    /// Captures the state this number of times, for a transfer or a backup.
    Export(SnapshotMeta, usize, UnknownSize),
    Feature(FeatureTask),
    Restore(SnapshotMeta),
    Stop,
}

/// What an export does with a state that does not know its size, which a stream must announce.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum UnknownSize {
    /// It keeps the bytes of a state in memory, or counts those of one more capture of a database.
    Count,
    WriteFile,
}

/// Entries that the state machine has applied, and their effects.
#[derive(Debug)]
pub(crate) struct AppliedEntries {
    pub(crate) last: LogId,
    /// The number of commands and other entries.
    pub(crate) count: u64,
    pub(crate) cost: Cost,
    pub(crate) commands: CommandWork,
    pub(crate) responses: Option<RecentResponses>,
    pub(crate) for_features: AppliedFacts,
}

/// The commands that have reached the state machine in one job, and the time of those calls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommandWork {
    pub(crate) count: usize,
    pub(crate) time: Duration,
}
