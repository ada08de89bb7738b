//! The state machine that a node calls.

use std::io::{self, Read};
use std::sync::atomic::Ordering;

use kontiki::blocking::{BlockingStateMachine, WriteSnapshot};
use kontiki::storage::{SnapshotMeta, StorageError};
use kontiki::{BoxError, Bytes, Command, LogId, Membership, NodeId};

use crate::copy::{self, Captured, Invalid};
use crate::files::Open;
use crate::{Database, position};

pub(crate) struct Machine {
    database: Database,
    number: u64,
    /// The size of the last captured state.
    size: u64,
}

impl Machine {
    pub(crate) fn new(database: Database) -> Self {
        let number = database.files.machines.fetch_add(1, Ordering::Relaxed) + 1;
        Self { database, number, size: 0 }
    }

    fn ensure_newest(&self) -> Result<(), BoxError> {
        match self.database.files.machines.load(Ordering::Relaxed) == self.number {
            true => Ok(()),
            false => Err("another node uses the database; give each server its own".into()),
        }
    }

    fn with<T>(&self, work: impl FnOnce(&Open) -> Result<T, BoxError>) -> Result<T, BoxError> {
        self.ensure_newest()?;
        self.database.files.with(work).map_err(storage_error)
    }
}

impl BlockingStateMachine for Machine {
    fn applied(&mut self) -> Result<LogId, BoxError> {
        self.with(|open| Ok(position::get(&open.writer().connection)?))
    }

    fn sync(&mut self) -> Result<LogId, BoxError> {
        self.with(|open| Ok(position::sync(&open.writer().connection)?))?;
        self.applied()
    }

    fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        self.with(|open| position::claim(&open.writer().connection, owner))
    }

    /// Free pages and the position differ between servers.
    fn has_comparable_snapshots(&self) -> bool {
        false
    }

    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.with(|open| {
            // A checkpoint cannot succeed during a transfer, but would sort the WAL at each commit.
            let pages = if open.captures().is_empty() { CHECKPOINT_PAGES } else { 0 };
            let mut writer = open.writer();
            writer.set_checkpoint_pages(pages)?;
            writer.apply(&*self.database.apply, &commands)
        })
    }

    /// With a position, a database that had content before is not copied until its first command.
    fn membership_changed(&mut self, at: LogId, _: &Membership) -> Result<(), BoxError> {
        self.with(|open| Ok(position::set(&open.writer().connection, at)?))
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        self.ensure_newest()?;
        let captured = Captured::new(&self.database.files)?;
        self.size = captured.size();
        Ok(Box::new(move |to| captured.write(to)))
    }

    fn snapshot_size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(Some(self.size))
    }

    fn check_backup(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        copy::read(from, &mut io::sink()).map(drop)
    }

    fn restore(&mut self, meta: &SnapshotMeta, from: &mut dyn Read) -> Result<(), BoxError> {
        self.ensure_newest()?;
        let replaced = self.database.files.replace(|path| copy::load(from, path, meta.log_id));
        replaced.map_err(storage_error)
    }
}

/// Marks an error as one of this server. The node then stops without the advice to drop a command,
/// and continues after a restart.
fn storage_error(error: BoxError) -> BoxError {
    if error.is::<Invalid>() { error } else { StorageError::Other(error.into()).into() }
}

/// The size of the WAL at which SQLite moves it into the database. This is its default.
const CHECKPOINT_PAGES: u32 = 1_000;
