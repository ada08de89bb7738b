//! The calls of the state machine that use the database, on a thread that may block.

use std::io::Read;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use kontiki::blocking::{BlockingStateMachine, WriteSnapshot};
use kontiki::storage::{SnapshotMeta, StorageError};
use kontiki::{BoxError, Bytes, Command, LogId, Membership, NodeId};
use rusqlite::ffi;

use super::Handover;
use crate::envelope::{Envelope, Operation};
use crate::error::{extended_code, primary};
use crate::files::copy::{self, Captured};
use crate::files::integrity::is_corruption;
use crate::lock::lock;
use crate::response::{self, Rejection};
use crate::writer::{Job, Writer};
use crate::{Database, Error, content, position};

pub(super) struct Blocking {
    database: Database,
    number: u64,
    handover: Arc<Mutex<Handover>>,
    /// The size of the last captured state.
    size: u64,
}

impl Blocking {
    pub(super) fn new(database: Database, handover: Arc<Mutex<Handover>>) -> Self {
        let number = database.files.machines.fetch_add(1, Ordering::Relaxed) + 1;
        Self { database, number, handover, size: 0 }
    }

    fn ensure_newest(&self) -> Result<(), BoxError> {
        match self.database.files.machines.load(Ordering::Relaxed) == self.number {
            true => Ok(()),
            false => Err("another node uses the database; give each server its own".into()),
        }
    }

    fn with<T>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, BoxError>,
    ) -> Result<T, BoxError> {
        self.ensure_newest()?;
        self.database.files.with_writer(work).map_err(explain)
    }

    /// Applies commands until one has a doubtful error, which is returned.
    fn apply_some(
        &self,
        writer: &mut Writer,
        commands: &[Command],
        responses: &mut Vec<Bytes>,
    ) -> Result<Option<Rejection>, BoxError> {
        let Handover { has_envelopes, mut verdict, .. } =
            std::mem::take(&mut *lock(&self.handover));
        let (files, apply, is_typed) =
            (&self.database.files, &*self.database.apply, self.database.is_typed);
        // A checkpoint cannot succeed during a transfer, but would sort the WAL at each commit.
        writer.set_checkpoint_pages(if files.readers.has_scans() {
            0
        } else {
            CHECKPOINT_PAGES
        })?;
        let operation = |command: &'_ Command| {
            let envelope = Envelope::decode(&command.data).filter(|_| has_envelopes)?;
            match envelope.operation {
                Operation::CompareContent => Some(Operation::CompareContent),
                Operation::Vacuum => Some(Operation::Vacuum),
                Operation::Command(_) | Operation::Migrate { .. } => None,
            }
        };
        for run in commands.split_inclusive(|command| operation(command).is_some()) {
            let own = run.last().and_then(|last| Some((last, operation(last)?)));
            let (job, run) =
                (Job { apply, is_typed, has_envelopes }, &run[..run.len() - own.iter().len()]);
            if let Some(doubt) = writer.apply(job, run, verdict.take(), responses)? {
                return Ok(Some(doubt));
            }
            let Some((command, operation)) = own else { continue };
            command.started();
            if operation == Operation::CompareContent {
                files.server.content.expect(command.log_id.index);
            }
            writer.skip_to(command.log_id)?;
            // These change no content, so the servers stay equal if one of them fails.
            let result = match operation {
                Operation::Vacuum => files.vacuum(&writer.connection),
                _ => content::start_hashing(files, command.log_id.index),
            };
            responses.push(
                result.map_or_else(|error| self.failed(&*error), |()| response::applied(&[])),
            );
        }
        files.limit_wal(&writer.connection)?;
        Ok(None)
    }

    fn failed(&self, error: &(dyn std::error::Error + 'static)) -> Bytes {
        let reason = format!(
            "a vacuum or a comparison has failed on this server: {}",
            kontiki::Chain(error)
        );
        self.database.files.server.report(reason.clone());
        Rejection::new(reason).encode(false)
    }
}

impl BlockingStateMachine for Blocking {
    fn applied(&mut self) -> Result<LogId, BoxError> {
        self.with(|writer| Ok(position::get(&writer.connection)?))
    }

    fn sync(&mut self) -> Result<LogId, BoxError> {
        let server = &self.database.files.server;
        self.with(|writer| Ok(server.retry_while_locked(|| position::sync(&writer.connection))?))?;
        self.applied()
    }

    fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        let server = &self.database.files.server;
        let claim = |writer: &Writer| {
            server.retry_while_locked(|| position::claim(&writer.connection, owner))
        };
        self.with(|writer| Ok(claim(writer)?.parse()?))
    }

    /// Returns fewer responses if a command has a doubtful error. The handover then has the rest.
    fn apply(&mut self, mut commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        if let Some(doubt) =
            self.with(|writer| self.apply_some(writer, &commands, &mut responses))?
        {
            lock(&self.handover).doubt = Some((doubt, commands.split_off(responses.len())));
        }
        Ok(responses)
    }

    /// With a position, a database that had content before is not copied until its first command.
    fn membership_changed(&mut self, at: LogId, _: &Membership) -> Result<(), BoxError> {
        self.with(|writer| Ok(writer.skip_to(at)?))
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        self.ensure_newest()?;
        let files = &self.database.files;
        let captured = files.with_writer(|writer| Captured::new(files, &writer.connection))?;
        self.size = captured.size();
        Ok(Box::new(move |to| captured.write(to)))
    }

    fn snapshot_size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(Some(self.size))
    }

    fn check_backup(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        let files = &self.database.files;
        files.with_new_file(|file, path| {
            copy::load(from, file, path, &files.server.options).map(drop)
        })
    }

    fn restore(&mut self, meta: &SnapshotMeta, from: &mut dyn Read) -> Result<(), BoxError> {
        self.ensure_newest()?;
        let (files, is_backup) = (&self.database.files, meta.size_bytes == 0);
        let replaced = files.replace(|file, path| {
            let connection = copy::load(from, file, path, &files.server.options)?;
            let transaction = connection.unchecked_transaction()?;
            if is_backup {
                // A server that is behind must still pass the commands before the restore.
                position::set_rejections(&transaction, &files.server.progress().rejections())?;
            }
            position::reset(&transaction, meta.log_id)?;
            transaction.commit()?;
            copy::close(connection)
        });
        replaced.map_err(explain)
    }
}

impl Drop for Blocking {
    fn drop(&mut self) {
        // The thread of a comparison would keep the database locked.
        if self.ensure_newest().is_ok() {
            self.database.files.server.content.cancel();
        }
    }
}

/// Marks an error as one of this server, so that the node does not advise to drop a command. Only
/// an error of the disk gets the advice to repair the disk.
fn explain(error: BoxError) -> BoxError {
    let sqlite = match error.downcast_ref() {
        Some(Error::Sqlite(error)) => Some(error),
        _ => error.downcast_ref::<rusqlite::Error>(),
    };
    let advice = match sqlite.and_then(extended_code).map(primary) {
        _ if sqlite.is_some_and(is_corruption) => crate::cluster::REPLACE_DATABASE,
        Some(ffi::SQLITE_BUSY | ffi::SQLITE_PROTOCOL) => {
            "another program keeps it locked; end that one, and start again"
        }
        Some(ffi::SQLITE_NOMEM) => "give the server more memory, and start it again",
        Some(ffi::SQLITE_CANTOPEN | ffi::SQLITE_PERM | ffi::SQLITE_READONLY) => {
            "check its permissions and the limit for open files, and start again"
        }
        Some(_) => return StorageError::Other(error.into()).into(),
        None if error.is::<std::io::Error>() || error.is::<Error>() => {
            return StorageError::Other(error.into()).into();
        }
        None => return super::local_failure(error.to_string()),
    };
    super::local_failure(format!("the database of this server has failed: {error}; {advice}"))
}

/// The size of the WAL at which SQLite moves it into the database. This is its default.
const CHECKPOINT_PAGES: u32 = 1_000;
