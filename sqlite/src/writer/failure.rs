//! Decides whether all servers get an error for the same command.
//!
//! A server must never reject a command for a reason of its own, because the others would apply it.
//! And it must not stop for an error of the command, because all servers would stop.

use rusqlite::ffi;

use super::guards::{Rules, Seen};
use crate::Error;
use crate::error::{extended_code, is_certain, lacks_extension, primary};
use crate::response::Rejection;

/// Why a command was undone.
#[derive(Debug)]
pub(super) enum Failure {
    /// The error may come from the command or from this server. Only the others can tell.
    Doubtful(Rejection),
    /// A disk is full, or an `AUTOINCREMENT` column, whose counter the command may have changed.
    Full {
        error: rusqlite::Error,
        has_changed_sequence: bool,
    },
    Rejected(Rejection),
    /// The command must run again, after the commands before it are committed.
    Retry(Retry),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Retry {
    /// A commit has failed for one of several commands, or the command needs empty caches.
    Alone,
    /// The command has ended the transaction, and may have seen that earlier ones were undone.
    First,
    WithoutForeignKeys,
}

/// Classifies the error of a command. Returns it if only this server has it.
pub(super) fn classify(error: Error, rules: &Rules, seen: &Seen) -> Result<Failure, Error> {
    let error = match error {
        Error::Rejected(reason) => return Ok(Failure::Rejected(Rejection::new(reason))),
        // Another release may be able to decode the command.
        Error::Encoding(_) => return Ok(doubt(UNDECODABLE, error.to_string())),
        Error::Sqlite(error) => error,
        other => return Err(other),
    };
    let (code, mut reason) = (extended_code(&error).unwrap_or(0), error.to_string());
    if let Some(refusal) = &seen.refusal
        && ["not authorized", "is prohibited", "authorization denied"]
            .iter()
            .any(|it| reason.contains(it))
    {
        reason = format!("not authorized: {refusal}");
    } else if reason.contains("cannot VACUUM") && matches!(rules, Rules::Envelope { .. }) {
        reason = format!("{reason}; call `Database::vacuum` instead");
    }
    match primary(code) {
        // The first release has rejected this at once, so a command without an envelope must be.
        _ if lacks_extension(&error) && matches!(rules, Rules::Envelope { .. }) => {
            Ok(doubt(code, reason))
        }
        ffi::SQLITE_MISUSE => {
            let reason = format!("{reason}, for example a statement that is only a comment");
            Ok(Failure::Rejected(Rejection { reason, code }))
        }
        _ if is_certain(&error) => Ok(Failure::Rejected(Rejection { reason, code })),
        // A progress handler or a function of the application may use a clock. An ignored error
        // that has ended the transaction may be a conflict, or come from the disk.
        ffi::SQLITE_ABORT | ffi::SQLITE_INTERRUPT | ffi::SQLITE_SCHEMA => Ok(doubt(code, reason)),
        // Commands cause these, too: by deleting a row that an FTS index lacks, with a function in
        // an index that is not deterministic, or by changing `sqlite_sequence`.
        ffi::SQLITE_CORRUPT if code != ffi::SQLITE_CORRUPT => {
            let causes = "an index does not match its table, or the file is corrupt";
            Ok(doubt(code, format!("{reason}: {causes}; a full-text index may need a 'rebuild'")))
        }
        ffi::SQLITE_FULL => Ok(Failure::Full { error, has_changed_sequence: seen.sequence }),
        // BUSY, CANTOPEN, CORRUPT, INTERNAL, IOERR, NOLFS, NOMEM, NOTADB, NOTFOUND, PERM, PROTOCOL
        // and READONLY come from a file, a lock or the memory, and so may codes of later versions.
        _ => Err(error.into()),
    }
}

pub(super) fn doubt(code: i32, reason: String) -> Failure {
    Failure::Doubtful(Rejection { reason, code })
}

/// Codes for doubts that have no result code of SQLite. Servers compare them.
pub(super) const ENDED_TRANSACTION: i32 = -1;
pub(crate) const STEP_LIMIT: i32 = -2;
const UNDECODABLE: i32 = -3;
