//! Executes commands in batches that share a transaction. Servers batch differently, so each
//! command must have the result that it would have in its own transaction.
//!
//! A savepoint for each command would copy every page that it changes. Instead, a failed command
//! rolls back the transaction, and the commands before it are executed again.

use std::sync::Arc;

use kontiki::{BoxError, Bytes, Command, LogId};
use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};

mod attempt;
mod changes;
mod defaults;
mod failure;
mod foreign_keys;
mod functions;
mod migration;
mod modules;
mod pure;
mod rebuild;
mod row_budget;
mod rules;
mod sandbox;
mod script;
mod state;

pub(crate) use self::attempt::{ApplyContext, ApplyFn};
use self::attempt::{Attempt, AttemptOutcome, RetryMode};
pub(crate) use self::failure::STEP_LIMIT_EXCEEDED;
use self::failure::{Failure, Retry};
use self::migration::Run;
use self::sandbox::Sandbox;
pub(crate) use self::script::may_differ_from_plain_sqlite;
use self::state::{ConnectionSettings, SchemaCache};
use crate::envelope::{Envelope, Operation};
use crate::function_set::FunctionSet;
use crate::hash::chain;
use crate::history::History;
use crate::progress::{ApplyProgress, IndexedHash};
use crate::response::Rejection;
use crate::server::Server;
use crate::{connect, history, position, temporary};

/// The only connection that writes.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    server: Arc<Server>,
    sandbox: Arc<Sandbox>,
    settings: ConnectionSettings,
    /// The cached schema. `None` if the connection must be reset before the next command.
    schema_cache: Option<SchemaCache>,
    /// Whether DDL was prepared since the last reset of the connection. A later command can run
    /// that statement from the cache, and so change the schema without a call of the authorizer.
    has_prepared_ddl: bool,
    wal_autocheckpoint_pages: Option<u32>,
    /// The functions to which the connection is restricted.
    usable_functions: FunctionSet,
    /// Whether a migration has used the connection. No reset removes all that it may have left,
    /// such as a `temp.sqlite_sequence`, which hides the real one until this server restarts.
    has_migrated: bool,
    must_reopen: bool,
}

/// How to treat the first command of a batch. Usually, the peers have decided that after its
/// ambiguous error.
#[derive(Clone, Debug)]
pub(crate) enum Resolution {
    /// Run a migration as plain SQLite would. Only dry runs do that.
    ImitatePlainSqlite,
    /// Run the command without the step limit, because a peer has finished it within the limit.
    IgnoreStepLimit,
    /// Reject the command, because a quorum has the same error.
    Reject(Rejection),
}

/// How far the writer has processed a batch of commands.
pub(crate) enum BatchEnd {
    /// The first command without a response has this ambiguous error, and was rolled back.
    Ambiguous(Rejection),
    /// Each command was applied or rejected, and has a response.
    Complete,
}

/// How this server knows that its peers reject a command, too.
#[derive(Clone, Copy, Eq, PartialEq)]
enum RejectionKind {
    /// The error is ambiguous, but a quorum has the same one.
    ConfirmedByQuorum,
    Deterministic,
}

/// A command that has rolled back its transaction.
struct FailedCommand {
    /// The offset of the command in its batch.
    offset: usize,
    failure: Failure,
}

/// The commands of one call of [`Writer::apply`], and how far it has processed them.
struct Batch<'a> {
    context: ApplyContext<'a>,
    commands: &'a [Command],
    responses: &'a mut Vec<Bytes>,
    /// The number of commands that were applied or rejected.
    done: usize,
    /// How the next command runs. A failure may change the mode for a retry.
    mode: RetryMode,
    /// A failed command rolls back its whole transaction. So its failure is kept here until the
    /// commands before it have been executed again and committed.
    postponed: Option<FailedCommand>,
}

impl<'a> Batch<'a> {
    /// Returns the commands that may share the next transaction.
    fn next_commands(&self) -> &'a [Command] {
        let end = if self.mode.has_own_transaction {
            self.done + 1
        } else if let Some(postponed) = &self.postponed {
            postponed.offset
        } else {
            self.commands.len()
        };
        &self.commands[self.done..end]
    }

    /// Takes the postponed failure, once all commands before the failed one are committed.
    fn take_failure_of_next(&mut self) -> Option<Failure> {
        let command = self.postponed.take_if(|command| command.offset == self.done)?;
        Some(command.failure)
    }

    /// Moves past `count` finished commands.
    fn advance(&mut self, count: usize) {
        self.done += count;
        self.mode = RetryMode::default();
    }
}

impl Writer {
    /// Opens the database of a server, and loads its progress.
    pub(crate) fn open(server: Arc<Server>) -> Result<Self, BoxError> {
        let connection = Self::connect(&server)?;
        server.retry_while_locked(|| position::create(&connection))?;
        *server.progress() = ApplyProgress::load(&connection)?;
        server.disk.count_pages(&connection)?;
        Ok(Self::new(connection, server)?)
    }

    fn connect(server: &Server) -> Result<Connection, BoxError> {
        let options = &server.options;
        let connection = server.retry_while_locked(|| connect::open(&options.path, options))?;
        connect::use_wal(&connection).map(|()| connection)
    }

    fn new(connection: Connection, server: Arc<Server>) -> rusqlite::Result<Self> {
        server.progress().restrict_functions(&connection)?;
        let usable_functions = server.progress().usable_functions().clone();
        let sandbox = Arc::new(Sandbox::new(server.progress().hidden_functions().modules()));
        let settings = ConnectionSettings::read(&connection)?;
        functions::install(&connection, &sandbox)?;
        functions::install_row_changed(&connection, &sandbox)?;

        Ok(Self {
            connection,
            server,
            sandbox,
            settings,
            schema_cache: None,
            has_prepared_ddl: false,
            wal_autocheckpoint_pages: None,
            usable_functions,
            has_migrated: false,
            must_reopen: false,
        })
    }

    /// Sets the WAL size in pages that triggers an automatic WAL checkpoint. 0 disables them.
    pub(crate) fn set_wal_autocheckpoint(&mut self, pages: u32) -> rusqlite::Result<()> {
        if self.wal_autocheckpoint_pages != Some(pages) {
            self.connection.pragma_update(None, "wal_autocheckpoint", pages)?;
            self.wal_autocheckpoint_pages = Some(pages);
        }
        Ok(())
    }

    /// Applies committed commands in as few transactions as possible, and appends their responses.
    ///
    /// A deterministic error rejects its command. An error that is local to this server is returned
    /// as `Err`. An ambiguous error may be either, so the batch stops before that command. The
    /// caller then queries the peers, and calls again with that command first and with their
    /// `resolution`.
    pub(crate) fn apply(
        &mut self,
        context: ApplyContext<'_>,
        commands: &[Command],
        resolution: Option<Resolution>,
        responses: &mut Vec<Bytes>,
    ) -> Result<BatchEnd, BoxError> {
        let mut batch = Batch {
            context,
            commands,
            responses,
            done: 0,
            mode: RetryMode::default(),
            postponed: None,
        };
        if let Some(resolution) = resolution {
            self.apply_resolution(&mut batch, resolution)?;
        }

        // A failed command rolls back its whole transaction. Its failure is postponed until the
        // commands before it have been executed again and committed, and is handled then.
        while batch.done < commands.len() {
            match batch.take_failure_of_next() {
                None => self.execute_next(&mut batch)?,
                Some(failure) => {
                    let ambiguous_error = self.handle_failure(&mut batch, failure)?;
                    if let Some(error) = ambiguous_error {
                        return Ok(BatchEnd::Ambiguous(error));
                    }
                }
            }
        }
        Ok(BatchEnd::Complete)
    }

    /// Follows the peers' decision on the ambiguous error of the next command.
    fn apply_resolution(
        &self,
        batch: &mut Batch<'_>,
        resolution: Resolution,
    ) -> rusqlite::Result<()> {
        match resolution {
            Resolution::ImitatePlainSqlite => {
                batch.mode.migration_run = Run::AsInPlainSqlite;
                Ok(())
            }
            Resolution::IgnoreStepLimit => {
                batch.mode.has_own_transaction = true;
                batch.mode.ignores_step_limit = true;
                Ok(())
            }
            Resolution::Reject(rejection) => {
                self.reject_next(batch, &rejection, RejectionKind::ConfirmedByQuorum)
            }
        }
    }

    /// Executes as many of the next commands as possible in one transaction.
    fn execute_next(&mut self, batch: &mut Batch<'_>) -> Result<(), BoxError> {
        match self.attempt(batch.context, batch.next_commands(), batch.mode)? {
            AttemptOutcome::Committed(responses) => {
                batch.advance(responses.len());
                batch.responses.extend(responses);
            }
            AttemptOutcome::Failed { offset, failure } => {
                batch.postponed = Some(FailedCommand { offset: batch.done + offset, failure });
            }
        }
        Ok(())
    }

    /// Handles the `failure` of the next command: rejects the command, or prepares its retry.
    /// Returns `Some` for an ambiguous error, which only the peers can tell from a local one.
    fn handle_failure(
        &self,
        batch: &mut Batch<'_>,
        failure: Failure,
    ) -> rusqlite::Result<Option<Rejection>> {
        batch.commands[batch.done].started();

        // Equal disks fill at the same command, so even a quorum would not prove that such an
        // error is deterministic.
        if failure.may_come_from_full_disk() && self.server.is_disk_exhausted() {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_FULL), None));
        }

        match failure {
            Failure::Ambiguous(error) => return Ok(Some(error)),
            Failure::Full { error, has_changed_sequence } => {
                // An exhausted AUTOINCREMENT counter has the same result code as a full disk.
                // Treating it as local would stop all servers, so the peers must decide.
                if has_changed_sequence || self.has_exhausted_sequence()? {
                    let reason = "an AUTOINCREMENT column has no numbers left".to_owned();
                    return Ok(Some(Rejection { reason, code: ffi::SQLITE_FULL }));
                }
                batch.mode = self.retry_after_full_disk(batch.mode, error)?;
            }
            Failure::Rejected(rejection) => {
                self.reject_next(batch, &rejection, RejectionKind::Deterministic)?;
            }
            Failure::Retry(retry) => batch.mode = batch.mode.for_retry(retry),
        }
        Ok(None)
    }

    /// Commits the rejection of the next command, and appends it as the response.
    fn reject_next(
        &self,
        batch: &mut Batch<'_>,
        rejection: &Rejection,
        kind: RejectionKind,
    ) -> rusqlite::Result<()> {
        self.reject(batch.context, &batch.commands[batch.done], rejection, kind)?;
        batch.responses.push(rejection.encode(batch.context.is_typed));
        batch.advance(1);
        Ok(())
    }

    /// Returns whether a failed write has left no trace, so that it can be repeated. The next
    /// command then gets a new connection, as after a restart.
    pub(crate) fn prepare_retry(&mut self) -> bool {
        self.must_reopen = true;
        let applied = self.server.progress().applied;
        self.connection.is_autocommit()
            && position::get(&self.connection).is_ok_and(|stored| stored.index == applied)
    }

    /// Advances the applied position, for a log entry that does not change the content.
    pub(crate) fn advance_position(&self, at: LogId) -> rusqlite::Result<()> {
        self.server.retry_while_locked(|| position::set(&self.connection, at))?;
        self.server.progress().record_commit(at.index, &[]);
        Ok(())
    }

    /// Returns a warning for each default value that commands cannot evaluate.
    pub(crate) fn default_value_warnings(&self) -> rusqlite::Result<Vec<String>> {
        defaults::default_value_warnings(&self.connection, &self.sandbox)
    }

    /// Executes a non-empty prefix of `commands` in one transaction.
    ///
    /// State that commands leave in the connection must not affect later ones, because a restarted
    /// server lacks it. So the connection is reset whenever `self.schema_cache` is `None`.
    /// Commands in the legacy format, without an envelope, must behave as in older releases, and
    /// cause no resets.
    fn attempt(
        &mut self,
        context: ApplyContext<'_>,
        commands: &[Command],
        mode: RetryMode,
    ) -> Result<AttemptOutcome, BoxError> {
        if self.must_reopen {
            self.reopen()?;
        }

        // Begin the transaction. If SQLite's schema cookie shows that another process has changed
        // the schema, roll back, and start over with a reset.
        let mut reusable_cache = self.take_reusable_cache(context, mode);
        let (schema_cache, transaction) = loop {
            let cache = match reusable_cache.take() {
                Some(cache) => cache,
                None => {
                    // The reset drops all prepared statements, including DDL.
                    self.has_prepared_ddl = false;
                    self.reset_connection(context.has_envelopes)?
                }
            };
            let transaction = begin_immediate(&self.connection, &self.server)?;
            let is_stale =
                context.has_envelopes && state::schema_cookie(&transaction)? != cache.schema_cookie;
            if !is_stale {
                break (cache, transaction);
            }
        };

        // Run the commands. Prepared DDL stays in the statement cache, where a later command can
        // run it unnoticed, so that flag carries over between attempts.
        let mut attempt =
            Attempt::new(context, mode, &schema_cache, &self.sandbox, &self.settings, &self.server);
        attempt.has_prepared_ddl = self.has_prepared_ddl;
        let outcome = attempt.run(&self.connection, transaction, commands)?;
        self.has_prepared_ddl = attempt.has_prepared_ddl;
        self.has_migrated |= attempt.has_migrated;
        self.must_reopen = self.needs_new_connection(&attempt);

        if attempt.has_changed_connection {
            if context.has_envelopes {
                // Leave `self.schema_cache` empty, so that the next attempt resets the connection.
                return Ok(outcome);
            }
            self.clean_up_after_legacy_commands(&outcome)?;
        }
        self.schema_cache = Some(schema_cache);
        Ok(outcome)
    }

    /// Returns the cached schema, unless the connection must be reset first. Always leaves `None`
    /// behind, so that an error or a panic in the attempt forces a reset.
    fn take_reusable_cache(
        &mut self,
        context: ApplyContext<'_>,
        mode: RetryMode,
    ) -> Option<SchemaCache> {
        let cache = self.schema_cache.take()?;
        // A retry in its own transaction needs a freshly reset connection.
        if context.has_envelopes && mode.has_own_transaction {
            return None;
        }
        (cache.has_envelopes == context.has_envelopes).then_some(cache)
    }

    /// Returns whether the connection must be replaced after `attempt`. A reset cannot undo all
    /// that a migration leaves, or change the usable SQL functions, which the history records.
    fn needs_new_connection(&self, attempt: &Attempt<'_>) -> bool {
        // Ordinary commands keep the connection. So does a migration in a format before version 8,
        // as in older releases.
        if !attempt.is_version_8_migration && attempt.history.is_none() {
            return false;
        }
        self.has_migrated || *self.server.progress().usable_functions() != self.usable_functions
    }

    /// Reloads the schema after a rollback, because the connection keeps the statistics of an
    /// `ANALYZE` that was rolled back. A peer with an older release resets nothing else, and must
    /// get the same results.
    fn clean_up_after_legacy_commands(&self, outcome: &AttemptOutcome) -> rusqlite::Result<()> {
        if matches!(outcome, AttemptOutcome::Failed { .. }) {
            self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
        }
        Ok(())
    }

    /// Replaces the connection by a new one, with the same setting for automatic WAL checkpoints.
    fn reopen(&mut self) -> Result<(), BoxError> {
        let pages = self.wal_autocheckpoint_pages;
        let connection = Self::connect(&self.server)?;
        *self = Self::new(connection, Arc::clone(&self.server))?;
        if let Some(pages) = pages {
            self.set_wal_autocheckpoint(pages)?;
        }
        Ok(())
    }

    fn reset_connection(&self, has_envelopes: bool) -> rusqlite::Result<SchemaCache> {
        self.server.retry_while_locked(|| {
            self.settings.reset_connection(&self.connection, &self.sandbox, has_envelopes)
        })
    }

    /// Prepares one retry with the temporary files beside the database, because a large sort may
    /// have filled a small temporary directory. Returns `error` if that retry has failed, too.
    fn retry_after_full_disk(
        &self,
        mode: RetryMode,
        error: rusqlite::Error,
    ) -> rusqlite::Result<RetryMode> {
        if mode.has_moved_temporary_files {
            return Err(error);
        }
        temporary::use_directory_of(&self.server.options.path)?;
        Ok(RetryMode { has_moved_temporary_files: true, has_own_transaction: true, ..mode })
    }

    /// Records that a command was rejected. The content stays unchanged, but the applied log
    /// position advances, and so does the running hash that the servers compare to detect
    /// divergence.
    fn reject(
        &self,
        context: ApplyContext<'_>,
        command: &Command,
        rejection: &Rejection,
        kind: RejectionKind,
    ) -> rusqlite::Result<()> {
        let log_id = command.log_id;

        // If the command is a migration, its failure may have to be added to the stored history.
        let new_history = match Envelope::decode(&command.data) {
            Some(envelope) if context.has_envelopes => {
                self.note_migration_failure(&envelope, rejection)
            }
            // Only a command with a valid envelope can be a migration.
            _ => None,
        };

        // Store the position and the hash. Legacy commands, which have no envelope, are not hashed.
        let transaction = begin_immediate(&self.connection, &self.server)?;
        position::set(&transaction, log_id)?;
        let mut new_hash = None;
        if context.has_envelopes {
            // A rejected command has no changes, so only its index extends the hash.
            let hash = chain(self.server.progress().hash(), &log_id.index.to_le_bytes());
            position::set_hash(&transaction, hash)?;
            new_hash = Some(IndexedHash { index: log_id.index, hash });
        }

        // This server needed a quorum to confirm the error. A lagging peer will query the outcome,
        // too, when it reaches the command.
        if kind == RejectionKind::ConfirmedByQuorum {
            self.store_rejection_for_lagging_peers(&transaction, log_id.index)?;
        }

        if let Some(new_history) = &new_history {
            new_history.store(&transaction)?;
        }
        transaction.commit()?;

        // Update the summary in memory, from which this server responds to its peers.
        let mut progress = self.server.progress();
        if let Some(new_history) = new_history {
            progress.history = new_history;
            progress.unrecorded_failure = None;
        }
        if kind == RejectionKind::ConfirmedByQuorum {
            progress.add_rejection(log_id.index);
        }
        progress.record_commit(log_id.index, new_hash.as_slice());
        Ok(())
    }

    /// Stores that a quorum has confirmed the ambiguous error of the command at `index`.
    ///
    /// A lagging peer will get the error, too, and query the outcome. Without this record, the peer
    /// would learn that this server had no error, and stop or diverge.
    fn store_rejection_for_lagging_peers(
        &self,
        transaction: &Transaction<'_>,
        index: u64,
    ) -> rusqlite::Result<()> {
        position::add_rejection(transaction, index)?;
        if self.server.progress().has_max_rejections() {
            position::remove_oldest_rejection(transaction)?;
        }
        Ok(())
    }

    /// Returns the new history if a migration has failed. Before version 8, only this process
    /// remembers the failure, and only that of its own script.
    fn note_migration_failure(
        &self,
        envelope: &Envelope<'_>,
        rejection: &Rejection,
    ) -> Option<History> {
        let Operation::Migrate { number, sql, .. } = envelope.operation else { return None };
        let mut progress = self.server.progress();
        if envelope.inputs.is_version_8 {
            let mut history = progress.history.clone();
            history.add_failure(number, sql, &rejection.reason);
            return Some(history);
        }
        if self.server.options.checksum(number) == Some(history::checksum(sql)) {
            progress.unrecorded_failure = Some((number, rejection.reason.clone()));
        }
        None
    }

    fn has_exhausted_sequence(&self) -> rusqlite::Result<bool> {
        let select = format!("SELECT 1 FROM sqlite_sequence WHERE seq = {}", i64::MAX);
        // `sqlite_sequence` exists only if a table has had an AUTOINCREMENT column.
        let Ok(mut select) = self.connection.prepare(&select) else { return Ok(false) };
        select.exists([])
    }
}

impl RetryMode {
    fn for_retry(self, retry: Retry) -> Self {
        let alone = Self { has_own_transaction: true, ..self };
        match retry {
            Retry::AloneInTransaction => alone,
            Retry::FirstInTransaction => self,
            Retry::WithCascades => Self { migration_run: Run::SecondWithCascades, ..alone },
            Retry::WithoutForeignKeys => Self { is_without_foreign_keys: true, ..alone },
        }
    }
}

/// Begins a transaction that takes the write lock at once. A deferred transaction cannot wait for
/// the lock after its first read, and would fail whenever another process runs a WAL checkpoint.
fn begin_immediate<'a>(
    connection: &'a Connection,
    server: &Server,
) -> rusqlite::Result<Transaction<'a>> {
    server.retry_while_locked(|| {
        Transaction::new_unchecked(connection, TransactionBehavior::Immediate)
    })
}
