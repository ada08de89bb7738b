//! The calls and tasks of features, and their results.

use std::time::Duration;

use crate::common::error_chain::Chain;
use crate::common::id::LogId;
use crate::common::position::EntryIndex;
use crate::driver::comparison_record::{ComparisonRecord, Report};
use crate::driver::responder::{BootstrapResult, CheckResult, JoinResult, Responder};
use crate::error::StopReason;
use crate::membership::Member;
use crate::storage::StorageError;
use crate::transport::health::SurveyRequest;
use crate::transport::probe::CleanupRequest;

/// A call of a handle that a feature executes.
#[derive(Debug)]
pub(crate) enum FeatureCall {
    /// The result is the response to the query with the number of the request.
    AllowCleanup(CleanupRequest),
    Bootstrap {
        members: Vec<Member>,
        token: String,
        /// The position at which the log begins.
        first: LogId,
        responder: Responder<BootstrapResult>,
    },
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only restorations use it"))]
    CheckUpload(Responder<CheckResult>),
    Join {
        addresses: Vec<String>,
        responder: Responder<JoinResult>,
    },
    /// Requests a survey as the response to the query with this number.
    Survey(u64, SurveyRequest),
    /// Requests a test of the store of the witness on the other server. The first call of a series
    /// returns the number that the later ones contain.
    TestPeer(Option<u64>, Responder<(u64, PeerTestState)>),
}

impl FeatureCall {
    /// Fails the call because the node has stopped.
    pub(crate) fn fail(self, reason: StopReason) {
        match self {
            Self::Bootstrap { responder, .. } => responder.fail(reason),
            Self::CheckUpload(responder) => responder.fail(Chain(&reason).to_string()),
            Self::Join { responder, .. } => responder.fail(reason),
            // These calls have no responder. Their callers time out.
            Self::AllowCleanup(_) | Self::Survey(..) => {}
            // The caller notices that the responder is dropped.
            Self::TestPeer(..) => {}
        }
    }
}

/// Work of a feature for the state machine's task.
#[derive(Debug)]
pub(crate) enum FeatureTask {
    /// Checks whether the state machine accepts the uploaded state.
    CheckUpload(Responder<CheckResult>),
    /// Writes the state that the comparison at this position has outvoted to a file.
    KeepState(u64),
    /// Informs the state machine of the membership changes that have waited for a check.
    ReportChanges,
}

/// What applied entries mean for the features.
#[derive(Debug)]
pub(crate) struct AppliedFacts {
    /// Whether the state has changed since the last comparison.
    pub(super) has_uncompared_changes: bool,
    /// The upload whose parts the state machine has received, if it is not in force yet, and its
    /// first entry.
    pub(super) upload: Option<(u64, EntryIndex)>,
    /// An upload was put into force, or should have been, but was interrupted before.
    pub(super) has_upload_ended: bool,
    /// The interval at which the leader advances the time of the sessions, if there are any.
    pub(super) time_step: Option<Duration>,
    /// The time until the deadline of the state, if it has one.
    pub(super) time_to_deadline: Option<Duration>,
}

/// The result of a feature's work outside the event loop.
#[derive(Debug)]
pub(crate) enum FeatureResult {
    Comparison(ComparisonEvent),
    OldDataDeleted(Result<Deletion, StorageError>),
    /// All snapshots before this one were removed, unless there was an error.
    Pruned(LogId, Result<(), PruneError>),
    /// A pass of scrubbing has ended, and has found these corrupt snapshots.
    Scrubbed(Vec<(LogId, StorageError)>),
    Upload(UploadEvent),
}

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
