//! The error of operations on groups.

use crate::common::id::{GroupId, NodeId};
use crate::membership::Member;
use crate::results::operations::{ProposeError, ReadError};

/// The error of an operation of a [`Host`](crate::Host) on a group.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// This server has no replica of the group. Forward the request to the first of the `servers`.
    #[error("group {group} is on other servers: {}", names(servers))]
    Elsewhere {
        /// The group.
        group: GroupId,
        /// The servers that have a replica. [`Member::metadata`] may contain an address of the
        /// application.
        servers: Vec<Member>,
    },
    /// There already is a group with this number. Another server or an earlier start may have
    /// created it, so an application can usually treat this as success.
    #[error("group {group} exists already")]
    Exists {
        /// The group.
        group: GroupId,
    },
    /// The request is invalid.
    #[error("{reason}")]
    Invalid {
        /// The reason.
        reason: String,
    },
    /// There is no such group, as far as this server knows. If another server has just created it,
    /// retry after `ensure_linearizable` on [`Host::raft`](crate::Host::raft).
    #[error("there is no group {group}")]
    NotFound {
        /// The group.
        group: GroupId,
    },
    /// The replica of this server does not run. After a start, this is also the error for unknown
    /// groups, until the server has read the current list of groups. Wait for
    /// [`Host::ready`](crate::Host::ready) then.
    #[error("group {group} is not open on this server: {reason}")]
    NotOpen {
        /// The group.
        group: GroupId,
        /// The reason, for example that it is still being opened.
        reason: String,
    },
    /// The change of the catalog failed. Retry after [`ProposeError::StateReplaced`], which occurs
    /// while a moving group that has lost all its new replicas is placed again.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The group did not reach the requested state in time. The servers continue to work on it.
    #[error("the change of group {group} is still in progress; `kontiki groups` shows it")]
    Pending {
        /// The group.
        group: GroupId,
    },
    /// The catalog could not be read. A creation or a move may have begun before.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// No kind with this name was passed to [`HostBuilder::kind`](crate::host::HostBuilder::kind).
    #[error(
        "there is no kind of groups with the name {kind:?}; register the same kinds on all servers"
    )]
    UnknownKind {
        /// The name.
        kind: String,
    },
    /// The server is not a member of the cluster.
    #[error("{server} is not a server of this cluster")]
    UnknownServer {
        /// The server.
        server: NodeId,
    },
    /// The state of the group has another type.
    #[error("the state of group {group} has another type")]
    WrongState {
        /// The group.
        group: GroupId,
    },
}

fn names(servers: &[Member]) -> String {
    servers.iter().map(Member::label).collect::<Vec<_>>().join(", ")
}
