//! The calls for features, and the results of their jobs.

use crate::common::error_chain::Chain;
use crate::common::id::LogId;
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
