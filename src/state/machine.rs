//! The interface to the replicated state of the application.

use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncWrite;

use crate::common::id::{LogId, NodeId};
use crate::membership::Membership;
use crate::runtime::{ByteReader, Runtime};
use crate::state::applying;
use crate::state::companion::Companion;
use crate::state::time::LogTime;
use crate::storage::SnapshotMeta;

/// An error of the application.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The result of a method of a state machine. Many applications have a `Result` of their own.
pub type BoxResult<T> = Result<T, BoxError>;

/// The replicated state of the application. Only committed commands change it.
///
/// # Implementing
///
/// `apply` must be deterministic: on every server, the same commands in the same order must produce
/// the same state and the same responses. It must not depend on random numbers, on the iteration
/// order of a hash map, or on another clock than [`LogTime::now`]. The same applies to
/// `next_deadline`, `expire` and `membership_changed`.
///
/// `apply` runs on every server, and runs again when a server replays its log after a restart. It
/// must therefore have no side effects, such as sending mail.
///
/// An error or a panic of these methods, of `applied` or of `restore` stops the node, because its
/// state could differ from that of the other servers. If the application rejects a command, return
/// that as a *response*.
///
/// If a snapshot fails, the node continues, and tries again later. Until then its log grows; see
/// [`Config::max_log_bytes`](crate::Config::max_log_bytes).
///
/// Inside `apply`, calls of this node that would wait for the state machine return an error.
///
/// A state machine may keep its state on disk. It must then store its state and the position that
/// [`applied`](Self::applied) returns in one transaction. The changes need not be durable when
/// `apply` returns: after a restart, the node applies all later commands again. If `expire` or
/// `membership_changed` changes the state, it stores its position like a command. With
/// [`sync`](Self::sync), the node writes no copies of such a state.
///
/// A state machine that wraps another one must forward all methods, also those with a default.
/// Implement [`Wrapper`](crate::wrapper::Wrapper) instead, which does that for you.
#[async_trait]
#[doc(alias("BatchingFSM", "IConcurrentStateMachine", "RaftStateMachine", "RaftStorage"))]
pub trait StateMachine: Send + 'static {
    /// Receives the runtime of the node before any async method is called. The default
    /// implementation ignores it.
    ///
    /// Run work that takes longer than a few milliseconds on another thread. It would block other
    /// tasks of the executor, such as those that send heartbeats.
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        drop(runtime);
    }

    /// Returns the position of the last command in the stored state. The node continues from there.
    ///
    /// The default, [`LogId::default`], is for state in memory. The node restores it from the last
    /// snapshot and the log.
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(LogId::default())
    }

    /// Makes the stored state durable. Returns the position up to which it surely survives a power
    /// failure. The default, [`LogId::default`], lets the node write snapshots.
    ///
    /// With another result, the node writes a *checkpoint* of a few kilobytes instead of a
    /// snapshot, and the database is the only copy of the state on this server. The position may be
    /// before that of [`applied`](Self::applied), if the database syncs in the background. The node
    /// then calls this method again later. An error stops the node.
    ///
    /// The [guide](crate::guide::own_database) lists what the database must guarantee.
    #[doc(alias("checkpoint", "fsync"))]
    async fn sync(&mut self) -> Result<LogId, BoxError> {
        Ok(LogId::default())
    }

    /// Stores `owner` with the state, unless it has one. Returns the stored owner: a node does not
    /// continue with the state of another server. [`restore`](Self::restore) removes the owner.
    ///
    /// The default implementation stores nothing, and returns `owner`.
    async fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        Ok(owner)
    }

    /// Returns whether the store contains data of the application, apart from its position and its
    /// owner. The node calls this method at its start, if [`applied`](Self::applied) returns no
    /// position. Such data is from before kontiki, and no other server has it.
    ///
    /// With `true`, the server can only form a cluster alone, whose first state is this data. It
    /// refuses to form one with others, to join one, and to load another state; see
    /// [the guide](crate::guide::own_database#existing-data). With `false`, the state of the
    /// cluster replaces the content of the store. The remains of an interrupted
    /// [`restore`](Self::restore) must not count, and a state in memory returns `false`.
    ///
    /// There is no default, because a forgotten method would let the cluster erase the only copy:
    ///
    /// ```compile_fail,E0046
    /// # use kontiki::{BoxResult, Bytes, Command, Snapshot, StateMachine};
    /// # use kontiki::{runtime::ByteReader, storage::SnapshotMeta};
    /// struct Store;
    ///
    /// #[async_trait::async_trait]
    /// impl StateMachine for Store {
    ///     async fn apply(&mut self, _: Vec<Command>) -> BoxResult<Vec<Bytes>> { Ok(Vec::new()) }
    ///     async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> { Err("none".into()) }
    ///     async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> BoxResult<()> { Ok(()) }
    /// }
    /// ```
    #[doc(alias("has_imported_state", "is_empty"))]
    async fn has_existing_data(&mut self) -> Result<bool, BoxError>;

    /// Returns whether equal states write the same bytes to their snapshots, on every server. The
    /// default is `false`.
    ///
    /// With `true`, the servers [compare their states](crate::guide::divergence) by hashing a
    /// snapshot, unless there is a [`fingerprinter`](Self::fingerprinter). The node calls this
    /// method once, after [`attach`](Self::attach).
    fn has_comparable_snapshots(&self) -> bool {
        false
    }

    /// Returns what lets the servers [compare their states](crate::guide::divergence) without
    /// snapshots. Typed states and `kontiki-sqlite` have one. The default is `None`.
    ///
    /// The node calls this method once, after [`attach`](Self::attach).
    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        None
    }

    /// Returns a decoder, with which the node finds commands and states that cannot be read back
    /// before they do damage. The default is `None`, which accepts everything.
    ///
    /// The node calls this method once, after [`attach`](Self::attach).
    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        None
    }

    /// Returns the part of this state machine that prepares commands and talks to the other
    /// servers. The default is `None`, which suits almost all state machines.
    ///
    /// The node calls this method once, before [`attach`](Self::attach).
    fn companion(&self) -> Option<Arc<dyn Companion>> {
        None
    }

    /// Returns whether `apply` may keep [`Command::data`] after it has returned, for example in a
    /// map. The default is `true`.
    ///
    /// Short commands share a buffer. The node copies each of them, so that a kept one does not
    /// keep the others in memory. Return `false` to save this work. The node calls this method
    /// once, after [`attach`](Self::attach).
    fn keeps_commands(&self) -> bool {
        true
    }

    /// Applies committed commands in order. Returns one response for each, in the same order.
    ///
    /// A database can store the whole batch in one transaction. The batch never contains Raft's own
    /// entries, such as the empty entry of a new leader.
    ///
    /// Call [`Command::started`] before each command, so that a failure names it.
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError>;

    /// Applies committed commands in order, like [`apply`](Self::apply), but returns no responses.
    ///
    /// The node calls this method instead of `apply` for commands whose responses have no receiver
    /// on this server. Override it only to save the work of creating the responses. The state must
    /// be the same as after `apply`, which the default implementation calls.
    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        self.apply(commands).await.map(drop)
    }

    /// Applies committed commands like [`apply`](Self::apply), but each [`Command::data`] is an
    /// envelope that a [`companion`](Self::companion) has made.
    ///
    /// The default implementation returns an error. Without a companion, there is no such call.
    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        drop(commands);
        Err("a state machine with a companion must implement `apply_envelopes`".into())
    }

    /// Returns the time at which the node should call [`expire`](Self::expire). The default is
    /// `None`. The [clock](LogTime) runs only while there is a deadline.
    ///
    /// The node calls this method after each group of commands, so it must be fast.
    fn next_deadline(&self) -> Option<LogTime> {
        None
    }

    /// Removes what has expired. All servers call it at the same position `at`, soon after
    /// [`next_deadline`](Self::next_deadline) has passed.
    ///
    /// If the deadline is not later than `now` afterwards, another call follows, a
    /// [tick](crate::Config::tick) later at the earliest.
    async fn expire(&mut self, at: LogId, now: LogTime) -> Result<(), BoxError> {
        let _ = (at, now);
        Ok(())
    }

    /// Receives the membership that is in force from the position `at` on. It cannot reject it.
    ///
    /// The first call is for the change that activates version 3 of kontiki's data, which follows
    /// soon after a cluster is formed or upgraded. There is no call for changes that are part of a
    /// snapshot, and none after a backup has replaced the state. [`LogTime::now`] is not available.
    ///
    /// During a [`check`](Self::check), the call waits until the check has ended. So do
    /// linearizable reads on this server, for at most three times
    /// [`Config::request_timeout`](crate::Config::request_timeout).
    async fn membership_changed(
        &mut self,
        at: LogId,
        membership: &Membership,
    ) -> Result<(), BoxError> {
        let _ = (at, membership);
        Ok(())
    }

    /// Captures the current state. This must be fast, because no command is applied in the
    /// meantime. The node writes the captured state later, in the background.
    ///
    /// `apply`, `snapshot` and `restore` never overlap. But the captured state may be written
    /// during `apply` or `restore`, so neither may change the data that it reads.
    ///
    /// The node logs a warning after the first call that takes 100 ms or more.
    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError>;

    /// Returns an error if [`restore`](Self::restore) would not accept this state, and keeps the
    /// current one.
    ///
    /// Every server calls it before a backup replaces the state of a running cluster. The default
    /// implementation accepts every state. All servers stop if they then cannot restore it.
    async fn check(&mut self, snapshot: ByteReader) -> Result<(), BoxError> {
        drop(snapshot);
        Ok(())
    }

    /// Replaces the state with the one that the last call of [`check`](Self::check) has accepted,
    /// and returns `true`. Otherwise like [`restore`](Self::restore).
    ///
    /// Implement it if the state machine can keep that state until then. Reads then do not wait
    /// while a large state is loaded again. The default implementation returns `false`, and the
    /// node calls [`restore`](Self::restore).
    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> Result<bool, BoxError> {
        let _ = meta;
        Ok(false)
    }

    /// Replaces the state with the content of a snapshot. Afterwards, [`applied`](Self::applied)
    /// must return the position of the snapshot. After an error, the state must not be used.
    ///
    /// Read the snapshot to its end. `meta.size_bytes` also counts data of the library, and is 0
    /// for a backup.
    async fn restore(&mut self, meta: &SnapshotMeta, snapshot: ByteReader) -> Result<(), BoxError>;
}

/// Decodes commands and snapshots, and drops the result. Other threads call it concurrently with
/// the state machine.
#[async_trait]
pub trait Decoder: Debug + Send + Sync {
    /// Returns an error if [`apply`](StateMachine::apply) could not decode this command. It is then
    /// not proposed.
    fn check_command(&self, command: &[u8]) -> Result<(), BoxError>;

    /// Returns an error if [`restore`](StateMachine::restore) could not decode this snapshot. It is
    /// then not stored, and the log keeps all commands.
    ///
    /// The node calls this method before the snapshot is committed, unless
    /// [`Config::check_snapshots`](crate::Config::check_snapshots) is off.
    async fn check_snapshot(&self, snapshot: ByteReader) -> Result<(), BoxError>;
}

/// Provides the bytes by which the servers compare the states of a state machine.
#[async_trait]
pub trait Fingerprinter: Debug + Send + Sync {
    /// Captures the state at the position `at`. The result must write the same bytes for equal
    /// states on every server with this application version, such as a hash of the content.
    ///
    /// As for [`StateMachine::snapshot`], no command is applied during this call, and the node
    /// writes the result later. After an error, this server misses one comparison.
    async fn capture(&self, at: LogId) -> Result<Box<dyn Snapshot>, BoxError>;
}

/// A captured state of a state machine.
#[async_trait]
#[doc(alias("FSMSnapshot", "RaftSnapshotBuilder"))]
pub trait Snapshot: Send {
    /// Returns the number of bytes that [`write_to`](Self::write_to) will write. It may read the
    /// state once for that.
    ///
    /// Only a state machine with [`sync`](StateMachine::sync) needs it. Other servers and backups
    /// then read the state directly from its database. Two captures without a command in between
    /// must write the same bytes. With the default, `None`, the node writes a file first.
    ///
    /// If that file does not fit on the disk, the node counts the bytes of a second capture
    /// instead. A state in memory needs no equal captures, because the node keeps its bytes then.
    async fn size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(None)
    }

    /// Writes the state to `sink`. This may take long, but must not block a thread of the runtime:
    /// a database is read for two lagging followers at a time, and a leader without a free thread
    /// loses its role. Use [`blocking`](crate::blocking) for synchronous I/O.
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError>;
}

/// An error of a state machine that concerns only this server, but not its disk.
///
/// The node stops with this reason. It adds neither the advice to drop the command, which the other
/// servers have applied, nor that to repair the disk. So the reason must say what to do.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct LocalFailure {
    reason: String,
}

impl LocalFailure {
    /// Creates the error.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

/// A committed command.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "tests of state machines build it by literal")]
pub struct Command {
    /// The position in the log. It is unique, and higher than that of all earlier commands.
    pub log_id: LogId,
    /// The bytes that were proposed.
    ///
    /// Commands of 4 KiB and more may share the memory of a message or log record with other
    /// commands. Copy the parts that the state keeps. Otherwise, a small value can keep a large
    /// allocation in memory.
    pub data: Bytes,
}

impl Command {
    /// Records that the state machine begins to apply this command. If the state machine fails or
    /// hangs, the node reports the last command for which this was called.
    ///
    /// An operator needs the position to drop a command that stops every server. Without this
    /// call, the node reports the range of commands that it has passed to
    /// [`apply`](StateMachine::apply).
    pub fn started(&self) {
        applying::started(self.log_id);
    }
}
