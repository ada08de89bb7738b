//! The calls of the state machine that use the database, on a thread that may block.

use std::io::Read;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use kontiki::blocking::{BlockingStateMachine, WriteSnapshot};
use kontiki::storage::{SnapshotMeta, StorageError};
use kontiki::{BoxError, Bytes, Command, LocalFailure, LogId, Membership, NodeId};
use rusqlite::ffi;

use super::space::{Resource, Shortage};
use crate::envelope::{Envelope, Operation};
use crate::error::{extended_code, primary_code};
use crate::files::DatabaseFiles;
use crate::files::copy::{self, PinnedSnapshot};
use crate::files::integrity::is_corruption;
use crate::history::History;
use crate::lock::lock;
use crate::response::{self, Rejection};
use crate::writer::{ApplyContext, ApplyFn, BatchEnd, Resolution, Writer};
use crate::{Error, position, schema};

pub(super) struct BlockingMachine {
    files: Arc<DatabaseFiles>,
    apply: Arc<ApplyFn>,
    is_typed: bool,
    /// Identifies this state machine among all that were created for the database.
    generation: u64,
    side_channel: Arc<Mutex<ApplySideChannel>>,
    /// The size of the last snapshot in bytes.
    snapshot_bytes: u64,
    /// The schema version that was last checked.
    checked_version: Option<u32>,
    /// The warnings for the default values of that schema, which have been logged.
    logged_warnings: Vec<String>,
}

/// Additional arguments and results of the blocking `apply`, whose signature has only commands and
/// responses.
#[derive(Default)]
pub(super) struct ApplySideChannel {
    pub(super) has_envelopes: bool,
    /// Input: how to treat the first command, which had an ambiguous error in the previous call.
    pub(super) resolution: Option<Resolution>,
    /// Output: why the call has ended early, and the unapplied commands, of which there are some.
    pub(super) interruption: Option<(Interruption, Vec<Command>)>,
}

/// A reason to roll a command back, and to try it again later.
pub(super) enum Interruption {
    /// The error may be deterministic or local, so the peers must decide.
    Ambiguous(Rejection),
    /// The error is a [`Shortage`].
    Shortage(BoxError),
}

impl BlockingMachine {
    pub(super) fn new(
        files: Arc<DatabaseFiles>,
        apply: Arc<ApplyFn>,
        is_typed: bool,
        side_channel: Arc<Mutex<ApplySideChannel>>,
    ) -> Self {
        let generation = files.machine_generation.fetch_add(1, Ordering::Relaxed) + 1;
        Self {
            files,
            apply,
            is_typed,
            generation,
            side_channel,
            snapshot_bytes: 0,
            checked_version: None,
            logged_warnings: Vec::new(),
        }
    }

    /// Fails if a later state machine uses the database. Two nodes that write to one file would
    /// apply each command twice.
    fn ensure_not_superseded(&self) -> Result<(), BoxError> {
        if self.files.machine_generation.load(Ordering::Relaxed) == self.generation {
            Ok(())
        } else {
            Err("another node uses the database; give each server its own".into())
        }
    }

    fn with_writer<T>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, BoxError>,
    ) -> Result<T, BoxError> {
        self.ensure_not_superseded()?;
        let result = self.files.with_writer(|writer| match work(writer) {
            Err(error) if let Some(resource) = self.missing_resource(&error) => {
                if !writer.prepare_retry() {
                    return Err(error);
                }
                // This fails if the disk has no space for the pages in the WAL, either.
                let _ = self.files.try_truncate_wal(&writer.connection);
                Ok(Err(Shortage::wrap(resource, error)))
            }
            result => result.map(Ok),
        });
        result.map_err(with_operator_advice)?
    }

    /// Returns what a failed write has lacked, if an operator can provide it.
    fn missing_resource(&self, error: &BoxError) -> Option<Resource> {
        match sqlite_error(error).and_then(extended_code)? {
            ffi::SQLITE_FULL => Some(Resource::Space),
            // SQLite has these codes for any failure to enlarge a file, also at a quota.
            ffi::SQLITE_IOERR_SHMSIZE | ffi::SQLITE_IOERR_WRITE => {
                let is_full = self.files.server.is_disk_exhausted() || self.files.is_at_quota();
                is_full.then_some(Resource::Space)
            }
            code if primary_code(code) == ffi::SQLITE_CANTOPEN => {
                self.files.server.expects_peers().then_some(Resource::File)
            }
            _ => None,
        }
    }

    /// Applies committed commands, and appends their responses. Stops at the first ambiguous error:
    /// one that may be deterministic or local to this server, so that the peers must be queried.
    fn apply_batch(
        &self,
        writer: &mut Writer,
        commands: &[Command],
        responses: &mut Vec<Bytes>,
    ) -> Result<BatchEnd, BoxError> {
        // Take the arguments for which the trait's `apply` has no parameters: the format of the
        // commands, and the peers' decision on the ambiguous error of the previous call.
        let ApplySideChannel { has_envelopes, mut resolution, .. } =
            std::mem::take(&mut *lock(&self.side_channel));
        let context = ApplyContext { apply: &*self.apply, is_typed: self.is_typed, has_envelopes };

        // A scan, such as a snapshot transfer, keeps WAL checkpoints from completing. SQLite would
        // still sort the growing WAL at each commit, so disable automatic WAL checkpoints.
        let disabled = 0;
        let threshold =
            if self.files.readers.has_scans() { disabled } else { WAL_AUTOCHECKPOINT_PAGES };
        writer.set_wal_autocheckpoint(threshold)?;

        // Maintenance runs outside a transaction, so it splits the batch. Only the newer command
        // format, the envelope, can request it.
        let maintenance_of =
            |command: &Command| if has_envelopes { Maintenance::decode(command) } else { None };
        for part in commands.split_inclusive(|command| maintenance_of(command).is_some()) {
            let (last, before_last) = part.split_last().expect("a split has no empty parts");
            let maintenance = maintenance_of(last);
            let ordinary_commands = if maintenance.is_some() { before_last } else { part };

            // The resolution is for the first command, so only the first part gets it.
            let end = writer.apply(context, ordinary_commands, resolution.take(), responses)?;
            if matches!(end, BatchEnd::Ambiguous(_)) {
                return Ok(end);
            }
            if let Some(maintenance) = maintenance {
                let response = self.run_maintenance(writer, last, maintenance)?;
                responses.push(response);
            }
        }

        self.files.limit_wal(&writer.connection)?;
        self.files.manage_space(&writer.connection)?;
        Ok(BatchEnd::Complete)
    }

    /// Runs a vacuum. Returns the response to its command.
    fn run_maintenance(
        &self,
        writer: &Writer,
        command: &Command,
        maintenance: Maintenance,
    ) -> Result<Bytes, BoxError> {
        command.started();
        writer.advance_position(command.log_id)?;
        if maintenance == Maintenance::CompareContent {
            return Ok(response::applied(&[]));
        }

        // A vacuum does not change the content, so a local failure causes no divergence.
        let _work = self.files.server.begin_long_work("a vacuum".to_owned(), command.log_id);
        match self.files.vacuum(&writer.connection) {
            Ok(()) => Ok(response::applied(&[])),
            Err(error) => Ok(self.report_vacuum_failure(&*error)),
        }
    }

    /// Fails if the history contradicts this release, and warns of unusable default values.
    fn check_new_schema(&mut self) -> Result<(), BoxError> {
        let version = self.files.server.progress().schema_version;
        if self.checked_version == Some(version) {
            return Ok(());
        }
        self.checked_version = Some(version);

        // A server that joins had no history at its start. It must still halt the rollout.
        let server = &self.files.server;
        let checked = server.options.check_history(&server.progress().history, version);
        checked.map_err(|error| local_failure(error.to_string()))?;

        // If the schema is unreadable, the next command reports that.
        let warnings =
            self.with_writer(|writer| Ok(writer.default_value_warnings()?)).unwrap_or_default();
        for warning in warnings.iter().filter(|warning| !self.logged_warnings.contains(warning)) {
            tracing::warn!("{warning}");
        }
        self.logged_warnings = warnings;
        Ok(())
    }

    fn report_vacuum_failure(&self, error: &(dyn std::error::Error + 'static)) -> Bytes {
        let reason = format!("a vacuum has failed on this server: {}", kontiki::Chain(error));
        self.files.server.report(reason.clone());
        Rejection::new(reason).encode(false)
    }
}

impl BlockingStateMachine for BlockingMachine {
    fn applied(&mut self) -> Result<LogId, BoxError> {
        self.with_writer(|writer| Ok(position::get(&writer.connection)?))
    }

    fn sync(&mut self) -> Result<LogId, BoxError> {
        let server = &self.files.server;
        self.with_writer(|writer| {
            Ok(server.retry_while_locked(|| position::sync(&writer.connection))?)
        })?;
        self.applied()
    }

    fn claim(&mut self, owner: NodeId) -> Result<NodeId, BoxError> {
        let server = &self.files.server;
        let bind_owner = |writer: &Writer| {
            server.retry_while_locked(|| position::bind_owner(&writer.connection, owner))
        };
        self.with_writer(|writer| Ok(bind_owner(writer)?.parse()?))
    }

    /// Stops early at a command with an ambiguous error or without space, and leaves the reason and
    /// the unapplied commands in the [`ApplySideChannel`].
    fn apply(&mut self, mut commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        let end = self.with_writer(|writer| self.apply_batch(writer, &commands, &mut responses));
        let interruption = match end {
            Ok(BatchEnd::Ambiguous(error)) => Some(Interruption::Ambiguous(error)),
            Ok(BatchEnd::Complete) => None,
            Err(error) if Shortage::resource_of(&error).is_none() => return Err(error),
            // Only the WAL checkpoint after the last command has failed.
            Err(_) if responses.len() == commands.len() => None,
            Err(error) => Some(Interruption::Shortage(error)),
        };
        if let Some(interruption) = interruption {
            let unapplied = commands.split_off(responses.len());
            lock(&self.side_channel).interruption = Some((interruption, unapplied));
        }

        self.check_new_schema()?;
        Ok(responses)
    }

    /// Advances the applied position to this entry. Otherwise, an imported database would stay at
    /// position 0 until its first command, and each snapshot until then would copy the whole
    /// database.
    fn membership_changed(&mut self, at: LogId, _: &Membership) -> Result<(), BoxError> {
        self.with_writer(|writer| Ok(writer.advance_position(at)?))
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        self.ensure_not_superseded()?;
        let files = &self.files;
        let captured =
            files.with_writer(|writer| PinnedSnapshot::new(files, &writer.connection))?;
        self.snapshot_bytes = captured.size();
        Ok(Box::new(move |to| captured.write(to)))
    }

    fn snapshot_size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(Some(self.snapshot_bytes))
    }

    fn check_backup(&mut self, from: &mut dyn Read) -> Result<(), BoxError> {
        let files = &self.files;
        files.with_scratch_file(|file, path| {
            let options = &files.server.options;
            let backup = copy::load(from, file, path, options)?;

            // With such a database, no server of this release could start again.
            let history = History::load(&backup)?;
            let version = schema::user_version(&backup)?;
            options.check_history(&history, version)?;

            if let Ok(peers) = files.server.peers() {
                peers.set_restore_notice(options.describe_pending(version));
            }
            Ok(())
        })
    }

    /// Replaces the database with a Raft snapshot, or with a backup that an operator restores. The
    /// new file also contains metadata of the server that wrote it (its owner), which is adjusted.
    fn restore(&mut self, meta: &SnapshotMeta, from: &mut dyn Read) -> Result<(), BoxError> {
        self.ensure_not_superseded()?;
        // The node passes a size of 0 for a backup, and the real size for a snapshot.
        let is_backup = meta.size_bytes == 0;
        let files = &self.files;

        let replaced = files.replace(|file, path| {
            let connection = copy::load(from, file, path, &files.server.options)?;
            let transaction = connection.unchecked_transaction()?;
            if is_backup {
                // Keep this cluster's list of rejected commands instead of the backup's. A lagging
                // peer must still apply the commands before the restore, and may query their
                // outcomes.
                position::set_rejections(&transaction, &files.server.progress().rejections())?;
                // Also keep the SQL functions that commands may use.
                let history = History::load(&transaction)?;
                let history = history.with_members_of(&files.server.progress().history);
                history.store(&transaction)?;
            }

            // Set the position and clear the owner in the new file, so that content, position and
            // owner change atomically. With the sender as its owner, this server could not restart.
            position::reset(&transaction, meta.log_id)?;
            transaction.commit()?;
            copy::close(connection)
        });
        replaced.map_err(with_operator_advice)?;

        let schema_version = files.server.progress().schema_version;
        if is_backup && let Some(notice) = files.server.options.describe_pending(schema_version) {
            tracing::info!("{notice}");
        }

        // The last schema check describes the old content.
        self.checked_version = None;
        self.check_new_schema()
    }

    fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

/// An operation that runs outside a transaction.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Maintenance {
    /// Only stored logs have it. It advances the position, and has no other effect.
    CompareContent,
    Vacuum,
}

impl Maintenance {
    /// Returns `None` if the envelope of the command has another operation.
    fn decode(command: &Command) -> Option<Self> {
        match Envelope::decode(&command.data)?.operation {
            Operation::CompareContent => Some(Self::CompareContent),
            Operation::Vacuum => Some(Self::Vacuum),
            Operation::Command(_) | Operation::Migrate { .. } | Operation::Record(_) => None,
        }
    }
}

/// Classifies an error as local to this server, and adds advice for the operator. Otherwise, the
/// node would advise skipping a command that is valid. Only disk errors get the advice to repair
/// the disk.
fn with_operator_advice(error: BoxError) -> BoxError {
    let sqlite = sqlite_error(&error);
    let advice = match sqlite.and_then(extended_code).map(primary_code) {
        _ if sqlite.is_some_and(is_corruption) => crate::error::RESET_ADVICE,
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
        None => return local_failure(error.to_string()),
    };
    local_failure(format!("the database of this server has failed: {error}; {advice}"))
}

fn sqlite_error(error: &BoxError) -> Option<&rusqlite::Error> {
    match error.downcast_ref() {
        Some(Error::Sqlite(error)) => Some(error),
        _ => error.downcast_ref(),
    }
}

/// Returns an error that is local to this server. `reason` must include advice for the operator.
pub(super) fn local_failure(reason: String) -> BoxError {
    LocalFailure::new(reason).into()
}

/// The WAL size in pages that triggers an automatic WAL checkpoint. This is SQLite's default.
const WAL_AUTOCHECKPOINT_PAGES: u32 = 1_000;
