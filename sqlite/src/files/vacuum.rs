//! Shrinks the file without any change that a later command could observe. A server therefore does
//! not diverge if its vacuum fails, or is interrupted by a crash.

use std::collections::BTreeMap;

use kontiki::BoxError;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, Result};

use super::DatabaseFiles;
use crate::schema::text;

impl DatabaseFiles {
    /// Rebuilds the database without its free pages. Pass the writer's connection, because the
    /// schema may need SQL functions that commands have registered there.
    pub(crate) fn vacuum(&self, writer: &Connection) -> Result<(), BoxError> {
        self.with_scratch_file(|file, new| {
            drop(file);
            let name = new.to_str().ok_or("the path of the database is not valid Unicode")?;
            // Unlike plain `VACUUM`, `VACUUM INTO` keeps all rowids, which commands can observe.
            writer.execute("VACUUM main INTO ?1", [name])?;
            restore_schema(&Connection::open(new)?, &schema_rows(writer)?)?;
            self.copy_in_place(new)?;
            // The file shrinks with the next complete WAL checkpoint.
            Ok(self.try_truncate_wal(writer).map(drop)?)
        })
    }
}

/// The rowid of each type and name in `sqlite_schema`.
type SchemaRows = BTreeMap<(String, String), i64>;

fn schema_rows(connection: &Connection) -> Result<SchemaRows> {
    let mut select = connection.prepare("SELECT type, name, rowid FROM main.sqlite_schema")?;
    select.query_map([], |row| Ok(((text(row, 0)?, text(row, 1)?), row.get(2)?)))?.collect()
}

/// Reverts two effects of a vacuum: it drops an unused `sqlite_sequence`, and sorts the rows of
/// `sqlite_schema` by type. The row order decides which of two equally good indexes a query uses,
/// so a server whose vacuum has failed could otherwise get different results.
fn restore_schema(new: &Connection, old: &SchemaRows) -> Result<()> {
    new.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    new.execute_batch("PRAGMA synchronous = off; BEGIN")?;

    // A table with `AUTOINCREMENT` makes SQLite create `sqlite_sequence` again.
    if old.contains_key(&("table".to_owned(), "sqlite_sequence".to_owned())) {
        new.execute_batch(
            "CREATE TABLE _kontiki_vacuum (id INTEGER PRIMARY KEY AUTOINCREMENT);
             DROP TABLE _kontiki_vacuum",
        )?;
    }

    // Negate all rowids first, so that the old rowids are free.
    let rows = schema_rows(new)?;
    new.execute_batch("PRAGMA writable_schema = on; UPDATE sqlite_schema SET rowid = -rowid")?;
    let mut update = new.prepare("UPDATE sqlite_schema SET rowid = ?1 WHERE rowid = -?2")?;
    for (key, rowid) in rows {
        update.execute([*old.get(&key).ok_or(rusqlite::Error::QueryReturnedNoRows)?, rowid])?;
    }
    new.execute_batch("COMMIT")
}
