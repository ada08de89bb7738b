//! A handle for typed commands and reads.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::machine::split_response;
use super::reader::check_command;
use super::{Input, Shared, State, buffer, compatible};
use crate::common::id::SessionId;
use crate::common::version::Version;
use crate::error::StopReason;
#[cfg(feature = "storage-file")]
use crate::handle::builder::Builder;
use crate::handle::{Leadership, Raft};
use crate::results::may_stop::MayStopError;
use crate::results::operations::{Applied, Freshness, ProposeError, ReadError};
use crate::results::status::{Status, WaitError};
#[cfg(feature = "storage-file")]
use crate::runtime::{Net, Runtime};
use crate::state::sessions::{COMMAND_HEAD_BYTES, CommandId};
use crate::state::time::LogTime;

/// A running node with a typed [`State`]. Clones refer to the same node.
///
/// [`raft`](Self::raft) returns the handle for everything that does not depend on the type of the
/// state, such as membership changes and backups.
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
///
/// use kontiki::{LogId, Node, State, runtime::Tokio};
/// use kontiki_transport_tcp::Tcp;
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Counter(u64);
///
/// impl State for Counter {
///     type Command = u64;
///     type Response = u64;
///     fn apply(&mut self, _at: LogId, add: u64) -> u64 {
///         self.0 += add;
///         self.0
///     }
/// }
///
/// #[tokio::main]
/// async fn main() -> Result<(), kontiki::Error> {
///     let node = Node::builder(Tokio::current(), Counter::default())
///         .data_dir("data")
///         .transport(Tcp::listen("10.0.0.1:4647").secret(kontiki::read_text("secret")?))
///         .cluster(["10.0.0.1:4647", "10.0.0.2:4647", "10.0.0.3:4647"])
///         .exactly_once()
///         .start()
///         .await?;
///     node.ready(Duration::from_secs(60)).await?;
///     println!("the new value is {}", node.propose(&5).await?);
///     println!("the current value is {}", node.read(|counter| counter.0).await?);
///     Ok(node.shutdown().await?)
/// }
/// ```
#[derive(Debug)]
pub struct Node<S> {
    pub(super) raft: Raft,
    pub(super) state: Shared<S>,
}

impl<S> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { raft: self.raft.clone(), state: self.state.clone() }
    }
}

impl<S: State> Node<S> {
    /// Returns a builder for a node with the state `initial`. This is the recommended way to start
    /// a node; [`Node`] has an example.
    ///
    /// After a restart, the node restores the last state from its data directory. A server that
    /// joins a cluster receives the state of the cluster. Servers that form a cluster together must
    /// all start with the same state.
    #[cfg(feature = "storage-file")]
    pub fn builder(runtime: impl Runtime + Net, initial: S) -> Builder<Self> {
        let (state_machine, state) = super::machine(initial);
        Builder::new(runtime, state_machine, |raft| Self::new(raft, state))
            .state_version(S::VERSION)
    }

    /// Combines the handles of a node that was started with [`Parts`](crate::Parts). `state` must
    /// belong to the state machine of the node, and [`Config::application_version`] must be
    /// [`State::VERSION`].
    ///
    /// [`Config::application_version`]: crate::Config::application_version
    #[must_use]
    pub fn new(raft: Raft, state: Shared<S>) -> Self {
        Self { raft, state }
    }

    /// Replicates a command, applies it, and returns the response of the state.
    ///
    /// Every server accepts commands; see [`Raft::propose`].
    ///
    /// # Errors
    ///
    /// See [`ProposeError`], which states for each error whether the command may have been applied.
    #[doc(alias("apply", "ApplyFuture", "client_write", "SyncPropose"))]
    pub async fn propose(&self, command: &S::Command) -> Result<S::Response, ProposeError> {
        let command = self.encode(command).await?;
        let applied = self.raft.propose(command).await?;
        Ok(decode::<S>(applied)?.response)
    }

    /// Registers a session for [`propose_once`](Self::propose_once), and returns its id; see
    /// [`Raft::register_session`].
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. A retry is always safe.
    pub async fn register_session(&self) -> Result<SessionId, ProposeError> {
        self.raft.register_session().await
    }

    /// Applies the command `id` of a [session](Self::register_session) once, and returns its
    /// response; see [`Raft::propose_once`].
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. After [`ProposeError::Unknown`], retry with the same id.
    pub async fn propose_once(
        &self,
        id: CommandId,
        command: &S::Command,
    ) -> Result<S::Response, ProposeError> {
        let command = self.encode(command).await?;
        let applied = self.raft.propose_once(id, command).await?;
        Ok(decode::<S>(applied)?.response)
    }

    /// Calls `f` with a state that contains every command that was acknowledged before this call (a
    /// linearizable read). No command is applied during `f`, so keep it short.
    ///
    /// Every server accepts reads. A read requires a message round trip between the leader and a
    /// quorum, which concurrent reads share.
    ///
    /// # Errors
    ///
    /// See [`ReadError`]. A retry is always safe.
    #[doc(alias("Barrier", "ReadIndex", "SyncRead", "VerifyLeader"))]
    pub async fn read<T>(&self, f: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        self.read_with(Freshness::Current, f).await
    }

    /// Calls `f` with a state that is as current as `freshness` requires. No command is applied
    /// during `f`, so keep it short.
    ///
    /// # Errors
    ///
    /// See [`ReadError`]. A retry is always safe.
    pub async fn read_with<T>(
        &self,
        freshness: Freshness,
        f: impl FnOnce(&S) -> T,
    ) -> Result<T, ReadError> {
        let (value, _position) = self.read_fresh(freshness, f).await?;
        Ok(value)
    }

    /// Like [`read`](Self::read), but also returns the position of the state: it contains all
    /// commands up to this position, and no others.
    ///
    /// [`subscribe`](Self::subscribe) continues from there without a gap, also at another server.
    /// [`Freshness::AtIndex`] waits for the same state.
    ///
    /// # Errors
    ///
    /// See [`ReadError`]. A retry is always safe.
    pub async fn read_with_position<T>(
        &self,
        f: impl FnOnce(&S) -> T,
    ) -> Result<(T, u64), ReadError> {
        self.read_fresh(Freshness::Current, f).await
    }

    /// Calls `f` with the current state of this server. The state may be outdated. No command is
    /// applied during `f`, so keep it short. The call blocks its thread while a command is applied.
    ///
    /// # Panics
    ///
    /// Panics inside [`State::apply`], because the call would wait for itself.
    #[doc(alias("StaleRead"))]
    pub fn read_stale<T>(&self, f: impl FnOnce(&S) -> T) -> T {
        self.state.read(f)
    }

    /// Returns an estimate of the current time of the log, also inside a [read](Self::read); see
    /// [`Raft::log_time`].
    #[must_use]
    pub fn log_time(&self) -> LogTime {
        self.raft.log_time()
    }

    /// Waits until this server is a member of the cluster and the cluster serves requests.
    ///
    /// # Errors
    ///
    /// See [`Raft::ready`].
    pub async fn ready(&self, timeout: Duration) -> Result<(), WaitError> {
        self.raft.ready(timeout).await
    }

    /// Checks whether this server may be stopped now without quorum loss. Repeats the check for up
    /// to `wait` until it succeeds.
    ///
    /// # Errors
    ///
    /// See [`Raft::may_stop`].
    pub async fn may_stop(&self, wait: Duration) -> Result<(), MayStopError> {
        self.raft.may_stop(wait).await
    }

    /// Returns the current status of this server, with its [health](Status::health).
    #[must_use]
    #[doc(alias("GetLeaderID", "LeaderWithID", "Stats", "current_leader", "health"))]
    pub fn status(&self) -> Status {
        self.raft.status()
    }

    /// Runs `task` while this server leads the cluster. Returns when the node stops.
    ///
    /// **Two servers may run their tasks at the same time for a moment**; see [`Raft::lead`].
    /// [`spawn_while_leading`](Self::spawn_while_leading) does the same in a task of the node.
    #[doc(alias("NotifyCh", "leader election"))]
    pub async fn lead<F: Future<Output = ()>>(
        &self,
        task: impl FnMut(Leadership) -> F,
    ) -> StopReason {
        self.raft.lead(task).await
    }

    /// Waits until the node has stopped, and returns the reason; see [`Raft::stopped`].
    pub async fn stopped(&self) -> StopReason {
        self.raft.stopped().await
    }

    /// Returns the handle for everything that does not depend on the type of the state.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Waits until `signal` completes or the node stops, and then [shuts it down](Self::shutdown).
    /// See [`Raft::run_until`].
    ///
    /// # Errors
    ///
    /// Returns the reason if the node has stopped because of a failure.
    pub async fn run_until(self, signal: impl Future) -> Result<(), StopReason> {
        self.raft.run_until(signal).await
    }

    /// Transfers leadership to another server, if this one leads, and stops the node.
    ///
    /// # Errors
    ///
    /// See [`Raft::shutdown`].
    pub async fn shutdown(self) -> Result<(), StopReason> {
        self.raft.shutdown().await
    }

    /// Waits for `freshness`, and returns the result of `f` with the position of the state.
    async fn read_fresh<T>(
        &self,
        freshness: Freshness,
        f: impl FnOnce(&S) -> T,
    ) -> Result<(T, u64), ReadError> {
        let deadline = self.raft.deadline();
        let applied = self.raft.ensure_fresh(freshness).await?;

        let read = |state: &S| {
            let value = f(state);
            // Also count the entries after the last command. Without them, the position could be
            // older than the snapshot with which another server has started.
            let position = self.state.progress().position().max(applied);
            (value, position)
        };
        self.state.read_until(self.raft.runtime(), deadline, read).await.ok_or(ReadError::TimedOut)
    }

    /// Encodes a command, after all servers support it.
    pub(crate) async fn encode(&self, command: &S::Command) -> Result<Bytes, ProposeError> {
        let needed_version = S::needs(command);
        let needs_old_formats = self.state.progress().needs_old_formats.load(Ordering::Relaxed);
        let bytes = if !S::OMITS_DEFAULT_FORMATS && needs_old_formats {
            Box::pin(self.encode_before_activation(command)).await?
        } else {
            buffer::encode::<S>(command, self.raft.max_command_bytes())?
        };

        // Every server supports the first version.
        if needed_version > 1 {
            self.raft.ensure_version(needed_version).await?;
        }
        Ok(bytes)
    }

    /// Encodes a command while some servers may read only JSON and MessagePack. If both would
    /// change it, waits for the data version, which a new cluster activates within a few ticks.
    async fn encode_before_activation(&self, command: &S::Command) -> Result<Bytes, ProposeError> {
        let max_bytes = self.raft.max_command_bytes();
        let old_max_bytes = max_bytes.saturating_sub(COMMAND_HEAD_BYTES);
        if let Some(bytes) = compatible::encode(command, S::VERSION, old_max_bytes) {
            return Ok(bytes.into());
        }

        // Do not blame the version for a command that no format can store.
        let bytes = buffer::encode::<S>(command, max_bytes)?;
        check_command::<S>(&bytes)
            .map_err(|error| ProposeError::Encoding { reason: error.to_string() })?;

        self.raft.ensure_versions(Version::WITH_EXACT_VALUES).await?;
        Ok(bytes)
    }
}

/// Decodes the response to a command.
pub(super) fn decode<S: State>(applied: Applied) -> Result<Applied<S::Response>, ProposeError> {
    let Applied { log_id, response } = applied;
    let decoded = split_response(&response)
        .and_then(|bytes| S::decode(Input::Bytes(bytes)).map_err(|error| error.to_string()));
    match decoded {
        Ok(response) => Ok(Applied { log_id, response }),
        Err(reason) => Err(ProposeError::Response { log_id, reason }),
    }
}
