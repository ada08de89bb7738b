//! The directory for SQLite's temporary files, which large sorts and statements need.

use std::path::Path;

use rusqlite::{Connection, Result};

/// Falls back to the directory of the database if none of SQLite's temporary directories is
/// writable. Otherwise, a server with a read-only root file system would fail as soon as a
/// statement spills to disk.
pub(crate) fn ensure_directory(database: &Path) -> Result<()> {
    // An empty name is a temporary database. Its file is created when the cache is full.
    let probe = "PRAGMA cache_size = 1; CREATE TABLE t AS SELECT zeroblob(100000)";
    Connection::open("")?.execute_batch(probe).or_else(|_| use_directory_of(database))
}

/// Makes all connections of this process put their temporary files beside this database. If that
/// directory is deleted later, SQLite falls back to its default directories.
pub(crate) fn use_directory_of(database: &Path) -> Result<()> {
    let Some(directory) = database.parent().and_then(Path::to_str) else { return Ok(()) };
    tracing::warn!(
        directory,
        "SQLite's temporary directory is missing or may be full; using that of the database"
    );
    // Use a separate connection, because the pragma would delete the writer's temporary triggers.
    Connection::open_in_memory()?.pragma_update(None, "temp_store_directory", directory)
}
