//! The errors of this crate.

use std::fmt::Display;
use std::path::PathBuf;

use kontiki::backup::RestoreError;
use kontiki::{BoxError, Outcome, ProposeError, ReadError};
use rusqlite::ffi;

/// An error of the database, or of a command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The database could not be opened again after it was replaced. The node has stopped with the
    /// reason.
    #[error("the database is closed after a failure of the disk; open it again")]
    Closed,
    /// A typed command has violated a constraint, and has changed nothing. For commands in bytes,
    /// [`response`](crate::response()) returns [`Rejected`](Self::Rejected) instead.
    #[error("the command was rejected: {message}")]
    #[non_exhaustive]
    Constraint {
        /// The kind of the constraint.
        kind: Constraint,
        /// The message of SQLite, for example `UNIQUE constraint failed: users.email`.
        message: String,
    },
    /// A typed command cannot be encoded and decoded again. It was not proposed.
    #[error("cannot convert a command or its response: {0}")]
    Encoding(String),
    /// A file cannot be imported or exported.
    #[error("the import or export of {} has failed", path.display())]
    File {
        /// The file that was to be imported or exported.
        path: PathBuf,
        /// The cause.
        source: BoxError,
    },
    /// This process or another one has opened the database already.
    #[error("the database {} is in use", path.display())]
    InUse {
        /// The database.
        path: PathBuf,
    },
    /// A read was cancelled, because it has let the WAL grow beyond
    /// [its limit](crate::Options::max_wal_bytes), or because the file was replaced. Retry it.
    #[error("the read was cancelled, because it has blocked a checkpoint or a restore too long")]
    Interrupted,
    /// A migration has failed on all servers, or cannot run yet. It has changed nothing.
    #[error("migration {number} has failed: {reason}")]
    Migration {
        /// The number of the migration, counted from 1.
        number: u32,
        /// The error of SQLite.
        reason: String,
    },
    /// The call needs a node, but none was started with this database.
    #[error("no node has been started with this database")]
    NotStarted,
    /// The database cannot be opened.
    #[error("cannot open the database {}", path.display())]
    Open {
        /// The database.
        path: PathBuf,
        /// The cause.
        source: BoxError,
    },
    /// The cluster has not applied a command, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The cluster has not confirmed a linearizable read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A command has failed for this reason, and has changed nothing.
    #[error("the command was rejected: {0}")]
    Rejected(String),
    /// The cluster has not accepted an imported file, or the outcome is unknown.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// An error of SQLite.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    /// During a [cleanup](kontiki::Raft::allow_cleanup), a command has changed more rows than the
    /// full disks can take at once. It has changed nothing.
    #[error(
        "the command was rejected, because the disks are nearly full: change at most {max_rows} \
         rows at once, where each row also counts for each index of its table"
    )]
    #[non_exhaustive]
    TooManyRows {
        /// The limit. A row counts once for its table, and once for each index of that table.
        max_rows: u32,
    },
    /// The list of migrations contradicts the history of the database. Nothing has run.
    #[error(
        "migration {number} of this release differs from the one that has run; restore its script \
         and its place in the list, or, if you have corrected it on purpose, declare that with \
         `Options::replaces_migration({number}, {checksum:#018x})`"
    )]
    #[non_exhaustive]
    ChangedMigration {
        /// The number of the first such migration, counted from 1.
        number: u32,
        /// The checksum of the script that has run, for
        /// [`Options::replaces_migration`](crate::Options::replaces_migration).
        checksum: u64,
    },
}

impl Error {
    /// Creates the error with which `apply` rejects a command. Never pass it a database error: if
    /// the error is local, such as a full disk, the other servers apply the command, and the
    /// replicas diverge.
    pub fn rejected(reason: impl Display) -> Self {
        Self::Rejected(reason.to_string())
    }

    /// Returns whether the command has changed the database, if this is an error of
    /// [`propose`](crate::Sqlite::propose) or [`propose_once`](crate::Sqlite::propose_once).
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Propose(error) => error.outcome(),
            Self::Restore(_) => Outcome::Unknown,
            _ => Outcome::NotApplied,
        }
    }

    /// Returns the kind of the violated constraint, if that is the error.
    #[must_use]
    pub fn constraint(&self) -> Option<Constraint> {
        match self {
            Self::Constraint { kind, .. } => Some(*kind),
            Self::Sqlite(error) => Constraint::from_code(extended_code(error)?),
            _ => None,
        }
    }

    /// Returns whether a constraint was violated.
    #[must_use]
    pub fn is_constraint(&self) -> bool {
        self.constraint().is_some()
    }
}

impl From<Error> for kontiki::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Propose(error) => error.into(),
            Error::Read(error) => error.into(),
            error => BoxError::from(error).into(),
        }
    }
}

/// The kind of a violated constraint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Constraint {
    /// A `CHECK` constraint.
    Check,
    /// A foreign key.
    ForeignKey,
    /// A `NOT NULL` constraint.
    NotNull,
    /// Any other constraint, such as the type of a column in a `STRICT` table.
    Other,
    /// A trigger has called `RAISE`.
    Trigger,
    /// A `UNIQUE` constraint or a primary key.
    Unique,
}

impl Constraint {
    /// Returns the constraint that an extended result code reports.
    pub(crate) fn from_code(code: i32) -> Option<Self> {
        match code {
            ffi::SQLITE_CONSTRAINT_CHECK => Some(Self::Check),
            ffi::SQLITE_CONSTRAINT_FOREIGNKEY => Some(Self::ForeignKey),
            ffi::SQLITE_CONSTRAINT_NOTNULL => Some(Self::NotNull),
            // Not a constraint: rusqlite reports each error of a user-defined function with this
            // code.
            ffi::SQLITE_CONSTRAINT_FUNCTION => None,
            ffi::SQLITE_CONSTRAINT_TRIGGER => Some(Self::Trigger),
            ffi::SQLITE_CONSTRAINT_PRIMARYKEY
            | ffi::SQLITE_CONSTRAINT_ROWID
            | ffi::SQLITE_CONSTRAINT_UNIQUE => Some(Self::Unique),
            _ => (primary_code(code) == ffi::SQLITE_CONSTRAINT).then_some(Self::Other),
        }
    }
}

/// Returns the extended result code, unless the error comes from rusqlite itself.
pub(crate) fn extended_code(error: &rusqlite::Error) -> Option<i32> {
    match error {
        rusqlite::Error::SqlInputError { error, .. } | rusqlite::Error::SqliteFailure(error, _) => {
            Some(error.extended_code)
        }
        _ => None,
    }
}

/// Returns the primary result code of an extended one.
pub(crate) fn primary_code(code: i32) -> i32 {
    code & 0xff
}

/// Returns whether an error has this primary result code.
pub(crate) fn has_code(error: &rusqlite::Error, code: i32) -> bool {
    extended_code(error).map(primary_code) == Some(code)
}

/// Returns whether an error is deterministic: it depends only on the statement and the content of
/// the database, so all servers get it.
pub(crate) fn is_deterministic(error: &rusqlite::Error) -> bool {
    // Errors without a result code come from rusqlite itself, such as a wrong type or a missing
    // row.
    extended_code(error).is_none_or(|code| {
        matches!(
            primary_code(code),
            ffi::SQLITE_AUTH
                | ffi::SQLITE_CONSTRAINT
                | ffi::SQLITE_ERROR
                // Unlike BUSY, LOCKED is a conflict between two statements of the same command.
                | ffi::SQLITE_LOCKED
                | ffi::SQLITE_MISMATCH
                | ffi::SQLITE_MISUSE
                | ffi::SQLITE_RANGE
                | ffi::SQLITE_TOOBIG
        )
    })
}

/// Returns whether the connection lacks a function, a collation or a module. SQLite has no result
/// code for that.
pub(crate) fn lacks_extension(error: &rusqlite::Error) -> bool {
    const MESSAGES: [&str; 6] = [
        "no such collation sequence",
        "no such function",
        "no such module",
        "no such tokenizer",
        "unknown function",
        "unknown tokenizer",
    ];
    has_code(error, ffi::SQLITE_ERROR) && MESSAGES.iter().any(|text| message(error).contains(text))
}

/// Returns the message of SQLite, without the statement.
pub(crate) fn message(error: &rusqlite::Error) -> &str {
    match error {
        rusqlite::Error::SqlInputError { msg, .. }
        | rusqlite::Error::SqliteFailure(_, Some(msg)) => msg.as_str(),
        _ => "",
    }
}

/// The error for a function that exists only with other arguments, or is built in and hidden.
pub(crate) const WRONG_ARGUMENTS: &str = "wrong number of arguments";
/// The advice for a server whose database is corrupt or differs.
pub(crate) const RESET_ADVICE: &str = "\
    if the other servers are healthy, stop this one, run `kontiki data reset`, and start it again; \
    otherwise, restore a backup";
