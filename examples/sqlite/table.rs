//! A durable state machine: a table that counts how often each key was written.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kontiki::blocking::{BlockingStateMachine, WriteSnapshot};
use kontiki::storage::{SnapshotMeta, StorageError};
use kontiki::{BoxError, Command, LogId};
use rusqlite::{Connection, OptionalExtension as _, Transaction, params};

/// The state machine. The table and the position of the last applied command are in one database,
/// and every method changes both in one transaction. After a crash, the database therefore contains
/// the state at exactly that position.
pub(crate) struct Table {
    path: PathBuf,
    database: Connection,
}

impl Table {
    pub(crate) fn open(path: &Path) -> Result<Self, BoxError> {
        let database = connect(path)?;
        database.execute_batch(
            "CREATE TABLE IF NOT EXISTS writes (key BLOB PRIMARY KEY, count INTEGER NOT NULL);
             CREATE TABLE IF NOT EXISTS applied (term INTEGER, position INTEGER);",
        )?;
        Ok(Self { path: path.to_owned(), database })
    }

    fn count(&mut self, commands: Vec<Command>) -> rusqlite::Result<Vec<Bytes>> {
        let Some(last) = commands.last().map(|command| command.log_id) else {
            return Ok(Vec::new());
        };
        let transaction = self.database.transaction()?;
        let mut responses = Vec::new();
        {
            let mut write = transaction.prepare_cached(
                "INSERT INTO writes VALUES (?1, 1)
                 ON CONFLICT DO UPDATE SET count = count + 1 RETURNING count",
            )?;
            for command in commands {
                let count: i64 = write.query_row([&command.data[..]], |row| row.get(0))?;
                responses.push(count.to_string().into());
            }
        }
        set_applied(&transaction, last)?;
        transaction.commit()?;
        Ok(responses)
    }
}

/// Opens the database with a write-ahead log, so that a snapshot can read the old state while new
/// commands are applied. Transactions need not be synced, because the node applies lost commands
/// again.
fn connect(path: &Path) -> Result<Connection, BoxError> {
    let database = Connection::open(path)?;
    database.pragma_update(None, "journal_mode", "wal")?;
    database.pragma_update(None, "synchronous", "normal")?;
    Ok(database)
}

impl BlockingStateMachine for Table {
    fn applied(&mut self) -> Result<LogId, BoxError> {
        let position = self.database.query_row("SELECT term, position FROM applied", [], |row| {
            Ok(LogId { term: row.get(0)?, index: row.get(1)? })
        });
        Ok(position.optional()?.unwrap_or_default())
    }

    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(self.count(commands).map_err(storage_error)?)
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        // The read transaction of this connection sees the current state until it ends.
        let reader = connect(&self.path)?;
        reader.execute_batch("BEGIN")?;
        reader.query_row("SELECT count(*) FROM writes", [], |_| Ok(()))?;
        Ok(Box::new(move |to: &mut dyn Write| {
            let mut rows = reader.prepare("SELECT key, count FROM writes ORDER BY key")?;
            let mut rows = rows.query([])?;
            while let Some(row) = rows.next()? {
                let (key, count): (Vec<u8>, u64) = (row.get(0)?, row.get(1)?);
                to.write_all(&(key.len() as u64).to_le_bytes())?;
                to.write_all(&key)?;
                to.write_all(&count.to_le_bytes())?;
            }
            Ok(())
        }))
    }

    fn restore(&mut self, meta: &SnapshotMeta, from: &mut dyn Read) -> Result<(), BoxError> {
        let transaction = self.database.transaction()?;
        transaction.execute("DELETE FROM writes", [])?;
        {
            let mut insert = transaction.prepare_cached("INSERT INTO writes VALUES (?1, ?2)")?;
            let mut from = BufReader::new(from);
            while !from.fill_buf()?.is_empty() {
                let mut key = vec![0; usize::try_from(read_number(&mut from)?)?];
                from.read_exact(&mut key)?;
                insert.execute(params![key, read_number(&mut from)?])?;
            }
        }
        set_applied(&transaction, meta.log_id)?;
        // An incomplete snapshot returns an error above, and the old state stays.
        transaction.commit()?;
        Ok(())
    }
}

fn set_applied(transaction: &Transaction<'_>, at: LogId) -> rusqlite::Result<()> {
    transaction.execute("DELETE FROM applied", [])?;
    transaction.execute("INSERT INTO applied VALUES (?1, ?2)", [at.term, at.index])?;
    Ok(())
}

/// Marks an error as one of the database, for example a full disk. The node then stops without the
/// advice to drop the command, and applies it after a restart.
fn storage_error(error: rusqlite::Error) -> StorageError {
    StorageError::Other(Arc::new(error))
}

fn read_number(from: &mut dyn Read) -> Result<u64, BoxError> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
