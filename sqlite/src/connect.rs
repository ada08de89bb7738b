//! Opens connections, and copies a database between two of them.

use std::path::Path;
use std::sync::Arc;

use kontiki::BoxError;
use rusqlite::backup::{Backup, StepResult};
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, Error, OpenFlags, Result, ffi};

use crate::Options;
use crate::error::has_code;

/// Opens a connection that writes, and creates the file if it is missing.
pub(crate) fn open(path: &Path, options: &Options) -> Result<Connection> {
    let connection = Connection::open(path)?;
    connection.set_prepared_statement_cache_capacity(MAX_CACHED_STATEMENTS);
    prepare(&connection, options, &[])?;
    connection.execute_batch(
        "PRAGMA fullfsync = on; PRAGMA checkpoint_fullfsync = on; PRAGMA foreign_keys = on",
    )?;
    Ok(connection)
}

pub(crate) fn open_read_only(path: &Path, options: &Options) -> Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags(path, flags)?;
    prepare(&connection, options, &WRITING_PRAGMAS)?;
    Ok(connection)
}

/// Calls the application's `on_connect` hook for a new connection. The hook sets the same pragmas
/// on all connections, so those that would disturb this one are turned into no-ops: a fixed set,
/// and the pragmas in `ignored`.
fn prepare(
    connection: &Connection,
    options: &Options,
    ignored: &'static [&'static str],
) -> Result<()> {
    // Filter the pragmas with an authorizer. Its closure owns `token`, so `weak_token` shows later
    // whether the hook has replaced the authorizer.
    let token = Arc::new(());
    let weak_token = Arc::downgrade(&token);
    let authorize = move |context: AuthContext<'_>| {
        let _captured = &token;
        let AuthAction::Pragma { pragma_name, pragma_value } = context.action else {
            return Authorization::Allow;
        };
        if is_ignored(pragma_name, pragma_value, ignored) {
            Authorization::Ignore
        } else {
            Authorization::Allow
        }
    };
    connection.authorizer(Some(authorize))?;

    (options.on_connect)(connection).map_err(|error| {
        if !has_code(&error, ffi::SQLITE_READONLY) {
            return error;
        }
        let message = format!("{error} in `on_connect`, which must not change the database");
        Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_READONLY), Some(message))
    })?;

    // Remove the authorizer, unless the application has replaced it with its own.
    let is_still_installed = weak_token.strong_count() > 0;
    if is_still_installed {
        connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    }
    Ok(())
}

/// Returns whether a pragma in `on_connect` must have no effect. `ignored` names further pragmas
/// that must not be set.
fn is_ignored(pragma_name: &str, pragma_value: Option<&str>, ignored: &[&str]) -> bool {
    match (pragma_name.to_ascii_lowercase().as_str(), pragma_value) {
        // It would change the statistics, and so the query plans, on this server only.
        ("optimize", _) => true,
        // Servers differ in their number of pages, so they could not reject a command alike. They
        // would take this limit for a full disk instead, and wait forever.
        ("max_page_count", Some(_)) => true,
        ("journal_mode", Some(mode)) => !mode.eq_ignore_ascii_case("wal"),
        ("locking_mode", Some(mode)) => mode.eq_ignore_ascii_case("exclusive"),
        (name, value) => value.is_some() && ignored.contains(&name),
    }
}

/// Enables WAL mode, with commits that do not fsync. If a power failure loses the last commits, the
/// node applies their commands again from the Raft log.
pub(crate) fn use_wal(connection: &Connection) -> Result<(), BoxError> {
    let mode: String = connection.query_row("PRAGMA journal_mode = wal", [], |row| row.get(0))?;
    if mode != "wal" {
        return Err("the file system does not support the write-ahead log of SQLite".into());
    }
    connection.pragma_update(None, "synchronous", "normal")?;
    connection.pragma_update(None, "journal_size_limit", WAL_TRUNCATE_BYTES.cast_signed())?;
    Ok(())
}

/// Returns an error for a SQLite with the WAL-reset bug, which can corrupt the database if a second
/// process opens it. Without the feature `bundled`, the system supplies the library.
pub(crate) fn check_version(version_number: i32) -> Result<(), BoxError> {
    if version_number < FIRST_VERSION_WITHOUT_WAL_RESET_BUG {
        return Err(WAL_RESET_BUG.into());
    }
    Ok(())
}

/// Replaces all pages of `to` in one transaction. `after_step` runs after each batch of pages, and
/// can abort the copy with an error.
pub(crate) fn copy_pages(
    from: &Connection,
    to: &mut Connection,
    mut after_step: impl FnMut() -> Result<()>,
) -> Result<()> {
    let backup = Backup::new(from, to)?;
    loop {
        match backup.step(PAGES_PER_STEP)? {
            StepResult::Done => return Ok(()),
            StepResult::More => after_step()?,
            _ => return Err(Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), None)),
        }
    }
}

pub(crate) fn page_size(connection: &Connection) -> Result<u64> {
    unsigned_pragma(connection, "page_size")
}

pub(crate) fn unsigned_pragma(connection: &Connection, name: &str) -> Result<u64> {
    connection.pragma_query_value(None, name, |row| row.get(0))
}

const FIRST_VERSION_WITHOUT_WAL_RESET_BUG: i32 = 3_051_003;
const WAL_RESET_BUG: &str = "SQLite before 3.51.3 can corrupt the database; enable the feature \
    `bundled` of kontiki-sqlite, or update the library of the system";
/// The settings that are stored in the file, and that read-only connections therefore ignore.
const WRITING_PRAGMAS: [&str; 2] = ["application_id", "auto_vacuum"];
/// The capacity of the statement cache. Besides the application's statements, it holds the writer's
/// metadata statements, and one `SELECT` for each table that commands change.
const MAX_CACHED_STATEMENTS: usize = 128;
const PAGES_PER_STEP: i32 = 1_024;
/// The WAL size above which the writer truncates the WAL. It is also the `journal_size_limit`.
pub(crate) const WAL_TRUNCATE_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sqlite_without_the_wal_reset_bug_is_accepted() {
        check_version(rusqlite::version_number()).unwrap();
        check_version(3_051_002).unwrap_err();
    }
}
