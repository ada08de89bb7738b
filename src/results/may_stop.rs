//! The reasons why a server must not be stopped.

use crate::common::id::GroupId;
use crate::membership::WitnessStatus;

/// The reason why stopping a server could cause quorum loss; see
/// [`Raft::may_stop`](crate::Raft::may_stop).
///
/// Servers appear with their names, or with their addresses if they have no names.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum MayStopError {
    /// The quorum needs voters that respond, but lack log entries.
    #[error("the quorum needs voters that are still catching up: {}", servers.join(", "))]
    Behind {
        /// The voters that lack entries.
        servers: Vec<String>,
    },
    /// The voters are changing, for example in a joint configuration, or because a new voter is
    /// catching up.
    #[error("a membership change is in progress")]
    ChangeInProgress,
    /// A group of a [`Host`](crate::Host) needs this server.
    #[error("group {group} needs this server")]
    Group {
        /// The group.
        group: GroupId,
        /// The reason.
        source: Box<Self>,
    },
    /// No leader responds, so the state of the other voters is unknown.
    #[error("no leader responds, so the state of the other voters is unknown")]
    NoLeader,
    /// There is no quorum without this server, even if all other servers are healthy. Waiting does
    /// not help.
    #[error(
        "there is never a quorum without this server, because {}; \
         add voters, or accept an outage while it is stopped",
        if *voters == 1 { "it is the only voter" } else { "there are two voters and no witness" }
    )]
    NoRedundancy {
        /// The number of voters: 1 or 2.
        voters: usize,
    },
    /// This server is still opening its replica of a group, or does not know its groups yet.
    #[error("the replica is being opened")]
    Opening,
    /// The quorum needs voters that do not respond to the leader.
    #[error("the quorum needs voters that do not respond: {}", servers.join(", "))]
    Silent {
        /// The voters that do not respond.
        servers: Vec<String>,
    },
    /// A voter has [lost its disk](crate::guide::lost_disks), and no new voter has replaced it yet.
    #[error("{server} has lost its disk, and does not vote again yet")]
    VacantPlace {
        /// The voter.
        server: String,
    },
    /// The status of the witness is not [`Ready`](WitnessStatus::Ready).
    #[error("the quorum needs the witness, but {0}")]
    WitnessNotReady(WitnessStatus),
    /// A server has tested the store of the witness just now, and the test has failed.
    #[error("the quorum needs the witness, but {server} cannot use it: {reason}")]
    WitnessUnusable {
        /// The server that has run the test.
        server: String,
        /// The error of the store, or what is wrong with the record in it.
        reason: String,
    },
    /// The other voters would have to elect a leader, but too few of them reach each other.
    #[error("the quorum needs voters that do not reach the others: {}", servers.join(", "))]
    NotConnected {
        /// The voters that lack a link to another voter.
        servers: Vec<String>,
    },
    /// The quorum needs a voter whose disk is full or does not respond, or whose state machine
    /// hangs or is catching up.
    #[error("the quorum needs {server}, which {reason}")]
    NotWorking {
        /// The voter.
        server: String,
        /// What is wrong with it, for display.
        reason: String,
    },
    /// The server has [corrupt files](crate::guide::lost_disks#corruption) that it has not replaced
    /// yet. It can still be removed from the cluster, and may then be stopped.
    #[error(
        "the server has corrupt files, and may be unable to start again; \
         wait until it has replaced them, or remove it from the cluster first"
    )]
    CorruptFiles,
}

impl MayStopError {
    /// Returns `true` if the result stays the same until an operator adds servers or replicas.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Group { source, .. } => source.is_permanent(),
            other => matches!(other, Self::NoRedundancy { .. }),
        }
    }
}
