//! Why a node does not continue with the state that its state machine has stored.

use crate::common::id::{LogId, NodeId};

/// The state in a database does not belong to the log of this server. The node has changed neither
/// of them. See [`StateMachine::sync`](crate::StateMachine::sync).
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseMismatch {
    /// The log has lost its end, or the database comes from elsewhere.
    #[error(
        "the database has the command {applied}, but the log of this server does not, and ends at \
         {last}; if other servers have the command, run `kontiki data reset` and join again"
    )]
    NotInLog {
        /// The position of the database.
        applied: LogId,
        /// The last position of the log.
        last: LogId,
    },
    /// The database was written by another server.
    #[error(
        "the database belongs to server {owner}, not {id}; give each server its own; if the data \
         directory was mounted late, start this server again while the others run, or run \
         `kontiki data reset`"
    )]
    OtherOwner {
        /// The server that has written the database.
        owner: NodeId,
        /// This server.
        id: NodeId,
    },
    /// The database was deleted, is an old copy, or has lost changes that it had synced.
    #[error(
        "the database is at {applied}, but the log of this server continues only after {needed}; \
         put the current database back, or run `kontiki data reset` and join again"
    )]
    TooOld {
        /// The position of the database.
        applied: LogId,
        /// The oldest position from which the node can continue.
        needed: LogId,
    },
}
