//! Why a node does not continue with the state that it has stored, and what an operator can do.

use super::operations::StartError;
use crate::common::id::{LogId, NodeId};
use crate::storage::StorageError;

/// The state in a database does not belong to the log of this server. The node has changed neither
/// of them. See [`StateMachine::sync`](crate::StateMachine::sync).
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseMismatch {
    /// A new server of a cluster with several servers has a database that already has content.
    #[error(
        "the database has content that the other servers lack; start a single server with it and \
         let the others join, or give this server an empty database"
    )]
    NotEmpty,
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

impl StartError {
    /// Adds to the report of corrupt data what an operator must do. The stores cannot say this,
    /// because a running node replaces a corrupt snapshot by itself.
    pub(crate) fn with_advice(mut self) -> Self {
        if let Self::DataDir { source, .. } | Self::Storage(source) = &mut self
            && let StorageError::Corrupt { reason, .. } = source
            // The data of a later release is intact.
            && !reason.starts_with("unknown format version")
        {
            *reason = format!("{reason}; {RESET}");
        }
        self
    }
}

/// The advice for a server whose data is corrupt or incomplete. It must not return with an old copy
/// of its files, because it would have forgotten votes and acknowledged entries.
pub(crate) const RESET: &str = "if the other servers have a quorum, run `kontiki data reset` on \
                                this one, and start it again; otherwise, recover the cluster \
                                from another server, or restore a backup";
