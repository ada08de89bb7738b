//! Classifies the error of a command as deterministic, local to this server, or ambiguous.
//!
//! A server must never reject a command for a local error, because its peers would apply the
//! command, and the replicas would diverge. It must not stop for a deterministic error, because all
//! servers would stop.

use rusqlite::ffi;

use super::rules::{Effects, Rules};
use crate::Error;
use crate::error::{
    WRONG_ARGUMENTS, extended_code, is_deterministic, lacks_extension, message, primary_code,
};
use crate::response::Rejection;

/// Why a command was rolled back.
#[derive(Debug)]
pub(super) enum Failure {
    /// The error may be deterministic or local. The outcomes of the peers decide.
    Ambiguous(Rejection),
    /// `SQLITE_FULL`: either a disk is full, or an `AUTOINCREMENT` counter is exhausted.
    Full {
        error: rusqlite::Error,
        has_changed_sequence: bool,
    },
    Rejected(Rejection),
    /// The command must run again, after the commands before it are committed.
    Retry(Retry),
}

impl Failure {
    /// Returns whether a lack of disk space could explain this failure, also if `apply` has ignored
    /// or wrapped the original error. The caller can only confirm that for the WAL, because SQLite
    /// has deleted its temporary files by now.
    pub(super) fn may_come_from_full_disk(&self) -> bool {
        match self {
            Self::Ambiguous(error) => {
                error.code == ENDED_TRANSACTION || primary_code(error.code) == ffi::SQLITE_ABORT
            }
            Self::Full { .. } => true,
            Self::Rejected(error) => error.reason.contains("database or disk is full"),
            Self::Retry(_) => false,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Retry {
    /// Retry in a separate transaction, because the commit of a batch has failed, or because the
    /// command needs empty caches.
    AloneInTransaction,
    /// Retry as the first command of a transaction. The command has caused a rollback, and may then
    /// have read a state without the earlier commands of its batch.
    FirstInTransaction,
    /// Retry a migration of data version 8 or 9 that has left a violation, and follow its
    /// `PRAGMA foreign_keys = ON`.
    WithCascades,
    WithoutForeignKeys,
}

/// Classifies the error of a replicated command by whether all servers get it.
///
/// A deterministic error rejects the command. A local error is returned as `Err`, and stops this
/// server. An ambiguous error may be either, so the server then queries its peers for their
/// outcomes.
pub(super) fn classify(error: Error, rules: &Rules, effects: &Effects) -> Result<Failure, Error> {
    // Handle the errors that do not come from SQLite, and unwrap those that do.
    let error = match error {
        Error::Rejected(reason) => return Ok(Failure::Rejected(Rejection::new(reason))),
        // A peer with another release may decode and apply the command.
        Error::Encoding(_) => return Ok(ambiguous_error(UNDECODABLE, error.to_string())),
        // The command was denied a virtual table module that the cluster may not use yet. Report
        // the same error as a server that lacks the module.
        Error::Sqlite(error)
            if effects.missing_module_error.is_some() && is_deterministic(&error) =>
        {
            rusqlite::Error::SqliteFailure(
                ffi::Error::new(ffi::SQLITE_ERROR),
                effects.missing_module_error.clone(),
            )
        }
        Error::Sqlite(error) => error,
        local_error => return Err(local_error),
    };

    // An error of rusqlite itself has no result code.
    let code = extended_code(&error).unwrap_or(0);
    let reason = describe(&error, rules, effects);
    // A peer may have a SQL function, collation or module that this server lacks.
    if peer_may_have_function(&error, code, rules) {
        return Ok(ambiguous_error(code, reason));
    }

    let is_extended_code = code != primary_code(code);
    match primary_code(code) {
        // Deterministic errors reject the command. A misuse gets a hint at its cause.
        ffi::SQLITE_MISUSE => {
            let reason = format!("{reason}, for example a statement that is only a comment");
            Ok(Failure::Rejected(Rejection { reason, code }))
        }
        _ if is_deterministic(&error) => Ok(Failure::Rejected(Rejection { reason, code })),
        // These codes may be local. The application's progress handler or SQL function may depend
        // on a clock. An abort can follow an earlier error that the application has ignored, which
        // may have been a conflict (deterministic) or a disk error (local).
        ffi::SQLITE_ABORT | ffi::SQLITE_INTERRUPT | ffi::SQLITE_SCHEMA => {
            Ok(ambiguous_error(code, reason))
        }
        // Commands can cause the extended corruption codes in an intact file: by deleting a row
        // that an FTS index lacks, with a non-deterministic function in an index, or by changing
        // `sqlite_sequence`.
        ffi::SQLITE_CORRUPT if is_extended_code => {
            let causes = "an index does not match its table, or the file is corrupt";
            Ok(ambiguous_error(
                code,
                format!("{reason}: {causes}; a full-text index may need a 'rebuild'"),
            ))
        }
        // Either the disk is full (local), or an `AUTOINCREMENT` counter is exhausted
        // (deterministic). The writer tells them apart later. It can err if temporary files have
        // filled the disks of a quorum, because SQLite deletes them before the space is measured. A
        // command that changes `sqlite_sequence`, or meets an exhausted counter, is then rejected
        // instead of waiting.
        ffi::SQLITE_FULL => {
            Ok(Failure::Full { error, has_changed_sequence: effects.changes_autoincrement })
        }
        // BUSY, CANTOPEN, CORRUPT, INTERNAL, IOERR, NOLFS, NOMEM, NOTADB, NOTFOUND, PERM, PROTOCOL
        // and READONLY come from this server's files, locks or memory, and so may unknown codes.
        // The peers apply the command, so rejecting it here would make the replicas diverge.
        _ => Err(error.into()),
    }
}

/// Returns whether `error`, with the result `code`, is about a SQL function, collation or module
/// that a peer may have, so that the peer would apply the command.
///
/// Older releases reject such a command at once. So each case counts only for the command formats
/// that those releases cannot apply.
fn peer_may_have_function(error: &rusqlite::Error, code: i32, rules: &Rules) -> bool {
    if lacks_extension(error) && !rules.is_legacy() {
        return true;
    }

    // A peer may have a variant with these arguments. SQLite also gives this error for a built-in
    // function that is disabled here because the cluster may not use it yet.
    primary_code(code) == ffi::SQLITE_ERROR
        && rules.is_version_8()
        && message(error).contains(WRONG_ARGUMENTS)
}

/// Returns the message of an error, with the reason for a refusal or with advice.
fn describe(error: &rusqlite::Error, rules: &Rules, effects: &Effects) -> String {
    let reason = error.to_string();
    let denials = ["not authorized", "is prohibited", "authorization denied"];
    if let Some(refusal) = &effects.refusal
        && denials.iter().any(|denial| reason.contains(denial))
    {
        return format!("not authorized: {refusal}");
    }
    if reason.contains("cannot VACUUM") && !rules.is_legacy() {
        return format!("{reason}; call `Database::vacuum` instead");
    }
    reason
}

pub(super) fn ambiguous_error(code: i32, reason: String) -> Failure {
    Failure::Ambiguous(Rejection { reason, code })
}

/// Codes for ambiguous errors that have no SQLite result code. Servers exchange them, so the values
/// must not change.
pub(super) const ENDED_TRANSACTION: i32 = -1;
pub(crate) const STEP_LIMIT_EXCEEDED: i32 = -2;
const UNDECODABLE: i32 = -3;
