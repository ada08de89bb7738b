//! Finds a corrupt file before it reaches another server or a backup.

use kontiki::BoxError;
use rusqlite::{Connection, ffi};

use crate::error::extended_code;

/// The pages of a file do not form valid tables and indexes.
#[derive(Debug, thiserror::Error)]
#[error("the database is corrupt: {0}")]
pub(crate) struct Corrupt(pub(crate) String);

/// Checks the structure of all pages. SQLite has no checksums, so a changed value in a well-formed
/// page is not detected.
///
/// The check ignores faults that commands can cause: a violated constraint, or a full-text index
/// that does not match its table. All servers would have such a fault, so none could send a
/// snapshot.
pub(crate) fn check(connection: &Connection) -> Result<(), BoxError> {
    connection.pragma_update(None, "ignore_check_constraints", true)?;
    // SQLite checks the structure first, and reports its faults below this heading.
    match connection.query_row("PRAGMA main.quick_check(1)", [], |row| row.get::<_, String>(0)) {
        Ok(result) => match result.strip_prefix("*** in database main ***") {
            // An unused page only wastes space.
            Some(fault) if !fault.contains("never used") => {
                Err(Corrupt(fault.trim().into()).into())
            }
            _ => Ok(()),
        },
        Err(error) if is_corruption(&error) => Err(Corrupt(error.to_string()).into()),
        Err(error) => match extended_code(&error) {
            Some(ffi::SQLITE_CORRUPT_VTAB) => Ok(()),
            Some(code) if crate::error::primary_code(code) == ffi::SQLITE_ERROR => {
                tracing::warn!(%error, "the integrity of the database cannot be checked");
                Ok(())
            }
            _ => Err(error.into()),
        },
    }
}

/// Returns whether an error proves that the file is corrupt. Extended codes such as
/// `SQLITE_CORRUPT_VTAB` do not, because a command can cause them in an intact file.
pub(crate) fn is_corruption(error: &rusqlite::Error) -> bool {
    matches!(extended_code(error), Some(ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB))
}
