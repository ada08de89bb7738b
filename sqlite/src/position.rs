//! The metadata table `_kontiki`: the applied log position, the id of the server that owns the
//! file, the running hash, the history, and the rejections that a quorum has confirmed. The table
//! is part of the database, and therefore of each snapshot. `docs/formats.md` describes its rows.
//!
//! Its columns never change, because commands can read the schema, and earlier releases still open
//! the file. Its first rowids are 1 and 2, so `VACUUM` and SQL dumps keep them.

use kontiki::{LogId, NodeId};
use rusqlite::{CachedStatement, Connection, OptionalExtension as _, Result};

use crate::history::History;

pub(crate) const TABLE: &str = "_kontiki";

/// Creates the table, or rebuilds it if rows 1 and 2 are not as expected. In files of earlier
/// releases, the table begins with an empty row 0, so an external `VACUUM` shifts all rowids by
/// one.
pub(crate) fn create(connection: &Connection) -> Result<()> {
    connection.execute_batch(
        "BEGIN IMMEDIATE;
         CREATE TABLE IF NOT EXISTS _kontiki
             (term INTEGER, position INTEGER, owner TEXT, syncs INTEGER);",
    )?;

    let select = "SELECT EXISTS (SELECT 1 FROM _kontiki WHERE rowid = 1 AND term + syncs NOT NULL)
        AND EXISTS (SELECT 1 FROM _kontiki WHERE rowid = 2 AND term IS NULL AND owner = 'hash')";
    let is_intact: bool = connection.query_row(select, [], |row| row.get(0))?;
    if !is_intact {
        rebuild(connection)?;
    }

    remove_scratch_row(connection)?;
    connection.execute_batch("COMMIT")
}

/// Writes all rows of the table again, with the position in row 1 and the hash in row 2.
fn rebuild(connection: &Connection) -> Result<()> {
    let rejections = rejections(connection)?;
    let hash = hash(connection)?;
    let history = History::load(connection)?;

    // A server that was running during an external `VACUUM` has written later positions to the new
    // row 1, while the owner has moved to row 2. So take each value from its own row.
    let select = "SELECT term, position FROM _kontiki WHERE term NOT NULL ORDER BY rowid";
    let stored = connection.query_row(select, [], |row| row.try_into()).optional()?;
    let (term, index): (i64, Option<i64>) = stored.unwrap_or_default();

    let select = "SELECT owner FROM _kontiki WHERE term NOT NULL ORDER BY owner DESC";
    let owner: Option<Option<String>> =
        connection.query_row(select, [], |row| row.get(0)).optional()?;
    let position_row = (term, index.unwrap_or(0), owner.flatten());

    connection.execute("DELETE FROM _kontiki", [])?;
    connection.execute("INSERT INTO _kontiki VALUES (?1, ?2, ?3, 0)", position_row)?;
    let insert = "INSERT INTO _kontiki VALUES (NULL, ?1, 'hash', NULL)";
    connection.execute(insert, [hash.cast_signed()])?;
    set_rejections(connection, &rejections)?;
    history.store(connection)
}

/// Returns the log position up to which the database has applied commands.
pub(crate) fn get(connection: &Connection) -> Result<LogId> {
    let mut select =
        connection.prepare_cached("SELECT term, position FROM _kontiki WHERE rowid = 1")?;
    select.query_row([], |row| Ok(LogId { term: row.get(0)?, index: row.get(1)? }))
}

pub(crate) fn set(connection: &Connection, at: LogId) -> Result<()> {
    let mut update = connection
        .prepare_cached("UPDATE _kontiki SET term = ?1, position = ?2 WHERE rowid = 1")?;
    update.execute([at.term, at.index].map(u64::cast_signed)).map(drop)
}

/// Sets the position, and removes the owner, for a file that moves to another server or cluster.
pub(crate) fn reset(connection: &Connection, at: LogId) -> Result<()> {
    let update = "UPDATE _kontiki SET term = ?1, position = ?2, owner = NULL WHERE rowid = 1";
    connection.execute(update, [at.term, at.index].map(u64::cast_signed))?;
    // Rejections after `at` refer to the log of another cluster. If they stayed, this server would
    // report unrelated commands with the same indexes as rejected.
    let delete = "DELETE FROM _kontiki WHERE owner = 'rejected' AND position > ?1";
    connection.execute(delete, [at.index.cast_signed()]).map(drop)
}

/// Stores `owner` if the database has no owner, and returns the stored owner. The node refuses the
/// database of another server, because two servers with one file would apply each command twice.
///
/// A database that has applied nothing also accepts a new owner: the previous owner may have formed
/// a cluster that was never used.
pub(crate) fn bind_owner(connection: &Connection, owner: NodeId) -> Result<String> {
    let update =
        "UPDATE _kontiki SET owner = ?1 WHERE rowid = 1 AND (owner IS NULL OR position = 0)";
    connection.execute(update, [owner.to_string()])?;
    connection.query_row("SELECT owner FROM _kontiki WHERE rowid = 1", [], |row| row.get(0))
}

/// Returns the running hash of the outcomes. It is 0 before the first envelope.
pub(crate) fn hash(connection: &Connection) -> Result<u64> {
    let select = "SELECT position FROM _kontiki WHERE owner = 'hash' AND position NOT NULL
                  ORDER BY position DESC";
    let hash =
        connection.query_row(select, [], |row| row.get(0).map(i64::cast_unsigned)).optional()?;
    Ok(hash.unwrap_or(0))
}

pub(crate) fn set_hash(connection: &Connection, hash: u64) -> Result<()> {
    let mut update =
        connection.prepare_cached("UPDATE _kontiki SET position = ?1 WHERE rowid = 2")?;
    update.execute([hash.cast_signed()]).map(drop)
}

/// Returns the positions of the last commands that the servers have agreed to reject, in order.
pub(crate) fn rejections(connection: &Connection) -> Result<Vec<u64>> {
    let select = "SELECT position FROM _kontiki WHERE owner = 'rejected' ORDER BY position";
    connection.prepare(select)?.query_map([], |row| row.get(0))?.collect()
}

pub(crate) fn set_rejections(connection: &Connection, positions: &[u64]) -> Result<()> {
    connection.execute("DELETE FROM _kontiki WHERE owner = 'rejected'", [])?;
    for index in positions {
        add_rejection(connection, *index)?;
    }
    Ok(())
}

pub(crate) fn add_rejection(connection: &Connection, index: u64) -> Result<()> {
    let insert = "INSERT INTO _kontiki VALUES (NULL, ?1, 'rejected', NULL)";
    connection.prepare_cached(insert)?.execute([index.cast_signed()]).map(drop)
}

pub(crate) fn remove_oldest_rejection(connection: &Connection) -> Result<()> {
    let delete = "DELETE FROM _kontiki
        WHERE rowid = (SELECT rowid FROM _kontiki WHERE owner = 'rejected' ORDER BY rowid)";
    connection.prepare_cached(delete)?.execute([]).map(drop)
}

/// Returns a statement that resets `last_insert_rowid()` and `changes()` by writing a scratch row.
/// Without the reset, a command would read values that depend on batching and restarts, and so
/// differ between servers. Call [`remove_scratch_row`] before the commit.
pub(crate) fn prepare_counter_reset(connection: &Connection) -> Result<CachedStatement<'_>> {
    connection.prepare_cached("REPLACE INTO _kontiki (rowid) VALUES (0)")
}

pub(crate) fn remove_scratch_row(connection: &Connection) -> Result<()> {
    connection.prepare_cached("DELETE FROM _kontiki WHERE rowid = 0")?.execute([]).map(drop)
}

/// Makes all committed transactions durable. The node compacts its log afterwards, so without this
/// fsync, a power failure would lose commands that the log can no longer replay.
pub(crate) fn sync(connection: &Connection) -> Result<()> {
    connection.pragma_update(None, "synchronous", "full")?;
    // SQLite fsyncs only for a commit that changes something.
    let update = "UPDATE _kontiki SET syncs = CASE WHEN syncs IS NULL THEN 1 ELSE syncs + 1 END
                  WHERE rowid = 1";
    connection.execute(update, [])?;
    connection.pragma_update(None, "synchronous", "normal")
}

/// The number of agreed rejections that a database remembers for servers that are behind.
pub(crate) const MAX_REJECTIONS: usize = 1 << 16;
