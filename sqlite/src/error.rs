//! Errors, and whether all servers get them for the same command.

use std::fmt::Display;
use std::path::PathBuf;

use kontiki::BoxError;
use rusqlite::ErrorCode;

/// An error of the database, or of a command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The database could not be opened again after it was replaced. The node has stopped with the
    /// reason.
    #[error("the database is closed after a failure of the disk; open it again")]
    Closed,
    /// This process or another one has opened the database already.
    #[error("the database {} is in use", path.display())]
    InUse {
        /// The database.
        path: PathBuf,
    },
    /// The database cannot be opened.
    #[error("cannot open the database {}", path.display())]
    Open {
        /// The database.
        path: PathBuf,
        /// The cause.
        source: BoxError,
    },
    /// A command has failed for this reason, and has changed nothing.
    #[error("the command was rejected: {0}")]
    Rejected(String),
    /// An error of SQLite.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
}

impl Error {
    /// Creates the error with which `apply` rejects a command. Never pass it an error of the
    /// database: other servers may not get this one.
    pub fn rejected(reason: impl Display) -> Self {
        Self::Rejected(reason.to_string())
    }

    /// Returns the reason if the command itself has caused this error. Errors of a disk, of locks
    /// and of memory occur on one server only, and so may unknown ones.
    pub(crate) fn into_rejection(self) -> Result<String, Self> {
        use ErrorCode::{
            AuthorizationForStatementDenied, ConstraintViolation, ParameterOutOfRange, TooBig,
            TypeMismatch, Unknown,
        };
        let code = match &self {
            Self::Rejected(reason) => return Ok(reason.clone()),
            Self::Sqlite(rusqlite::Error::SqliteFailure(error, _)) => error.code,
            // Invalid SQL, or a value of another type.
            Self::Sqlite(error) => return Ok(error.to_string()),
            Self::Closed | Self::InUse { .. } | Self::Open { .. } => return Err(self),
        };
        match code {
            // `Unknown` is `SQLITE_ERROR`, for example for a missing table.
            AuthorizationForStatementDenied
            | ConstraintViolation
            | ParameterOutOfRange
            | TooBig
            | TypeMismatch
            | Unknown => Ok(self.to_string()),
            _ => Err(self),
        }
    }
}

impl From<Error> for kontiki::Error {
    fn from(error: Error) -> Self {
        BoxError::from(error).into()
    }
}
