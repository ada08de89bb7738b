//! Results and errors of the operations of a node.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::common::error_chain::Chain;
use crate::common::id::{GroupId, LogId, NodeId};
use crate::common::version::{UnsupportedVersion, Version};
use crate::config::ConfigError;
use crate::error::{MayLackLeader, NoLeader, Removed, StopReason};
use crate::membership::{FormationProblem, MembershipError};
use crate::results::comparison::DIVERGED;
use crate::results::database::{DatabaseMismatch, RESET};
use crate::state::machine::BoxError;
use crate::storage::StorageError;
use crate::transport::{BindError, TransportError};

/// Lets `{:?}` print the variant and its message, such as `Unknown("the outcome is unknown")`. Many
/// applications log errors in this way.
macro_rules! debug_with_message {
    ($error:ty: $($variant:ident),+) => {
        impl fmt::Debug for $error {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let name = match self {
                    $(Self::$variant { .. } => stringify!($variant),)+
                };
                f.debug_tuple(name).field(&Chain(self).to_string()).finish()
            }
        }
    };
}

/// The error of [`Raft::start`](crate::Raft::start) and [`Builder::start`](crate::Builder::start).
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The transport cannot listen for other servers.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be opened.
    #[error("cannot open the data directory {}", path.display())]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: StorageError,
    },
    /// The stored data is inconsistent. Starting the node could corrupt the cluster's data.
    #[error("the stored state is inconsistent: {0}")]
    Inconsistent(String),
    /// The state machine failed to load or restore its state.
    #[error("the state machine failed: {}", Chain(&**.0))]
    StateMachine(Arc<dyn std::error::Error + Send + Sync>),
    /// The stored data could not be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The transport does not support the configured message size or address.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// This application is older than the active version of the cluster. The data is unchanged.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// The store belongs to another group.
    #[error("the store belongs to group {found}, not {wanted}")]
    WrongGroup {
        /// The group in the store.
        found: GroupId,
        /// The group of this node.
        wanted: GroupId,
    },
    /// This server could not form a cluster alone
    /// ([`Builder::single_server`](crate::Builder::single_server)).
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The database of the state machine does not belong to the log.
    #[error(transparent)]
    Database(#[from] DatabaseMismatch),
    /// The settings of the witness are invalid.
    #[error("cannot use the witness")]
    Witness(#[source] Arc<std::io::Error>),
}

debug_with_message! {
    StartError:
    Bind, Bootstrap, Config, DataDir, Database, Inconsistent, StateMachine, Storage, Transport,
    UnsupportedVersion, Witness, WrongGroup
}

impl StartError {
    /// Appends advice for the operator to a corruption error. The stores cannot add it, because the
    /// advice is only right at startup: a running node replaces a corrupt snapshot by itself.
    pub(crate) fn with_advice(mut self) -> Self {
        if let Self::DataDir { source, .. } | Self::Storage(source) = &mut self
            && let StorageError::Corrupt { reason, .. } = source
            // After a downgrade, the data is unreadable but intact, and must not be reset.
            && !reason.starts_with("unknown format version")
        {
            *reason = format!("{reason}; {RESET}");
        }
        self
    }

    pub(crate) fn state_machine(error: BoxError) -> Self {
        Self::StateMachine(error.into())
    }
}

/// The error of [`Raft::bootstrap`](crate::Raft::bootstrap).
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The transport does not accept the address of a member.
    #[error("{reason}")]
    Address {
        /// The message of the transport.
        reason: String,
    },
    /// Too many requests are pending. Retry later.
    #[error("overloaded: more than {limit} requests are pending")]
    Overloaded {
        /// The limit.
        limit: usize,
    },
    /// The server is or was part of a cluster already.
    #[error("the store is not empty; a cluster can be formed only with empty stores")]
    AlreadyInitialized,
    /// The members cannot form a cluster. For example, this server is not one of the voters, or two
    /// members have the same id or address.
    #[error("invalid first membership: {0}")]
    Membership(&'static str),
    /// This server's id comes from [`Config::id`](crate::Config::id), and the token is empty.
    #[error(
        "a server with a fixed id needs a token to form a cluster: \
         pass the same text on all founders, and a new one for every formation"
    )]
    MissingToken,
    /// The snapshot store failed. No cluster was formed. Retry when the store works.
    #[error("cannot write the first snapshot: {reason}")]
    Snapshot {
        /// The error of the store.
        reason: String,
    },
    /// The node has stopped. The cluster may have been formed: after the next start,
    /// [`Raft::matches_bootstrap`](crate::Raft::matches_bootstrap) returns whether it was.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// A store did not respond in time. The cluster may still be formed;
    /// [`Status::cluster`](crate::Status::cluster) shows it.
    #[error("the outcome of forming the cluster is unknown")]
    Unknown,
    /// This server has a [fixed id](crate::Config::id) and empty stores, but another member knows
    /// it as a voter of this cluster. With an empty log, it could help to elect a leader that lacks
    /// acknowledged commands.
    #[error("{}", crate::membership::lost_data(*id))]
    LostData {
        /// The id of this server.
        id: NodeId,
    },
    /// The database of the state machine has commands of an earlier cluster, but the log is empty.
    #[error("{}", crate::membership::state_without_log(*applied))]
    StateWithoutLog {
        /// The position of the database.
        applied: LogId,
    },
}

/// The error of [`Raft::join`](crate::Raft::join).
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The transport does not accept one of the addresses.
    #[error("{reason}")]
    Address {
        /// The message of the transport.
        reason: String,
    },
    /// The cluster accepted this server, which has not received the cluster's state yet. It
    /// continues to catch up; do not join again. It is ready when
    /// [`Status::membership`](crate::Status::membership) contains its id.
    #[error(
        "the cluster accepted this server, which is still catching up; wait, and do not join again"
    )]
    CatchingUp,
    /// The servers of [`Config::cluster`](crate::Config::cluster) have not formed a cluster yet.
    #[error(transparent)]
    Formation(#[from] FormationProblem),
    /// Too many requests are pending. Retry later.
    #[error("overloaded: more than {limit} requests are pending")]
    Overloaded {
        /// The limit.
        limit: usize,
    },
    /// The server is or was part of a cluster already.
    #[error("the store is not empty; only an uninitialized server can join")]
    AlreadyInitialized,
    /// No server responded at these addresses before the timeout.
    #[error("no server responded at {addresses:?}")]
    NoResponse {
        /// The addresses.
        addresses: Vec<String>,
    },
    /// The approval callback of the cluster's [join policy](crate::JoinPolicy) rejected this
    /// server.
    #[error(
        "the join policy of the cluster does not approve this server; check its name, and the \
         approval function"
    )]
    NotApproved,
    /// The cluster has no leader.
    #[error(transparent)]
    NoLeader(#[from] NoLeader),
    /// A server accepts connections, but their handshake fails, for example because it has another
    /// secret.
    #[error("the handshake with {address} fails: {reason}")]
    Refused {
        /// The address of that server.
        address: String,
        /// The cause.
        reason: String,
    },
    /// The cluster rejected the server.
    #[error("the cluster rejected server {id}")]
    Rejected {
        /// This server.
        id: NodeId,
        /// The reason.
        source: MembershipError,
    },
    /// The snapshot store failed while this server and others formed a cluster.
    #[error("cannot write the first snapshot: {reason}")]
    Snapshot {
        /// The error of the store.
        reason: String,
    },
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// Servers have received the request to join, but no response has arrived: they cannot connect
    /// to the [advertised address](crate::Config::address) of this server.
    #[error(
        "the servers at {reached:?} cannot connect to this server at {address:?}; \
         advertise an address that they can reach"
    )]
    Unreachable {
        /// The advertised address of this server.
        address: String,
        /// The servers that have received the request.
        reached: Vec<String>,
    },
    /// The secret of this server's [join policy](crate::JoinPolicy) is missing, or is not the
    /// secret of the cluster.
    #[error(
        "the cluster rejected the join secret: set the secret of the cluster in the join policy"
    )]
    WrongSecret,
    /// This server has lost its disk, and waits for the voter slot of the member at its address.
    /// Only [`Status::health`](crate::Status::health) returns this variant.
    #[error("{0}")]
    LostDisk(crate::LostDisk),
    /// The state of the cluster would replace
    /// [data from before kontiki](crate::StateMachine::has_existing_data).
    #[error("{}", DatabaseMismatch::NotEmpty)]
    ExistingData,
}

/// A command that is committed and applied on this server, with its response of type `R`.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Applied<R = Bytes> {
    /// The [position](Self::position) in the log, and the term of the leader that accepted it.
    pub log_id: LogId,
    /// The response of the state machine.
    pub response: R,
}

impl<R> Applied<R> {
    /// Returns the position of the command. A read with [`Freshness::AtIndex`] of this position
    /// contains the command at any server.
    ///
    /// Positions [skip numbers](LogId), so even the first command may have one in the thousands.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.log_id.index
    }
}

/// Whether a command has changed the state, although its call has returned an error; see
/// [`ProposeError::outcome`].
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
#[expect(clippy::exhaustive_enums, reason = "a command has no other outcome")]
pub enum Outcome {
    /// The command was applied. Only its response is missing, so do not propose it again.
    Applied,
    /// The command had no effect and never will.
    NotApplied,
    /// The command was applied, will be applied, or is lost.
    Unknown,
}

/// The error of [`Raft::propose`](crate::Raft::propose) and of [`Node::propose`].
///
/// [`outcome`](Self::outcome) returns whether the command had an effect.
///
/// [`Node::propose`]: crate::Node::propose
#[derive(Clone, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[doc(alias("ClientWriteError", "ErrEnqueueTimeout", "ErrLeadershipLost"))]
#[doc(alias("ErrNotLeader", "ForwardToLeader"))]
pub enum ProposeError {
    /// The command of a [session](crate::Raft::propose_once) was applied before, but its response
    /// is not stored any more.
    #[error("the command was applied before, and its response is not stored any more")]
    AlreadyApplied,
    /// A quorum has [another state](crate::guide::divergence) than this server, which serves again
    /// when it has loaded that state. Until then, use another server.
    #[error("{}", DIVERGED)]
    Diverged,
    /// The typed command cannot be encoded, or could not be decoded afterwards. Every server would
    /// stop when it applies such a command, so it was not proposed.
    #[error("the command cannot be encoded: {reason}")]
    Encoding {
        /// The error of the encoder or the decoder.
        reason: String,
    },
    /// The state machine called its own node while it applied a command, and would have waited for
    /// itself.
    #[error(
        "a state machine cannot send requests to its own node while it applies a command; use its \
         own state, or send the request from another task"
    )]
    InsideApply,
    /// No snapshot can be taken, and the log since the last one has reached
    /// [`Config::max_log_bytes`](crate::Config::max_log_bytes). Reads continue.
    #[error("the log is full, because no snapshot can be taken: {reason}")]
    LogFull {
        /// The reason why the leader cannot take a snapshot.
        reason: Arc<str>,
    },
    /// No leader was found before the timeout.
    #[error(transparent)]
    NoLeader(#[from] NoLeader),
    /// The command needs a version that some members do not support yet, or that an operator
    /// [has pinned](crate::Change::HoldVersion). Propose it again after the upgrade.
    #[error(
        "the command needs a newer version ({needs}) than the active one ({active}); upgrade all \
         servers, and release the version if it is pinned"
    )]
    NotYet {
        /// The version that the command needs.
        needs: Version,
        /// The active version of the cluster.
        active: Version,
    },
    /// Too many commands are pending, or they arrive [faster](crate::guide::overload) than they are
    /// applied. Retry later.
    #[error("overloaded: too many commands are pending; retry later")]
    Overloaded {
        /// The limit that was reached, in bytes or requests.
        limit: usize,
    },
    /// This server was removed from the cluster. Send the command to a member.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The command was applied, but its typed response cannot be encoded or decoded.
    #[error("the command at {log_id} was applied, but its response cannot be read: {reason}")]
    Response {
        /// The position of the command.
        log_id: LogId,
        /// The error of the encoder or the decoder.
        reason: String,
    },
    /// The session has expired or never existed. This call has not applied the command, but an
    /// earlier call with the same [command id](crate::Raft::propose_once) may have.
    ///
    /// If this was the first call, register a new session and retry. Otherwise, treat the error
    /// like [`Unknown`](Self::Unknown).
    #[error("the session has expired, or never existed")]
    SessionExpired,
    /// An earlier or an invalid command of the same [call](crate::Raft::propose_many) has failed,
    /// so this one was not proposed.
    #[error("not proposed, because the command at index {index} of the same call has failed")]
    Skipped {
        /// The index of the other command in the call. The first one has index 0.
        index: usize,
        /// The error of the other command.
        source: Arc<Self>,
    },
    /// The state machine of this server has failed at this command, and the node stops. Other
    /// servers probably stop too. The outcome is unknown, because a fixed release of the
    /// application applies the command when the servers start again.
    #[error("the outcome is unknown, because the state machine failed: {reason}")]
    StateMachine {
        /// The position of the command.
        log_id: LogId,
        /// The position and the failure.
        reason: Arc<str>,
    },
    /// A backup is replacing the state. Decide with the new state whether to retry.
    #[error("a backup is replacing the state")]
    StateReplaced,
    /// The node has stopped, and the command was not proposed.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// The command was not appended, because this server or a quorum has
    /// [no space](crate::guide::full_disk) for it. Commands succeed again when
    /// there is space.
    #[error("the disk is full; see kontiki::guide::full_disk")]
    StorageFull,
    /// Another leader replaced the command in the log before it was committed.
    #[error("superseded by another leader's entry")]
    Superseded,
    /// The command exceeds the maximum size.
    #[error(
        "command is at least {bytes} bytes long, the limit is {max_bytes}; split it, or raise \
         max_command_bytes on all servers"
    )]
    TooLarge {
        /// The size of the command. A typed command is encoded only until it exceeds the limit.
        bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The outcome is unknown, because the timeout expired or the leader failed while the command
    /// was pending. The command may have been applied, or may still be applied later.
    ///
    /// Retry with the same [command id](crate::Raft::propose_once), or if the command is
    /// idempotent. Otherwise, read the state first.
    #[error("the outcome is unknown")]
    Unknown,
}

debug_with_message! {
    ProposeError:
    AlreadyApplied, Diverged, Encoding, InsideApply, LogFull, NoLeader, NotYet, Overloaded, Removed,
    Response, SessionExpired, Skipped, StateMachine, StateReplaced, Stopped, StorageFull,
    Superseded, TooLarge, Unknown
}

impl ProposeError {
    /// Returns whether the command was applied.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::AlreadyApplied | Self::Response { .. } => Outcome::Applied,
            Self::SessionExpired | Self::StateMachine { .. } | Self::Unknown => Outcome::Unknown,
            Self::Diverged
            | Self::Encoding { .. }
            | Self::InsideApply
            | Self::LogFull { .. }
            | Self::NoLeader(_)
            | Self::NotYet { .. }
            | Self::Overloaded { .. }
            | Self::Removed(_)
            | Self::Skipped { .. }
            | Self::StateReplaced
            | Self::Stopped(_)
            | Self::StorageFull
            | Self::Superseded
            | Self::TooLarge { .. } => Outcome::NotApplied,
        }
    }

    /// Returns whether the [outcome](Self::outcome) is [`Outcome::NotApplied`].
    #[must_use]
    pub fn is_not_applied(&self) -> bool {
        self.outcome() == Outcome::NotApplied
    }

    /// Returns whether the same command may succeed later. A retry cannot apply it twice.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        matches!(
            self,
            Self::Diverged
                | Self::NoLeader(_)
                | Self::Overloaded { .. }
                | Self::StorageFull
                | Self::Superseded
        )
    }

    /// Returns the error of the commands that are not proposed because the one at `index` has
    /// failed with this error.
    pub(crate) fn of_skipped(&self, index: usize) -> Self {
        Self::Skipped { index, source: Arc::new(self.clone()) }
    }

    /// Returns the results of a call of `count` commands, of which none is proposed because the one
    /// at `index` is invalid.
    pub(crate) fn reject_all<T>(self, index: usize, count: usize) -> Vec<Result<T, Self>> {
        let skipped = self.of_skipped(index);
        let mut results: Vec<_> = (0..count).map(|_| Err(skipped.clone())).collect();
        results[index] = Err(self);
        results
    }
}

/// How current the state must be that a read returns.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Freshness {
    /// The state contains the log entry at this index, for example [`Applied::position`]. With it,
    /// a client can read its own writes at every server, and never reads an older state.
    AtIndex(u64),
    /// The state contains every command that was acknowledged before the call (a linearizable
    /// read).
    #[default]
    Current,
    /// The state contains every command that was acknowledged at least this time before the call.
    ///
    /// Only the first read within this time needs messages. The time may be exceeded while the
    /// machine is suspended, because its clock stops.
    MaxAge(Duration),
    /// The state lacks at most this many committed commands that this server knows of. It never
    /// needs messages.
    ///
    /// A server that has lost its connection to the leader notices this after one or two
    /// [election timeouts](crate::Config::election_timeout). Until then, it knows no new commands.
    MaxLag(u64),
}

/// The error of [`Raft::ensure_linearizable`](crate::Raft::ensure_linearizable),
/// [`Node::read`](crate::Node::read) and [`Node::wait_until`](crate::Node::wait_until). A retry is
/// always safe.
#[derive(Clone, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The state did not satisfy the condition of the caller before the timeout.
    #[error("the state did not satisfy the condition in time")]
    ConditionNotMet,
    /// A quorum has [another state](crate::guide::divergence) than this server, which serves again
    /// when it has loaded that state. Until then, use another server.
    #[error("{}", DIVERGED)]
    Diverged,
    /// The state machine called its own node while it applied a command, and would have waited for
    /// itself.
    #[error(
        "a state machine cannot send requests to its own node while it applies a command; use its \
         own state, or send the request from another task"
    )]
    InsideApply,
    /// No leader was found, or none could confirm its leadership, before the timeout.
    #[error(transparent)]
    NoLeader(#[from] NoLeader),
    /// Too many requests are pending. Retry later.
    #[error("overloaded: more than {limit} requests are pending")]
    Overloaded {
        /// The limit.
        limit: usize,
    },
    /// This server was removed from the cluster. Read at a member.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// This server did not apply the required log entries before the timeout.
    #[error("this server did not catch up in time")]
    TimedOut,
}

debug_with_message! {
    ReadError:
    ConditionNotMet, Diverged, InsideApply, NoLeader, Overloaded, Removed, Stopped, TimedOut
}

/// The error of [`Raft::snapshot`](crate::Raft::snapshot).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// Too many requests are pending. Retry later.
    #[error("overloaded: more than {limit} requests are pending")]
    Overloaded {
        /// The limit.
        limit: usize,
    },
    /// The state cannot be written, or not be read back, or the server was removed in the middle of
    /// a restore. The log still has all entries.
    #[error("the state cannot be saved: {reason}")]
    State {
        /// The reason.
        reason: String,
    },
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// The snapshot store failed. The log still has all entries.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// This server is not part of a cluster yet.
    #[error("this server is not part of a cluster yet")]
    Uninitialized,
}

macro_rules! may_lack_leader {
    ($($error:ident),*) => {
        $(impl MayLackLeader for $error {
            fn no_leader(&mut self) -> Option<&mut NoLeader> {
                if let Self::NoLeader(error) = self { Some(error) } else { None }
            }
        })*
    };
}

may_lack_leader!(MembershipError, ProposeError, ReadError, TransferError);

impl From<ReadError> for ProposeError {
    /// Converts the error of a check that precedes a proposal. The command was not proposed.
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Diverged => Self::Diverged,
            ReadError::InsideApply => Self::InsideApply,
            ReadError::NoLeader(error) => error.into(),
            ReadError::Overloaded { limit } => Self::Overloaded { limit },
            ReadError::Removed(error) => error.into(),
            ReadError::Stopped(reason) => reason.into(),
            ReadError::ConditionNotMet | ReadError::TimedOut => NoLeader::default().into(),
        }
    }
}

/// The error of [`Raft::transfer_leadership`](crate::Raft::transfer_leadership). The old leader
/// may have stepped down if the error is [`TimedOut`](Self::TimedOut) or
/// [`Unknown`](Self::Unknown).
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// No leader was found before the timeout.
    #[error(transparent)]
    NoLeader(#[from] NoLeader),
    /// Another transfer is in progress.
    #[error("another leadership transfer is in progress")]
    InProgress,
    /// The target is not a member of the cluster.
    #[error("id {id} was not found in the membership")]
    NotFound {
        /// The id of the target.
        id: NodeId,
    },
    /// The target is not a voter, so it cannot lead.
    #[error("member {id} is not a voter")]
    NotVoter {
        /// The id of the target.
        id: NodeId,
    },
    /// This server was removed from the cluster.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// The target was not elected within an election timeout.
    #[error("the target was not elected in time; choose a voter that is up to date")]
    TimedOut,
    /// The outcome is unknown. [`Status::leader`](crate::Status::leader) shows the current leader.
    #[error("the outcome of the leadership transfer is unknown")]
    Unknown,
    /// The target has not responded to the leader for an election timeout. The leader did not begin
    /// the transfer, so no command had to wait.
    #[error("member {id} does not respond")]
    Unreachable {
        /// The id of the target.
        id: NodeId,
    },
}
