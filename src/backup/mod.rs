//! Backups in the archive format of HashiCorp Nomad.
//!
//! [`Raft::backup`](crate::Raft::backup) writes a backup of a running cluster. The module
//! `recovery` creates a new cluster from it. For a cluster with many groups,
//! [`Host::backup`](crate::Host::backup) writes a directory of such backups.

use std::io;
use std::sync::Arc;

pub(crate) mod archive;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) mod directory;
mod format;

use crate::results::operations::{ProposeError, ReadError, SnapshotError};
use crate::storage::StorageError;

/// The error of [`Raft::backup`](crate::Raft::backup).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The backup cannot be written.
    #[error("cannot write the backup")]
    Io(#[from] Arc<io::Error>),
    /// This server did not receive the latest commands before the timeout.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// No snapshot could be taken.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The snapshot cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The error of restoring a backup.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The backup is invalid or cannot be read. The state is unchanged.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// Another backup, or a command that a new leader accepted, has ended the restore. The
    /// state is unchanged.
    #[error("the restore was interrupted by a leader change or another backup; retry it")]
    Interrupted,
    /// The stores contain data of a server. Only for new clusters.
    #[error("the directory or store already contains the data of a server")]
    NotEmpty,
    /// A part of the backup was not accepted. The state is unchanged, unless the error is
    /// [`ProposeError::Unknown`].
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The state machine does not accept the state, for example because the backup belongs to
    /// another application. The state is unchanged.
    #[error("the state machine does not accept the backup: {reason}")]
    Rejected {
        /// The error of the state machine.
        reason: String,
    },
    /// The backup cannot be written to the disk of this server. The state is unchanged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The witness of the old cluster cannot be [retired](crate::recovery::OldWitness), so nothing
    /// was restored. Only for new clusters.
    #[error("cannot retire the witness of the old cluster: {reason}")]
    Witness {
        /// The reason.
        reason: String,
    },
}

/// The error of reading a backup.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// The archive is corrupt, or is no backup of a kontiki cluster.
    #[error("invalid backup: {reason}")]
    Invalid {
        /// The reason.
        reason: String,
    },
    /// The archive cannot be read.
    #[error("cannot read the backup")]
    Io(#[from] Arc<io::Error>),
}

impl ArchiveError {
    fn invalid(reason: impl Into<String>) -> Self {
        Self::Invalid { reason: reason.into() }
    }
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}
