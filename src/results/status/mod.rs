//! The status of a node.

#[cfg(any(feature = "metrics", feature = "operator"))]
pub(crate) mod names;

use std::fmt;
use std::time::{Duration, Instant};

use crate::common::error_chain::Chain;
#[cfg(feature = "operator")]
use crate::common::id::RaftId;
use crate::common::id::{ClusterId, LogId, NodeId};
use crate::common::position::Positions;
use crate::error::{EXECUTOR_STALLED, Removed, StopReason};
use crate::membership::{LostDisk, Member, Membership, ServerHealth, WitnessStatus};
use crate::results::comparison::{Comparison, DIVERGED};
use crate::results::operations::JoinError;

/// A snapshot of a node's state.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[doc(alias("GetConfiguration", "RaftMetrics"))]
pub struct Status {
    /// The id of this server.
    pub id: NodeId,
    /// The cluster, or [`ClusterId::NIL`] while the node is uninitialized.
    pub cluster: ClusterId,
    /// The role of this node in the current term.
    pub role: RaftRole,
    /// The current term.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// The time at which this node lost contact to the last leader, by the clock of its runtime.
    /// `None` while a leader is known.
    pub no_leader_since: Option<Instant>,
    /// The beginning of a write or read of the log, if the disk has not responded to it for an
    /// election timeout. A write of much data may take longer. `None` if the disk responds.
    pub disk_stalled_since: Option<Instant>,
    /// Whether the disk of the log has enough space.
    pub disk_space: DiskSpace,
    /// Whether this node has [found corruption](crate::EventKind::CorruptionFound) that is not
    /// healed yet. It may be unable to start again until then.
    pub has_corrupt_files: bool,
    /// Whether commands have arrived faster than this server applies them for some time. It stays
    /// ready, but [refuses](crate::ProposeError::Overloaded) those that would miss their deadline.
    pub is_overloaded: bool,
    /// `true` if this node leads and is ready to serve, because it has committed an entry of its
    /// term.
    pub can_serve: bool,
    /// The members of the cluster, after the last change that is committed and durable on this
    /// node.
    pub membership: Membership,
    /// The position before the first one in this node's log.
    pub base: LogId,
    /// The last position in this node's log.
    pub last: LogId,
    /// The approximate size of this node's log. Entries count as for
    /// [`Config::snapshot_after_bytes`](crate::Config::snapshot_after_bytes).
    pub log_bytes: u64,
    /// The highest position that this node knows to be committed.
    ///
    /// Positions increase, but not by 1, so they do not count commands;
    /// [`Counters::entries_applied`] does.
    pub commit: u64,
    /// The last position that the state machine has applied.
    pub applied: u64,
    /// The last position included in the newest snapshot.
    pub snapshot: LogId,
    /// The size of the newest snapshot.
    pub snapshot_bytes: u64,
    /// The reason why no snapshot can be taken, or `None` if the last attempt succeeded. The server
    /// continues to serve, but its log grows. A leader accepts commands up to
    /// [`Config::max_log_bytes`](crate::Config::max_log_bytes).
    pub snapshot_error: Option<String>,
    /// The last [comparison](crate::guide::divergence) of the members' states, if there was one.
    pub comparison: Option<Comparison>,
    /// The reason why the next [migration](crate::guide::sqlite#migrations) of the database has
    /// failed or is refused. The old schema stays in service.
    pub migration_error: Option<String>,
    /// What the next migration of the database waits for, such as the end of a rolling upgrade.
    pub pending_migration: Option<String>,
    /// The reason why [TTLs and other deadlines](crate::guide::time) do not expire yet, with its
    /// remedy. For example, a server has failed while the cluster was formed.
    pub pending_expiry: Option<String>,
    /// The work with which the state machine is busy, if it may take any time. A database names a
    /// running migration, or its wait for disk space. Commands wait in the meantime.
    pub busy_with: Option<String>,
    /// How far the latest [restore](crate::guide::backups) of a backup has come. `None` if
    /// this server has seen none since its start.
    pub restore: Option<RestoreStep>,
    /// The command from which the state machine has not returned for
    /// [`Config::apply_stall_timeout`](crate::Config::apply_stall_timeout), unless it is
    /// [busy](Self::busy_with) with long work.
    pub stalled_at: Option<LogId>,
    /// On the leader: the progress of all members, including itself.
    pub progress: Vec<Progress>,
    /// The members that have refused the connections of this server, or have not responded to it,
    /// for two election timeouts.
    ///
    /// A leader contacts all members, and a voter without a leader the other voters. For all other
    /// members, a server without a leader knows only the failures that its transport reports. A
    /// follower lists at most its leader: use [`Raft::progress`](crate::Raft::progress) there.
    pub silent: Vec<NodeId>,
    /// The errors of the transport that explain the [`silent`](Self::silent) members, or a missing
    /// leader.
    pub transport_error: Option<String>,
    /// The servers that have lost their disks and are not back yet, with what each one waits for.
    /// The members and the server itself know this.
    pub lost_disks: Vec<LostDisk>,
    /// What this server knows about the [witness](crate::guide::witness). `None` if the cluster has
    /// none, and this server would add none.
    pub witness: Option<WitnessStatus>,
    /// The time since which this leader commits with the witness instead of the other server.
    pub alone_since: Option<std::time::SystemTime>,
    /// Set when this server knows that the cluster has removed it. It then rejects all requests.
    pub removed: Option<Removed>,
    /// The reason why this server is not part of a cluster yet, if
    /// [`Config::cluster`](crate::Config::cluster) lists servers. The server retries automatically.
    pub join_error: Option<JoinError>,
    /// Whether the node is idle and sleeps (is quiesced), so that it sends no heartbeats. A node in
    /// a [`Host`](crate::Host) does so while its group has no traffic. Every request wakes it.
    pub is_asleep: bool,
    /// Counters since the node started.
    pub counters: Counters,
    /// The reason why the node has stopped, or `None` while it runs.
    pub stop_reason: Option<StopReason>,
    /// Whether this server has received the state of the cluster. Later changes of the membership
    /// do not matter: the state machine of a member may lag behind.
    pub(crate) has_joined: bool,
    /// Whether this server has restarted or was cut off, and has not yet applied what the leader
    /// had committed at their first contact.
    pub(crate) is_catching_up: bool,
    pub(crate) impairment: Option<Impairment>,
    /// The reason why the leader commits nothing.
    pub(crate) commit_stall: Option<String>,
    pub(crate) has_diverged: bool,
    /// Whether the state machine has not returned from a command for long, also if it is busy.
    pub(crate) is_busy_for_long: bool,
    /// What the state machine has to say about the last backup that it has checked.
    pub(crate) restore_notice: Option<String>,
    /// Converts between the positions in this status and the entries of the log.
    pub(crate) positions: Positions,
}

impl Status {
    /// Returns the status of a server without data.
    pub(crate) fn new(id: NodeId) -> Self {
        Self {
            id,
            cluster: ClusterId::NIL,
            role: RaftRole::Follower,
            term: 0,
            leader: None,
            no_leader_since: None,
            disk_stalled_since: None,
            disk_space: DiskSpace::Enough,
            has_corrupt_files: false,
            is_overloaded: false,
            can_serve: false,
            membership: Membership::default(),
            last: LogId::default(),
            base: LogId::default(),
            log_bytes: 0,
            snapshot_bytes: 0,
            commit: 0,
            applied: 0,
            snapshot: LogId::default(),
            snapshot_error: None,
            comparison: None,
            migration_error: None,
            pending_migration: None,
            pending_expiry: None,
            busy_with: None,
            restore: None,
            stalled_at: None,
            progress: Vec::new(),
            silent: Vec::new(),
            transport_error: None,
            lost_disks: Vec::new(),
            witness: None,
            alone_since: None,
            removed: None,
            counters: Counters::default(),
            join_error: None,
            is_asleep: false,
            stop_reason: None,
            has_joined: false,
            is_catching_up: false,
            impairment: None,
            commit_stall: None,
            has_diverged: false,
            is_busy_for_long: false,
            restore_notice: None,
            positions: Positions::default(),
        }
    }

    /// Returns the id of the witness, if it cannot give this server a quorum.
    #[cfg(feature = "operator")]
    pub(crate) fn useless_witness(&self) -> Option<RaftId> {
        let cannot_vote = self.witness.as_ref().is_some_and(WitnessStatus::cannot_vote);
        if cannot_vote && self.alone_since.is_none() { self.membership.witness() } else { None }
    }

    /// Returns whether this server can serve requests, and why not.
    ///
    /// A server that cannot take snapshots serves requests; see
    /// [`snapshot_error`](Self::snapshot_error).
    #[must_use]
    pub fn health(&self) -> Health {
        // Several problems can exist at once. Those of the node itself take precedence.
        if let Some(reason) = &self.stop_reason {
            return Health::Stopped(reason.clone());
        }
        if let Some(removed) = self.removed {
            return Health::Removed(removed);
        }
        if let Some(at) = self.stalled_at {
            return Health::StateMachineStalled { at };
        }
        if self.impairment == Some(Impairment::Executor) {
            return Health::ExecutorStalled;
        }
        if self.has_diverged {
            return Health::Diverged;
        }
        if self.is_busy_for_long
            && let Some(work) = &self.busy_with
        {
            return Health::Busy { work: work.clone() };
        }

        if self.member().is_none() || !self.has_joined {
            return Health::Joining(self.join_problem());
        }
        self.member_health()
    }

    /// Returns this server's entry in the membership.
    #[must_use]
    pub fn member(&self) -> Option<&Member> {
        self.membership.member(self.id)
    }

    /// Returns the [`silent`](Self::silent) members, except those that have lost their disks. The
    /// empty server at such an address rejects connections, which is no fault of the transport.
    pub(crate) fn silent_without_cause(&self) -> Vec<NodeId> {
        let has_lost_disk = |id| self.lost_disks.iter().any(|lost| lost.old_id == Some(id));
        self.silent.iter().copied().filter(|&id| !has_lost_disk(id)).collect()
    }

    /// Returns why this server has not finished joining, if the reason is known.
    fn join_problem(&self) -> Option<JoinError> {
        let is_accepted = !self.cluster.is_nil();

        // Prefer the report of a lost disk, because the rejection in `join_error` does not say
        // whether a person must act.
        if !is_accepted
            && let Some(lost) = self.lost_disks.iter().find(|lost| lost.old_id.is_some())
        {
            return Some(JoinError::LostDisk(lost.clone()));
        }
        if let Some(error) = &self.join_error {
            return Some(error.clone());
        }
        is_accepted.then_some(JoinError::CatchingUp)
    }

    /// Returns the health of a running server that has joined its cluster.
    fn member_health(&self) -> Health {
        if let Some(Impairment::Disk { since }) = self.impairment {
            return Health::DiskStalled { since };
        }
        if let Some(no_leader_since) = self.no_leader_since {
            // A stalled disk may be the reason why there is no leader.
            return match self.disk_stalled_since {
                Some(since) => Health::DiskStalled { since },
                None => Health::NoLeader { since: no_leader_since },
            };
        }

        if let Some(cause) = &self.commit_stall {
            return Health::CommitsStalled { cause: cause.clone() };
        }

        match self.impairment {
            Some(Impairment::LeaderUnreachable) => Health::LeaderUnreachable,
            Some(Impairment::Lag) => Health::CatchingUp,
            _ if self.is_catching_up => Health::CatchingUp,
            _ => Health::Ready,
        }
    }
}

/// The reason why a server cannot serve requests that other servers can serve.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Impairment {
    Disk { since: Instant },
    Executor,
    Lag,
    LeaderUnreachable,
}

/// How much space is left on the disk of the log; see
/// [the guide](crate::guide::full_disk#how-the-space-is-divided).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum DiskSpace {
    /// There is enough space, or the store does not report it.
    Enough,
    /// The server stores no further commands until it has space again.
    Full,
    /// Even after a compaction, two more snapshots and four segments of the log would not fit. The
    /// server is healthy, but takes more snapshots.
    Low,
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Enough => "the disk has enough space again",
            Self::Full => {
                "the disk is full, so this server stores no commands until it has space; \
                 see kontiki::guide::full_disk"
            }
            Self::Low => {
                "the disk is nearly full; enlarge it, or delete data; \
                 see kontiki::guide::full_disk"
            }
        })
    }
}

/// A step of the restore of a backup in a running cluster, in the order in which they happen.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum RestoreStep {
    /// This server receives and verifies the backup. Commands continue, and the other servers do
    /// not know of the restore yet.
    Receiving,
    /// The backup passes through the log, and is loaded. The cluster rejects commands.
    Replacing,
    /// The backup has replaced the state.
    Done {
        /// The position from which the new state is in force.
        at: LogId,
    },
    /// The restore has failed or was interrupted. The old state stays.
    Cancelled,
}

impl fmt::Display for RestoreStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Receiving => f.write_str("receiving a backup to restore; commands continue"),
            Self::Replacing => f.write_str("restoring a backup; commands are rejected meanwhile"),
            Self::Done { at } => write!(f, "restored a backup at position {at}"),
            Self::Cancelled => {
                f.write_str("cancelled the restore of a backup; the old state stays")
            }
        }
    }
}

/// The readiness of a node to serve requests.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Health {
    /// The disk does not respond, or is much slower than those of a quorum. If the disks of all
    /// servers are slow, they stay `Ready` while they have a leader.
    DiskStalled {
        /// The beginning of the first slow operation.
        since: Instant,
    },
    /// The server is not part of a cluster yet, or has not received the state of the cluster.
    /// Contains the error of the last attempt to join.
    Joining(Option<JoinError>),
    /// No leader is known. Requests wait for an election.
    NoLeader {
        /// The time at which the node lost contact to the last leader.
        since: Instant,
    },
    /// The server is a member, reaches the leader, and keeps up with it.
    Ready,
    /// The cluster has removed this server.
    Removed(Removed),
    /// The state machine does not return from a command, for example because of a deadlock. Restart
    /// the process. If all servers hang at this command, `kontiki data recover --skip` drops it.
    StateMachineStalled {
        /// The position of the command.
        at: LogId,
    },
    /// The node has stopped.
    Stopped(StopReason),
    /// The server knows the leader, but has not applied what it has missed during a restart or a
    /// partition, or is half a [request timeout](crate::Config::request_timeout) behind.
    CatchingUp,
    /// The server receives the messages of the leader, but its own messages get no response. A
    /// firewall may block one direction.
    LeaderUnreachable,
    /// The task of the node has not run for an election timeout, and for at least a second. No
    /// thread runs its executor, or other tasks block all threads.
    ExecutorStalled,
    /// A quorum has [another state](crate::guide::divergence) than this server. It serves no reads,
    /// commands and backups until it has loaded that state.
    Diverged,
    /// The state machine has been [busy](Status::busy_with) with one command for
    /// [`Config::apply_stall_timeout`](crate::Config::apply_stall_timeout). Do not restart the
    /// process, because the work would begin again.
    Busy {
        /// The description of the work.
        work: String,
    },
    /// The leader has committed none of its pending entries for a
    /// [request timeout](crate::Config::request_timeout), for example because a proxy refuses a
    /// large message. Full disks are no such cause, because their servers still serve reads.
    CommitsStalled {
        /// The voters that do not store the entries, with the errors of the leader's transport.
        cause: String,
    },
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy { work } => f.write_str(work),
            Self::CatchingUp => f.write_str("catching up with the leader"),
            Self::CommitsStalled { cause } => write!(f, "nothing can commit: {cause}"),
            Self::DiskStalled { .. } => f.write_str("waiting for the disk"),
            Self::Diverged => f.write_str(DIVERGED),
            Self::ExecutorStalled => f.write_str(EXECUTOR_STALLED),
            Self::Joining(None) => f.write_str(
                "not part of a cluster yet; unless the server has just started, \
                 list the other servers in Builder::cluster, \
                 or call Builder::single_server for a cluster of one server",
            ),
            Self::Joining(Some(error)) => write!(f, "joining a cluster: {}", Chain(error)),
            Self::LeaderUnreachable => f.write_str("the leader does not respond to this server"),
            Self::NoLeader { .. } => f.write_str("waiting for a leader"),
            Self::Ready => f.write_str("ready"),
            Self::Removed(removed) => write!(f, "{removed}"),
            Self::StateMachineStalled { at } => {
                write!(f, "the state machine does not return from the command {at}")
            }
            Self::Stopped(reason) => write!(f, "{}", Chain(reason)),
        }
    }
}

/// The error of [`Raft::ready`] and [`Raft::wait_until`].
///
/// [`Raft::ready`]: crate::Raft::ready
/// [`Raft::wait_until`]: crate::Raft::wait_until
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("the node did not reach the expected state: {health}")]
#[non_exhaustive]
pub struct WaitError {
    /// The state of the node at the end.
    pub health: Health,
}

/// The role of a node in a term.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_enums, reason = "Raft has no other role")]
pub enum RaftRole {
    /// Requests votes or pre-votes.
    Candidate,
    /// Follows a leader, or waits for one.
    Follower,
    /// Leads the cluster.
    Leader,
}

/// The replication progress and the health of a member, as the leader knows them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Progress {
    /// The id of the member.
    pub id: NodeId,
    /// The last position that the member is known to have. It is 0 until the member has
    /// acknowledged an entry to this leader, whatever its log contains.
    pub matched: u64,
    /// The term of this position, or 0 if it is not in the leader's log.
    pub matched_term: u64,
    /// `true` if the leader received a message from the member within the last election timeout.
    pub recently_active: bool,
    /// The time since the last message of the member, or since the start of the leader if there was
    /// none.
    pub silent_for: Duration,
    /// The health, by the settings of [`AutopilotConfig`](crate::membership::AutopilotConfig).
    pub health: ServerHealth,
    /// The time for which the member has been healthy or unhealthy.
    pub unchanged_for: Duration,
    /// `true` while the leader is sending a snapshot to the member.
    pub snapshot: bool,
    /// The number of bytes of that snapshot that were sent.
    pub sent_bytes: u64,
    /// The size of that snapshot in bytes.
    pub snapshot_bytes: u64,
}

/// Counters since the node started.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Counters {
    /// Elections that this server has started, because it had no contact to a leader. A server that
    /// cannot reach a quorum starts one after the other.
    pub elections: u64,
    /// Messages and connections that were rejected because they came from another cluster or
    /// group, or were meant for another server.
    pub misdirected: u64,
    /// Requests to join that the [join policy](crate::JoinPolicy) rejected.
    pub rejected_joins: u64,
    /// Requests from servers that are not members.
    pub rejected_requests: u64,
    /// Messages that no correct peer sends, and responses from servers that are not members.
    pub malformed: u64,
    /// Received messages that were dropped because too many were pending.
    pub overflowed: u64,
    /// Messages that the transport could not send.
    pub send_failures: u64,
    /// Snapshots that could not be written, read or removed. The node retries later.
    pub snapshot_failures: u64,
    /// Snapshots taken.
    pub snapshots_taken: u64,
    /// Snapshots installed from a leader.
    pub snapshots_installed: u64,
    /// Writes to the log store. One write contains all entries that are pending when it starts.
    pub log_writes: u64,
    /// The total duration of these writes.
    pub log_write_time: Duration,
    /// Commands and other log entries that this server has committed as leader.
    pub commits: u64,
    /// The total time that they have waited for a quorum.
    pub commit_time: Duration,
    /// Commands and other log entries applied.
    pub entries_applied: u64,
    /// [Comparisons](crate::guide::divergence) of this server's state with that of another server.
    pub state_comparisons: u64,
    /// Those comparisons in which any states differed.
    pub state_differences: u64,
    /// Reads that this leader confirmed without messages, because
    /// [`Config::lease_reads`](crate::Config::lease_reads) is set.
    pub lease_reads: u64,
    /// Completed passes of [scrubbing](crate::Config::scrub_every).
    pub scrubs: u64,
    /// Corrupt files that this node has found while it ran.
    pub corrupt_files: u64,
}
