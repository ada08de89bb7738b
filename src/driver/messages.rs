//! What the components of the driver, its handles and its tasks pass to each other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::lock::OwnedMutexGuard;

use super::apply::recent_responses::RecentResponses;
use super::comparison_record::{ComparisonRecord, Report};
use super::shared::budget::Permit;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, LogId, NodeId, RaftId};
use crate::common::oneshot;
use crate::common::position::EntryIndex;
use crate::core::{ApplyJob, Fetch};
use crate::error::{NoLeader, StopReason};
use crate::membership::{ChangeOptions, Intent, Member, Membership, MembershipError};
use crate::results::operations::{
    Applied, BootstrapError, JoinError, ProposeError, ReadError, SnapshotError, TransferError,
};
use crate::results::status::Progress;
use crate::runtime::ByteReader;
use crate::storage::{Entry, EntryKind, SnapshotMeta, StorageError};
use crate::transport::health::SurveyRequest;
use crate::transport::probe::{CleanupRequest, Probe, QueryMessage};
use crate::transport::{Message, RaftMessage, Rejection, Reply, RequestId};

pub(crate) type BootstrapResult = Result<ClusterId, BootstrapError>;
pub(crate) type ChangeResult = Result<Membership, MembershipError>;
pub(crate) type ExportResult = Result<Export, SnapshotError>;
pub(crate) type JoinResult = Result<(), JoinError>;
pub(crate) type ProgressResult = Result<Vec<Progress>, NoLeader>;
pub(crate) type ReadResult = Result<u64, ReadError>;
pub(crate) type SnapshotResult = Result<SnapshotMeta, SnapshotError>;
pub(crate) type TransferResult = Result<(), TransferError>;
/// The reason why a state machine does not accept an uploaded state.
pub(crate) type CheckResult = Result<(), String>;

/// A call of a handle, with the receiver of its result.
#[derive(Debug)]
pub(crate) enum Call {
    /// The result is the response to the query with the number of the request.
    AllowCleanup(CleanupRequest),
    /// Appends commands only if this server leads, and its log ends at the position `last`. The
    /// response is the new end of the log. Otherwise, the responder is dropped.
    #[cfg_attr(
        not(all(feature = "storage-file", feature = "typed")),
        expect(dead_code, reason = "only hosts use it")
    )]
    AppendAfter {
        last: u64,
        commands: Vec<Bytes>,
        responder: Responder<u64>,
    },
    Bootstrap {
        members: Vec<Member>,
        token: String,
        /// The position at which the log begins.
        first: LogId,
        responder: Responder<BootstrapResult>,
    },
    /// Boxed, because the queue of calls moves commands far more often.
    Change(Box<ChangeRequest>),
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only restorations use it"))]
    CheckUpload(Responder<CheckResult>),
    /// Requests the state for a backup, which reads it this number of times.
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only backups use it"))]
    Export(usize, Responder<ExportResult>),
    Join {
        addresses: Vec<String>,
        responder: Responder<JoinResult>,
    },
    /// Sends a probe to a member.
    #[cfg_attr(
        not(all(feature = "storage-file", feature = "typed")),
        expect(dead_code, reason = "only hosts use it")
    )]
    Probe(NodeId, Box<Probe>),
    Progress(Responder<ProgressResult>),
    Propose(Bytes, ProposeCaller),
    /// An atomic batch: commands that must be proposed together.
    ProposeMany(Vec<(Bytes, ProposeCaller)>),
    /// Sends a query to all other members.
    Query(QueryMessage),
    Read(Responder<ReadResult>),
    Shutdown,
    Snapshot(Responder<SnapshotResult>),
    /// Requests a survey as the response to the query with this number.
    Survey(u64, SurveyRequest),
    /// Requests a test of the store of the witness on the other server. The first call of a series
    /// returns the number that the later ones contain.
    TestPeer(Option<u64>, Responder<(u64, PeerTestState)>),
    Transfer {
        to: NodeId,
        responder: Responder<TransferResult>,
        /// A handle may make several attempts until this deadline.
        deadline: Instant,
    },
    /// Only wakes an idle node that sleeps.
    Wake,
}

/// What the other server of a pair has responded to requests for a test of the store.
#[derive(Debug)]
pub(crate) enum PeerTestState {
    Done(Result<(), String>),
    /// No result has arrived yet.
    Running,
}

/// How fast the disk of the log is. The times exclude an allowance for the size of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskState {
    pub(super) last_sync: Duration,
    /// The age of the oldest write or read that has not ended.
    pub(super) pending: Option<Duration>,
    pub(super) is_writing: bool,
}

impl DiskState {
    pub(super) fn time(self) -> Duration {
        self.last_sync.max(self.pending.unwrap_or_default())
    }
}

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

/// A membership change, with the receiver of its result.
#[derive(Debug)]
pub(crate) struct ChangeRequest {
    pub(crate) intent: Intent,
    pub(crate) options: ChangeOptions,
    pub(crate) responder: Responder<ChangeResult>,
    /// A handle may make several attempts until this deadline.
    pub(crate) deadline: Instant,
}

impl ChangeRequest {
    /// Returns a change that the leader itself has decided on, and that has no caller.
    pub(super) fn of_leader(intent: Intent, deadline: Instant) -> Self {
        Self { intent, options: ChangeOptions::default(), responder: Responder::None, deadline }
    }

    pub(super) fn reject(self, error: impl Into<MembershipError>) -> Next {
        Next::Complete(Completion::change(self.responder, Err(error.into())))
    }
}

impl Call {
    /// Fails the call because the node has stopped.
    pub(super) fn fail(self, reason: &StopReason) {
        let reason = reason.clone();
        match self {
            Self::Bootstrap { responder, .. } => responder.fail(reason),
            Self::Change(request) => request.responder.fail(reason),
            Self::CheckUpload(responder) => responder.fail(Chain(&reason).to_string()),
            Self::Export(_, responder) => responder.fail(reason),
            Self::Join { responder, .. } => responder.fail(reason),
            Self::Progress(responder) => responder.fail(NoLeader::default()),
            Self::Propose(_, caller) => caller.respond(Err(reason.into())),
            Self::ProposeMany(batch) => {
                for (_, caller) in batch {
                    caller.respond(Err(reason.clone().into()));
                }
            }
            // The caller learns of the stop from the status of the node.
            Self::Query(_) => {}
            // These calls have no responder. Their callers time out.
            Self::AllowCleanup(_) | Self::Probe(..) | Self::Survey(..) => {}
            Self::Read(responder) => responder.fail(reason),
            // The caller waits until the stores are released.
            Self::Shutdown | Self::Wake => {}
            Self::Snapshot(responder) => responder.fail(reason),
            // The caller notices that the responder is dropped.
            Self::AppendAfter { .. } | Self::TestPeer(..) => {}
            Self::Transfer { responder, .. } => responder.fail(reason),
        }
    }
}

/// Receives the result of a command, and keeps the command's share of the pending bytes until then.
#[derive(Debug)]
pub(crate) struct ProposeCaller {
    pub(crate) responder: Responder<Result<Applied, ProposeError>>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) permit: Permit,
    /// The kind of the entry: a command, or an internal entry.
    pub(crate) kind: EntryKind,
    /// The state machine may need long for this entry. The deadline then applies only until the
    /// entry is committed.
    pub(crate) may_take_long: bool,
    /// The command belongs to the same atomic batch as the one before it. Both must be in the same
    /// proposal. Otherwise, one could be applied without the other.
    pub(crate) continues_atomic_batch: bool,
    /// The leader has returned the index of the entry, which may differ from the position.
    pub(crate) has_entry_index: bool,
    /// An earlier attempt has an unknown outcome, which a refusal of this one would not resolve.
    pub(crate) follows_unknown: bool,
    pub(crate) presence: Presence,
}

/// How the node finds out whether the caller of a command still waits.
#[derive(Clone, Debug, Default)]
pub(crate) enum Presence {
    /// The call continues in the background, and sets this flag when its caller leaves.
    Detached(Arc<AtomicBool>),
    /// The companion of the state machine has made the call, for example for a migration.
    Internal,
    /// The caller drops or abandons the receiver of the response.
    #[default]
    Receiver,
}

impl ProposeCaller {
    pub(super) fn respond(self, result: Result<Applied, ProposeError>) {
        self.responder.respond_locally(result);
        drop(self.permit);
    }

    /// Returns whether the application has dropped the future of the call.
    pub(super) fn has_left(&self) -> bool {
        match (&self.presence, &self.responder) {
            (Presence::Detached(has_left), _) => has_left.load(Ordering::Relaxed),
            (Presence::Receiver, Responder::Local(sender)) => sender.is_abandoned(),
            _ => false,
        }
    }

    /// Returns whether nobody needs the result. A session must learn an unknown outcome even
    /// without its caller, because a number that is never applied would end it.
    pub(super) fn is_unwanted(&self) -> bool {
        self.has_left() && !self.follows_unknown
    }

    /// Returns whether kontiki or a companion has proposed the entry, and no client.
    pub(super) fn is_internal(&self) -> bool {
        !self.kind.is_command() || self.may_take_long || matches!(self.presence, Presence::Internal)
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Like [`is_expired`](Self::is_expired), for an entry that is committed.
    pub(super) fn is_expired_after_commit(&self, now: Instant) -> bool {
        !self.may_take_long && self.is_expired(now)
    }
}

/// Receives the result `T` of an operation.
#[derive(Debug)]
pub(crate) enum Responder<T> {
    /// A caller in this process.
    Local(oneshot::Sender<T>),
    /// This server made the request itself and needs no response.
    None,
    /// Another server. Boxed, because commands of local callers are moved often.
    Remote(Box<Requester>),
}

/// Another server that has sent a request.
#[derive(Debug)]
pub(crate) struct Requester {
    pub(super) id: RequestId,
    /// The address of a server that wants to join. It is not a member, so its address is not known
    /// otherwise.
    pub(super) joiner_address: Option<String>,
}

impl<T> Responder<T> {
    /// Creates a responder for a caller in this process, and the receiver of the result.
    pub(crate) fn local() -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self::Local(sender), receiver)
    }

    pub(super) fn remote(id: RequestId) -> Self {
        Self::Remote(Box::new(Requester { id, joiner_address: None }))
    }

    /// Creates a responder for a server that wants to join.
    pub(super) fn joiner(id: RequestId, address: String) -> Self {
        Self::Remote(Box::new(Requester { id, joiner_address: Some(address) }))
    }

    /// Returns the responder, and leaves none.
    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::None)
    }

    /// Responds to a caller in this process. Does nothing for another server: its request times out
    /// there, with an unknown outcome.
    pub(super) fn respond_locally(self, result: T) {
        if let Self::Local(sender) = self {
            sender.send(result);
        }
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self, Self::Local(_))
    }
}

impl<T, E> Responder<Result<T, E>> {
    /// Responds to a caller in this process with an error.
    pub(super) fn fail(self, error: impl Into<E>) {
        self.respond_locally(Err(error.into()));
    }
}

/// A result and its receiver. It is sent at once, or after a ReadIndex round.
#[derive(Debug)]
pub(super) enum Completion {
    /// Boxed, because the result contains a whole membership. Reads are far more frequent.
    Change(Responder<ChangeResult>, Box<ChangeResult>),
    Read(Responder<ReadResult>, ReadResult),
    Transfer(Responder<TransferResult>, TransferResult),
}

impl Completion {
    pub(super) fn change(responder: Responder<ChangeResult>, result: ChangeResult) -> Self {
        Self::Change(responder, Box::new(result))
    }

    /// Creates the result of a read. The index is filled in when a read round has confirmed it.
    pub(super) fn read(responder: Responder<ReadResult>) -> Self {
        Self::Read(responder, Ok(0))
    }

    /// Replaces the result by `error`.
    pub(super) fn fail<E>(self, error: E) -> Self
    where
        MembershipError: From<E>,
        ReadError: From<E>,
        TransferError: From<E>,
    {
        match self {
            Self::Change(responder, _) => Self::change(responder, Err(error.into())),
            Self::Read(responder, _) => Self::Read(responder, Err(error.into())),
            Self::Transfer(responder, _) => Self::Transfer(responder, Err(error.into())),
        }
    }
}

/// What a component wants from another one. `dispatch.rs` passes it on before the next event.
#[must_use]
pub(super) enum Next {
    /// Starts a membership change, on this server or through the leader.
    Change(ChangeRequest),
    /// Sends a result now.
    Complete(Completion),
    /// Sends a result once a read round has confirmed that this server leads, or fails at the
    /// deadline.
    Confirm(Completion, Instant),
    /// Transfers the leadership before a change after which this leader is no voter.
    Leave(ChangeRequest, Box<Membership>),
    Nothing,
    /// Proposes a change after which this leader is no voter, without a leadership transfer.
    Propose(ChangeRequest),
}

/// What keeps a leader from serving requests. A component returns it, and `leadership/step_down.rs`
/// decides whether the leader steps down.
#[derive(Clone, Copy, Debug)]
pub(super) enum Obstacle {
    /// A write or a read of the log has been pending for an election timeout.
    DiskStalled,
    /// Full followers cannot store the end of the leader's log. The leader can never commit in its
    /// term, so no server can serve reads. A successor replaces those entries.
    FollowersFull,
    /// A read of the log hangs.
    LogUnreadable,
    /// A ReadIndex round does not end. Reads would fail for as long as the responses to appends
    /// keep the leader in office.
    ReadsUnconfirmed,
}

/// The requested operation, with the receiver of the response.
#[derive(Debug)]
pub(super) enum RequestKind {
    /// A request whose response only needs to reach its caller.
    Call(ResponseHandler),
    /// Requests the cluster of the server at `address`.
    Discover {
        round: u64,
        address: String,
    },
    /// Requests the commit index that a restarted server must apply before it is ready.
    FirstCommit,
    Join,
    Propose {
        bundle: Bundle,
        permit: Permit,
    },
    /// The number of the round to confirm.
    ReadIndex(u64),
}

/// Converts a response to the result of an operation, and passes the result to its caller.
pub(super) struct ResponseHandler(
    pub(super) Box<dyn FnOnce(Result<Reply, Rejection>) + Send + Sync>,
);

impl std::fmt::Debug for ResponseHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResponseHandler")
    }
}

/// Commands that are proposed or forwarded together.
#[derive(Debug)]
pub(super) struct Bundle {
    pub(super) commands: Vec<Bytes>,
    pub(super) callers: Vec<ProposeCaller>,
}

impl Bundle {
    /// Returns whether at least half of the callers have left.
    pub(super) fn is_abandoned(&self) -> bool {
        2 * self.callers.iter().filter(|caller| caller.is_unwanted()).count() >= self.callers.len()
    }

    /// Returns the kind of the entries. All of them have the same.
    pub(super) fn kind(&self) -> EntryKind {
        self.callers.first().map_or(EntryKind::Application, |caller| caller.kind)
    }

    /// Returns the latest deadline of the callers. Commands that were retried have less time than
    /// new ones.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.callers.iter().filter_map(|caller| caller.deadline).max()
    }

    /// Fails the calls whose deadline has passed. Their commands may still be applied.
    pub(super) fn expire(&mut self, now: Instant) {
        for caller in self.callers.iter_mut().filter(|caller| caller.is_expired(now)) {
            caller.responder.take().respond_locally(Err(ProposeError::Unknown));
        }
    }

    /// Returns how long the oldest command has waited. `timeout` is the time that callers wait for
    /// a response.
    pub(super) fn waited(&self, now: Instant, timeout: Duration) -> Duration {
        let deadline = self.callers.first().and_then(|oldest| oldest.deadline);
        let left = deadline.map_or(timeout, |deadline| deadline.saturating_duration_since(now));
        timeout.saturating_sub(left)
    }

    pub(super) fn fail(self, error: &ProposeError) {
        for caller in self.callers {
            caller.respond(Err(error.clone()));
        }
    }
}

/// The reason for a transfer, which determines the next step.
#[derive(Debug)]
pub(super) enum Trigger {
    /// This leader is to be removed from the cluster, or to become a learner. The change continues
    /// when another server leads, or on this server if no other can lead.
    Change(ChangeRequest),
    /// The transfer itself was requested.
    Request(Responder<TransferResult>),
    /// The node is to be shut down.
    Shutdown,
}

/// An event that the transport reports to the event loop.
#[derive(Debug)]
pub(super) enum Inbound {
    /// There is evidence that the process of this peer has ended.
    Gone(NodeId),
    Message(Message),
    /// This server has learned that the cluster has removed it.
    Removed,
    /// A snapshot has been stored. The core decides whether to install it.
    Snapshot {
        from: NodeId,
        message: RaftMessage,
        permit: ReceivePermit,
    },
    Unreachable(NodeId),
}

/// Held until a received snapshot is restored or dropped. Otherwise, a second snapshot at the same
/// position would overwrite the one that is about to be restored.
pub(super) type ReceivePermit = OwnedMutexGuard<()>;

/// Work for the state machine's task, which executes one piece at a time.
#[derive(Debug)]
pub(super) enum ApplyTask {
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
pub(super) enum UnknownSize {
    /// It keeps the bytes of a state in memory, or counts those of one more capture of a database.
    Count,
    WriteFile,
}

/// What the state machine's task reports while a backup is uploaded.
#[derive(Debug)]
pub(super) enum UploadEvent {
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
pub(super) enum ComparisonEvent {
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

/// The result of work outside the event loop.
#[derive(Debug)]
pub(super) enum JobDone {
    Applied(AppliedEntries),
    /// The entries to apply were compacted before they were read.
    Compacted(StorageError),
    Comparison(ComparisonEvent),
    /// A task or a job has ended without a result.
    Ended,
    Exported(Captures),
    Failed(StopReason),
    Fetched(Fetch, Result<Vec<Entry>, StorageError>),
    /// A snapshot could not be opened. The state machine is unchanged.
    NotRestored(SnapshotMeta, StorageError),
    /// No checkpoint was written, because the database has not synced its last changes yet.
    NotSynced {
        synced: LogId,
        last_change: LogId,
    },
    OldDataDeleted(Result<Deletion, StorageError>),
    /// All snapshots before this one were removed, unless there was an error.
    Pruned(LogId, Result<(), PruneError>),
    Restored {
        log_id: LogId,
        kind: SnapshotKind,
        cost: Cost,
    },
    /// A pass of scrubbing has ended, and has found these corrupt snapshots.
    Scrubbed(Vec<(LogId, StorageError)>),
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
    Upload(UploadEvent),
}

/// The reason why older snapshots stay.
#[derive(Debug)]
pub(super) enum PruneError {
    /// The newest snapshot is corrupt.
    Corrupt(StorageError),
    Failed,
}

/// The result of an attempt to delete the data that a server had before it joined again.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deletion {
    Done,
    /// The data may still be needed.
    Postponed,
}

/// Entries that the state machine has applied, and their effects.
#[derive(Debug)]
pub(super) struct AppliedEntries {
    pub(super) last: LogId,
    /// The number of commands and other entries.
    pub(super) count: u64,
    pub(super) cost: Cost,
    pub(super) commands: CommandWork,
    /// Whether the state has changed since the last comparison.
    pub(super) has_uncompared_changes: bool,
    pub(super) responses: Option<RecentResponses>,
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

/// The commands that have reached the state machine in one job, and the time of those calls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CommandWork {
    pub(super) count: usize,
    pub(super) time: Duration,
}

/// The size of commands or of a state, and the time in which this server has processed them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    pub(super) bytes: u64,
    pub(super) time: Duration,
}

impl Cost {
    pub(super) fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.time += other.time;
    }

    pub(super) fn subtract(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.time = self.time.saturating_sub(other.time);
    }
}

/// A snapshot that this server has taken.
#[derive(Debug)]
pub(super) struct TakenSnapshot {
    pub(super) meta: SnapshotMeta,
    /// The position of the oldest snapshot that the store still has.
    pub(super) oldest: LogId,
    pub(super) kind: SnapshotKind,
    /// The size of the state without the sessions, and the time to capture, write and check it.
    pub(super) cost: Cost,
    /// The part of that time in which commands waited for the capture of a state in memory.
    pub(super) pause: Duration,
}

/// What a file of the snapshot store contains.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SnapshotKind {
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
    pub(super) fn files_to_keep(self, configured: usize) -> usize {
        if self == Self::State { configured } else { 2 }
    }
}

/// The reason why a snapshot was not written. The log still has all entries, so nothing is lost.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum SaveError {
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
