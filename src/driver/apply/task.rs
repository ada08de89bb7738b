//! The work of the state machine's task, and the result of applying entries.

use std::time::Duration;

use super::recent_responses::RecentResponses;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::core::ApplyJob;
use crate::driver::responder::{CheckResult, Responder};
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
    /// Checks whether the state machine accepts the uploaded state.
    CheckUpload(Responder<CheckResult>),
    /// Captures the state this number of times, for a transfer or a backup.
    Export(SnapshotMeta, usize, UnknownSize),
    /// Writes the state that the comparison at this position has outvoted to a file.
    KeepState(u64),
    /// Informs the state machine of the membership changes that have waited for a check.
    ReportChanges,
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
    /// Whether the state has changed since the last comparison.
    pub(crate) has_uncompared_changes: bool,
    pub(crate) responses: Option<RecentResponses>,
    /// The upload whose parts the state machine has received, if it is not in force yet, and its
    /// first entry.
    pub(crate) upload: Option<(u64, EntryIndex)>,
    /// An upload was put into force, or should have been, but was interrupted before.
    pub(crate) has_upload_ended: bool,
    /// The interval at which the leader advances the time of the sessions, if there are any.
    pub(crate) time_step: Option<Duration>,
    /// The time until the deadline of the state, if it has one.
    pub(crate) time_to_deadline: Option<Duration>,
}

/// The commands that have reached the state machine in one job, and the time of those calls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommandWork {
    pub(crate) count: usize,
    pub(crate) time: Duration,
}
