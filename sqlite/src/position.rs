//! The table with the position and the owner of the state. They are in its row 1.

use kontiki::{BoxError, LogId, NodeId};
use rusqlite::{Connection, Result};

pub(crate) const TABLE: &str = "_kontiki";

pub(crate) fn create(connection: &Connection) -> Result<()> {
    connection.execute_batch(
        "BEGIN;
         CREATE TABLE IF NOT EXISTS _kontiki
             (term INTEGER, position INTEGER, owner TEXT, syncs INTEGER);
         INSERT INTO _kontiki SELECT 0, 0, NULL, 0 WHERE NOT EXISTS (SELECT * FROM _kontiki);
         COMMIT;",
    )
}

pub(crate) fn get(connection: &Connection) -> Result<LogId> {
    let mut select =
        connection.prepare_cached("SELECT term, position FROM _kontiki WHERE rowid = 1")?;
    select.query_row([], |row| Ok(LogId { term: row.get(0)?, index: row.get(1)? }))
}

pub(crate) fn set(connection: &Connection, at: LogId) -> Result<()> {
    let mut update = connection
        .prepare_cached("UPDATE _kontiki SET term = ?1, position = ?2 WHERE rowid = 1")?;
    update.execute([at.term, at.index]).map(drop)
}

/// Sets the position, and removes the owner.
pub(crate) fn reset(connection: &Connection, at: LogId) -> Result<()> {
    let update = "UPDATE _kontiki SET term = ?1, position = ?2, owner = NULL WHERE rowid = 1";
    connection.execute(update, [at.term, at.index]).map(drop)
}

/// A database without commands belongs to the last server that claims it. An earlier one may have
/// had a cluster that was never used.
pub(crate) fn claim(connection: &Connection, owner: NodeId) -> Result<NodeId, BoxError> {
    let update =
        "UPDATE _kontiki SET owner = ?1 WHERE rowid = 1 AND (owner IS NULL OR position = 0)";
    connection.execute(update, [owner.to_string()])?;
    let stored: String =
        connection.query_row("SELECT owner FROM _kontiki WHERE rowid = 1", [], |row| row.get(0))?;
    Ok(stored.parse()?)
}

/// Gives `last_insert_rowid()` and `changes()` the same values on all servers. Otherwise, they come
/// from an earlier command, or from before the start of the process.
pub(crate) fn reset_counters(connection: &Connection) -> Result<()> {
    connection.prepare_cached("REPLACE INTO _kontiki (rowid) VALUES (0)")?.execute([]).map(drop)
}

/// Makes all transactions durable. SQLite syncs only for a commit that changes something.
pub(crate) fn sync(connection: &Connection) -> Result<()> {
    connection.pragma_update(None, "synchronous", "full")?;
    connection.execute("UPDATE _kontiki SET syncs = syncs + 1 WHERE rowid = 1", [])?;
    connection.pragma_update(None, "synchronous", "normal")
}
