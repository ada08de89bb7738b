//! A state machine without a node, which gets envelopes as `docs/formats.md` describes them.

use futures::io::Cursor;
use kontiki::blocking::block_on;
use kontiki::storage::SnapshotMeta;
use kontiki::{Bytes, Command, LogId, StateMachine};
use kontiki_sqlite::Database;
use tempfile::TempDir;

use crate::plain::{self, Dump};

pub(crate) struct Replica {
    machine: Box<dyn StateMachine>,
    pub(crate) database: Database,
    directory: TempDir,
}

impl Replica {
    pub(crate) fn new() -> Self {
        Self::with_file("")
    }

    /// Begins with a file on which plain SQLite has executed `sql`.
    pub(crate) fn with_file(sql: &str) -> Self {
        let directory = tempfile::tempdir_in(crate::memory_if_available()).unwrap();
        plain::execute(&directory.path().join("state.db"), sql);
        Self::open(directory)
    }

    fn open(directory: TempDir) -> Self {
        let database = crate::open(directory.path());
        Self { machine: database.machine(), database, directory }
    }

    pub(crate) fn restart(self) -> Self {
        drop((self.machine, self.database));
        Self::open(self.directory)
    }

    /// Applies the next commands in one call. A rejection begins with `error`.
    pub(crate) fn apply(&mut self, envelopes: &[Bytes]) -> Vec<String> {
        self.try_apply(envelopes).unwrap()
    }

    pub(crate) fn try_apply(&mut self, envelopes: &[Bytes]) -> kontiki::BoxResult<Vec<String>> {
        let positions = (self.applied().index + 1..).map(|index| LogId { term: 1, index });
        let commands = positions.zip(envelopes.iter().cloned());
        let commands = commands.map(|(log_id, data)| Command { log_id, data }).collect();
        let responses = block_on(self.machine.apply_envelopes(commands))?;
        Ok(responses.into_iter().map(crate::text).collect())
    }

    pub(crate) fn receive_from(&mut self, sender: &mut Self) {
        let (state, mut bytes) = (block_on(sender.machine.snapshot()).unwrap(), Vec::new());
        block_on(state.write_to(&mut bytes)).unwrap();
        let (log_id, size_bytes) = (sender.applied(), bytes.len() as u64);
        let meta = SnapshotMeta { log_id, size_bytes, ..SnapshotMeta::default() };
        block_on(self.machine.restore(&meta, Box::pin(Cursor::new(bytes)))).unwrap();
    }

    pub(crate) fn applied(&mut self) -> LogId {
        block_on(self.machine.applied()).unwrap()
    }

    /// Returns the running hash of the outcomes, and the content.
    pub(crate) fn state(&self) -> (i64, Dump) {
        let hash = "SELECT position FROM _kontiki WHERE owner = 'hash'";
        let read = |db: &kontiki_sqlite::Connection| {
            Ok((db.query_row(hash, [], |row| row.get(0))?, plain::dump(db)))
        };
        self.database.read(read).unwrap()
    }
}

/// Returns the envelope of a command. Its number is its seed, and adds seconds to its time, which
/// begins at 2026-01-01 00:00:00.250.
pub(crate) fn command(number: u64, sql: &str) -> Bytes {
    envelope(0, number, sql.as_bytes())
}

pub(crate) fn migration(number: u32, sql: &str) -> Bytes {
    envelope(1, 0, &[&number.to_le_bytes(), sql.as_bytes()].concat())
}

/// Returns an attempt of a migration with the rules of data version 8.
pub(crate) fn attempt(number: u32, failed_attempts: u32, sql: &str) -> Bytes {
    let numbers = [number, failed_attempts].map(u32::to_le_bytes);
    in_version_8(envelope(1, 0, &[numbers.as_flattened(), sql.as_bytes()].concat()))
}

pub(crate) fn agreement(json: &str) -> Bytes {
    in_version_8(envelope(4, 0, json.as_bytes()))
}

pub(crate) fn in_version_8(envelope: Bytes) -> Bytes {
    let mut bytes = Vec::from(envelope);
    bytes[1] |= 2;
    bytes.into()
}

pub(crate) fn in_version_11(envelope: Bytes) -> Bytes {
    let mut bytes = Vec::from(envelope);
    bytes[1] |= 2 | 8;
    bytes.into()
}

pub(crate) fn without_foreign_keys(envelope: Bytes) -> Bytes {
    let mut bytes = Vec::from(envelope);
    bytes[1] &= !1;
    bytes.into()
}

/// Returns the envelope of a command of data version 9 that needs a migration.
pub(crate) fn needing(needs: u32, sql: &str) -> Bytes {
    let mut bytes = Vec::from(envelope(0, 0, &[&needs.to_le_bytes(), sql.as_bytes()].concat()));
    bytes[1] |= 2 | 4;
    bytes.into()
}

pub(crate) fn vacuum() -> Bytes {
    envelope(2, 0, &[])
}

fn envelope(operation: u8, number: u64, content: &[u8]) -> Bytes {
    let (time, seed, max_steps) = (1_767_225_600_250 + number * 1_000, [number, 0, 0, 0], 0);
    let fields = [&[time][..], &seed, &[max_steps]].concat();
    let fields: Vec<u8> = fields.into_iter().flat_map(u64::to_le_bytes).collect();
    [&[operation, 1], &fields[..], content].concat().into()
}
