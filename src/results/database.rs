//! Startup errors for stored state that is corrupt or does not match the log, with advice for
//! operators.

use crate::common::id::{LogId, NodeId};

/// The state in a database does not belong to the log of this server. The node has changed neither
/// of them. See [`StateMachine::sync`](crate::StateMachine::sync).
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseMismatch {
    /// The log has lost its last entries, or the database comes from elsewhere. If this server
    /// voted, it could elect a leader that lacks committed commands.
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
    /// The database was written by another server. Two servers that share a database would apply
    /// each command twice.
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
    /// The database was deleted, is an old copy, or has lost changes despite an fsync. The node
    /// cannot replay the missing commands, so continuing would leave a gap in the state.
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
    /// The database has [data from before kontiki](crate::StateMachine::has_existing_data), but
    /// this server would form a cluster with others, join one, or load the state of one.
    #[error("the database has content that the other servers lack; {REPLICATE_EXISTING}")]
    NotEmpty,
}

/// The advice for a server with data from before kontiki.
pub(crate) const REPLICATE_EXISTING: &str = "start a single server with it and an empty data \
    directory, and let the others join, or give this server an empty database (see \"Existing \
    data\" in kontiki::guide::own_database)";
/// The advice for a server whose data is corrupt or incomplete. The server must not restart from an
/// old copy of its files, because it would have forgotten votes and acknowledged entries.
pub(crate) const RESET: &str = "if the other servers have a quorum, run `kontiki data reset` on \
                                this one, and start it again; otherwise, recover the cluster \
                                from another server, or restore a backup";
