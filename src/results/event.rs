//! Events of a node, such as elections and rejections, with their reasons.
//!
//! Each event has one definition, from which its log line, the value for applications and the text
//! in the web console are made.

use std::fmt;
use std::time::SystemTime;

use super::status::{DiskSpace, RestoreStep};
use crate::common::error_chain::Chain;
use crate::common::escape::Escaped;
use crate::common::id::{LogId, NodeId};
use crate::common::version::Version;
use crate::error::{Removed, StopReason};
use crate::membership::{LostDisk, MembershipError, WitnessStatus};

/// Something that has happened on a node. [`Raft::events`](crate::Raft::events) returns all events.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Event {
    /// The number of the event, counted from the start of the node. If a number is missing, the
    /// reader was too slow.
    pub number: u64,
    /// The time, by the clock of the machine.
    pub at: SystemTime,
    /// What has happened.
    pub kind: EventKind,
    /// The names of the other servers in `kind`, or further facts, such as how the members have
    /// changed. For display; may be empty.
    pub details: String,
}

/// One line without a period, with the names of servers instead of their ids. Control characters
/// are escaped.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, details, .. } = self;
        let text = if details.is_empty() {
            kind.to_string()
        } else if let EventKind::MajorityLost { .. } = kind {
            lost_quorum(details)
        } else if let Some(id) = kind.other_server() {
            kind.to_string().replace(&id.to_string(), details)
        } else {
            format!("{kind} ({details})")
        };
        Escaped(text).fmt(f)
    }
}

/// The kind of an [`Event`]. Its [`Display`](fmt::Display) form is a sentence without a period.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum EventKind {
    /// The disk responds again.
    DiskResponds,
    /// The disk has not responded to a write of the log for an election timeout.
    DiskStalled,
    /// This server was elected leader.
    Elected {
        /// The term.
        term: u64,
        /// The server that has transferred its leadership. `None` if the election began because no
        /// leader responded.
        transferred_by: Option<NodeId>,
    },
    /// This server follows a new leader.
    Following {
        /// The term of the leader.
        term: u64,
        /// The leader.
        leader: NodeId,
    },
    /// The [join policy](crate::JoinPolicy) of this server has rejected another one, or this leader
    /// cannot reach it. Further rejections within a second are not reported.
    JoinRejected {
        /// The id that the other server has given.
        id: NodeId,
        /// The address that the other server has given.
        address: String,
        /// The reason.
        reason: JoinRejection,
    },
    /// This server has no contact to the leader any more.
    LeaderLost {
        /// The leader.
        leader: NodeId,
        /// `true` if another server has started an election. `false` if no message of the leader
        /// has arrived for an election timeout.
        is_replaced: bool,
    },
    /// Two members have exchanged their addresses or their data directories. This leader corrects
    /// the membership.
    MembersExchanged {
        /// The member that has reported its new address or name.
        member: NodeId,
        /// The member that had them before.
        other: NodeId,
    },
    /// The membership has changed.
    MembershipChanged {
        /// The index of the change.
        index: u64,
        /// The number of voters.
        voters: usize,
        /// The number of learners.
        learners: usize,
        /// The active version.
        version: Version,
    },
    /// The membership has an outdated address, name or version of this server, because the leader
    /// rejects the update. The server retries.
    OutdatedEntry {
        /// The reason.
        reason: MembershipError,
    },
    /// This server was removed from the cluster.
    Removed(Removed),
    /// This leader removes a server that has not responded for
    /// [`dead_server_timeout`](crate::membership::AutopilotConfig::dead_server_timeout), or one
    /// that has lost its data.
    RemovingFailedServer {
        /// The server.
        id: NodeId,
    },
    /// A server that is not a member has sent a request. Further ones within a second are not
    /// reported.
    RequestRejected {
        /// The id that the other server has given.
        from: NodeId,
    },
    /// A snapshot could not be written or read. The node retries later.
    SnapshotFailed {
        /// The reason.
        reason: String,
    },
    /// This server has installed a snapshot of the leader.
    SnapshotInstalled {
        /// The last log entry that it includes.
        log_id: LogId,
        /// Its size.
        bytes: u64,
    },
    /// This server has taken a snapshot.
    SnapshotTaken {
        /// The last log entry that it includes.
        log_id: LogId,
        /// Its size.
        bytes: u64,
    },
    /// Snapshots can be taken again after failures.
    SnapshotsWork,
    /// The [companion](crate::Companion) of the state machine has found a problem that needs an
    /// operator, such as a corrupt database or replicas that differ. The node continues.
    StateMachineProblem {
        /// The problem, and what to do.
        reason: String,
    },
    /// The state machine has not returned from a command for
    /// [`Config::apply_stall_timeout`](crate::Config::apply_stall_timeout).
    StateMachineStalled {
        /// The position of the command.
        at: LogId,
    },
    /// The state machine has returned from the command.
    StateMachineWorks,
    /// The state cannot be written, or not be read back, so no snapshot can be taken. The node
    /// continues to serve, but its log grows.
    StateNotSaved {
        /// The reason.
        reason: String,
    },
    /// The states of the servers are equal again.
    StatesAgree {
        /// The position at which the states were compared.
        at: u64,
    },
    /// The servers have [different states](crate::guide::divergence).
    /// [`Status::comparison`](crate::Status::comparison) says which.
    StatesDiffer {
        /// The position at which the states were compared.
        at: u64,
    },
    /// This server is not the leader any more.
    SteppedDown {
        /// The last term in which it was leader.
        term: u64,
        /// The reason.
        reason: StepDownReason,
    },
    /// The node has stopped. This is the last event. It is missing if the runtime has dropped the
    /// tasks of the node.
    Stopped(StopReason),
    /// So many voters do not respond to this server that it reaches no quorum. If they have
    /// failed, the cluster has no leader until enough of them return.
    #[doc(alias("quorum loss"))]
    MajorityLost {
        /// All members that do not respond.
        silent: Vec<NodeId>,
    },
    /// A member has sent a message after [`MemberSilent`](Self::MemberSilent). The event is missing
    /// if this server has begun to follow a leader in between.
    MemberResponds {
        /// The member.
        id: NodeId,
    },
    /// A member refuses connections or does not respond; see
    /// [`Status::silent`](crate::Status::silent). In a [`Host`](crate::Host), only the cluster of
    /// the servers reports this event, `MemberResponds` and `MajorityLost`, once for all groups.
    MemberSilent {
        /// The member.
        id: NodeId,
    },
    /// A server that has lost its disk has reached another step; see
    /// [`Status::lost_disks`](crate::Status::lost_disks).
    LostDisk(LostDisk),
    /// The witness has another status; see [`Status::witness`](crate::Status::witness).
    Witness(WitnessStatus),
    /// This server votes again, and has deleted the old data that
    /// [`join_again`](crate::recovery::join_again()) had kept.
    OldDataDeleted,
    /// This leader removes a learner that has lost its data. The
    /// [target](crate::Change::SetTarget) of an operator needed it, and is cancelled.
    TargetCancelled {
        /// The learner.
        id: NodeId,
    },
    /// [`Status::disk_space`](crate::Status::disk_space) has changed. In a [`Host`](crate::Host),
    /// only the cluster of the servers reports this.
    DiskSpace(DiskSpace),
    /// A snapshot or a segment of the log is corrupt. The node continues, and replaces the file by
    /// a snapshot of its state. The disk may be failing.
    CorruptionFound {
        /// The file, and what is wrong.
        reason: String,
    },
    /// No corrupt file is left, so the server can restart.
    CorruptionHealed,
    /// The [restore](crate::guide::backups) of a backup has reached another step.
    Restore(RestoreStep),
}

/// The reason why a server may not join.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum JoinRejection {
    /// The approval callback has rejected it.
    NotApproved,
    /// This server runs as a [single server](crate::Builder::single_server).
    SingleServer,
    /// Its secret is missing or wrong.
    WrongSecret,
    /// It did not respond at the address that it has given. The leader adds only servers that it
    /// can reach.
    Unreachable,
}

/// The reason why a leader has stepped down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum StepDownReason {
    /// Its disk does not respond.
    DiskStalled,
    /// No quorum has responded for an election timeout. This is also the reason if no quorum
    /// confirms reads, or has space for the log. A log line then names that obstacle.
    #[doc(alias("CheckQuorum", "quorum"))]
    NoMajority,
    /// It is not a voter any more.
    NoVoter,
    /// Another server has started an election, because it had no contact to this leader.
    Replaced,
    /// It has transferred its leadership.
    Transferred {
        /// The next leader.
        to: NodeId,
    },
}

/// The importance of an event.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Severity {
    Error,
    Info,
    Warning,
}

impl EventKind {
    /// Returns the id of the other server in the event.
    pub(crate) fn other_server(&self) -> Option<NodeId> {
        match self {
            Self::Elected { transferred_by, .. } => *transferred_by,
            Self::Following { leader: id, .. }
            | Self::LeaderLost { leader: id, .. }
            | Self::MemberResponds { id }
            | Self::MemberSilent { id }
            | Self::RemovingFailedServer { id }
            | Self::TargetCancelled { id }
            | Self::SteppedDown { reason: StepDownReason::Transferred { to: id }, .. } => Some(*id),
            _ => None,
        }
    }

    /// Returns how important the event is for an operator.
    pub(crate) fn severity(&self) -> Severity {
        match self {
            // A requested shutdown is normal, and so is a witness that is starting or ready. These
            // arms must precede the general ones for `Stopped` and `Witness`.
            Self::Stopped(StopReason::Shutdown) => Severity::Info,
            Self::Witness(
                WitnessStatus::NotAdded | WitnessStatus::NotReady | WitnessStatus::Ready,
            ) => Severity::Info,

            Self::Removed(_)
            | Self::CorruptionFound { .. }
            | Self::DiskSpace(DiskSpace::Full)
            | Self::Witness(WitnessStatus::Lost { .. } | WitnessStatus::NotConfigured)
            | Self::StateMachineProblem { .. }
            | Self::StateMachineStalled { .. }
            | Self::StateNotSaved { .. }
            | Self::StatesDiffer { .. }
            | Self::Stopped(_) => Severity::Error,

            Self::DiskStalled
            | Self::DiskSpace(DiskSpace::Low)
            | Self::JoinRejected { .. }
            | Self::LostDisk(_)
            | Self::MajorityLost { .. }
            | Self::MemberSilent { .. }
            | Self::MembersExchanged { .. }
            | Self::OutdatedEntry { .. }
            | Self::RemovingFailedServer { .. }
            | Self::RequestRejected { .. }
            | Self::Restore(RestoreStep::Cancelled | RestoreStep::Replacing)
            | Self::SnapshotFailed { .. }
            | Self::TargetCancelled { .. }
            | Self::Witness(_) => Severity::Warning,

            // The rest is routine, such as elections and snapshots, or the end of a problem.
            _ => Severity::Info,
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CorruptionFound { reason } => write!(f, "replacing a corrupt file: {reason}"),
            Self::CorruptionHealed => f.write_str("all corrupt files are replaced"),
            Self::DiskSpace(space) => write!(f, "{space}"),
            Self::DiskStalled => f.write_str("the disk does not respond to a write of the log"),
            Self::DiskResponds => f.write_str("the disk responds again"),
            Self::Elected { term, transferred_by: None } => {
                write!(f, "elected leader in term {term}, because no other leader responded")
            }
            Self::Elected { term, transferred_by: Some(old) } => {
                write!(f, "elected leader in term {term}, because {old} transferred its leadership")
            }
            Self::Following { term, leader } => {
                write!(f, "following {leader}, the leader of term {term}")
            }
            Self::JoinRejected { id, address, reason } => {
                // The address is escaped, because any host can send it.
                write!(f, "rejected {id} at {address:?}, which wants to join: {reason}")
            }
            Self::LeaderLost { leader, is_replaced: true } => {
                write!(f, "another server wants to replace the leader {leader}")
            }
            Self::LeaderLost { leader, is_replaced: false } => {
                write!(f, "the leader {leader} does not respond")
            }
            Self::LostDisk(lost) => write!(f, "{lost}"),
            Self::MajorityLost { silent } => {
                let ids: Vec<String> = silent.iter().map(NodeId::to_string).collect();
                f.write_str(&lost_quorum(&ids.join(", ")))
            }
            Self::MemberResponds { id } => write!(f, "the server {id} responds again"),
            Self::MemberSilent { id } => write!(f, "the server {id} does not respond"),
            Self::MembersExchanged { member, other } => write!(
                f,
                "{member} and {other} have exchanged their addresses or data directories; \
                 the membership is being corrected"
            ),
            Self::MembershipChanged { voters, learners, version, .. } => {
                let voters = counted(*voters, "voter");
                let learners = counted(*learners, "learner");
                write!(f, "the membership has changed: {voters}, {learners}, {version}")
            }
            Self::OldDataDeleted => f.write_str(
                "deleted the old data in the directory `replaced`, because this server has joined \
                 again and is a voter",
            ),
            Self::OutdatedEntry { reason } => {
                write!(f, "the membership has outdated data about this server: {}", Chain(reason))
            }
            Self::Removed(removed) => write!(f, "{removed}"),
            Self::RemovingFailedServer { id } => {
                write!(f, "removing {id}, which has not responded for too long")
            }
            Self::RequestRejected { from } => {
                write!(
                    f,
                    "rejected a request of {from}, which is not a member; stop that server, or \
                     let it join as a new one"
                )
            }
            Self::Restore(step) => write!(f, "{step}"),
            Self::SnapshotFailed { reason } => write!(f, "a snapshot failed: {reason}"),
            Self::SnapshotInstalled { log_id, bytes } => {
                write!(f, "installed the leader's snapshot up to position {log_id}, {bytes} bytes")
            }
            Self::SnapshotTaken { log_id, bytes } => {
                write!(f, "took a snapshot up to position {log_id}, {bytes} bytes")
            }
            Self::SnapshotsWork => f.write_str("snapshots can be taken again"),
            Self::StateMachineStalled { at } => {
                write!(f, "the state machine does not return from the command {at}")
            }
            Self::StateMachineWorks => f.write_str("the state machine responds again"),
            Self::StateMachineProblem { reason } => f.write_str(reason),
            Self::StateNotSaved { reason } => {
                write!(f, "no snapshot can be taken, so the log grows: {reason}")
            }
            Self::StatesAgree { at } => write!(f, "the states are equal again at position {at}"),
            Self::StatesDiffer { at } => {
                write!(f, "the servers have different states at position {at}")
            }
            Self::SteppedDown { term, reason } => {
                write!(f, "stopped leading term {term}, because {reason}")
            }
            Self::Stopped(reason) => write!(f, "the node has stopped: {}", Chain(reason)),
            Self::TargetCancelled { id } => write!(
                f,
                "the requested target membership is cancelled, because its learner {id} has lost \
                 its data"
            ),
            Self::Witness(status) => write!(f, "{status}"),
        }
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn lost_quorum(silent: &str) -> String {
    format!("this server reaches no quorum of the voters: no response from {silent}")
}

impl fmt::Display for JoinRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotApproved => "it is not approved",
            Self::SingleServer => "this is a single server; restart it with a list of servers",
            Self::Unreachable => "it does not respond at this address",
            Self::WrongSecret => "its join secret is wrong",
        })
    }
}

impl fmt::Display for StepDownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DiskStalled => f.write_str("the disk does not respond"),
            Self::NoMajority => f.write_str("no quorum responded"),
            Self::NoVoter => f.write_str("it is not a voter any more"),
            Self::Replaced => f.write_str("another server started an election"),
            Self::Transferred { to } => write!(f, "the leadership was transferred to {to}"),
        }
    }
}
