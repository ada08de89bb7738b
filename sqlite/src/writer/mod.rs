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
mod rules;
mod sandbox;
mod state;

pub(crate) use self::attempt::{ApplyContext, ApplyFn};
use self::attempt::{Attempt, AttemptOutcome, RetryMode};
pub(crate) use self::failure::STEP_LIMIT_EXCEEDED;
use self::failure::{Failure, Retry};
use self::sandbox::Sandbox;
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

/// How to continue with a command that had an ambiguous error, given the outcomes of the peers.
#[derive(Debug)]
pub(crate) enum Resolution {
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

impl Writer {
    /// Opens the database of a server, and loads its progress.
    pub(crate) fn open(server: Arc<Server>) -> Result<Self, BoxError> {
        let connection = Self::connect(&server)?;
        server.retry_while_locked(|| position::create(&connection))?;
        connect::warn_of_wal_reset_bug(&connection)?;
        *server.progress() = ApplyProgress::load(&connection)?;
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
        let mut done = 0;
        // How `commands[done]` runs next. A failure may change the mode for a retry.
        let mut mode = RetryMode::default();

        match resolution {
            Some(Resolution::IgnoreStepLimit) => {
                mode.has_own_transaction = true;
                mode.ignores_step_limit = true;
            }
            Some(Resolution::Reject(rejection)) => {
                self.reject(context, &commands[0], &rejection, RejectionKind::ConfirmedByQuorum)?;
                responses.push(rejection.encode(context.is_typed));
                done = 1;
            }
            None => {}
        }

        // A failed command rolls back its whole transaction. So its failure is kept here until the
        // commands before it have been executed again and committed.
        let mut postponed: Option<FailedCommand> = None;
        while done < commands.len() {
            let due = postponed.take_if(|command| command.offset == done);
            let Some(FailedCommand { failure, .. }) = due else {
                // The next command has no failure to handle. Execute as many commands as possible
                // in one transaction.
                let end = if mode.has_own_transaction {
                    done + 1
                } else if let Some(postponed) = &postponed {
                    postponed.offset
                } else {
                    commands.len()
                };

                match self.attempt(context, &commands[done..end], mode)? {
                    AttemptOutcome::Committed(committed) => {
                        done += committed.len();
                        mode = RetryMode::default();
                        responses.extend(committed);
                    }
                    AttemptOutcome::Failed { offset, failure } => {
                        postponed = Some(FailedCommand { offset: done + offset, failure });
                    }
                }
                continue;
            };

            // All commands before the failed one are committed, so handle its failure.
            commands[done].started();
            match failure {
                Failure::Ambiguous(ambiguous_error) => {
                    return Ok(BatchEnd::Ambiguous(ambiguous_error));
                }
                Failure::Full { error, has_changed_sequence } => {
                    // An exhausted AUTOINCREMENT counter has the same result code as a full disk.
                    // Treating it as local would stop all servers, so the peers must decide.
                    if has_changed_sequence || self.has_exhausted_sequence()? {
                        let reason = "an AUTOINCREMENT column has no numbers left".to_owned();
                        let rejection = Rejection { reason, code: ffi::SQLITE_FULL };
                        return Ok(BatchEnd::Ambiguous(rejection));
                    }
                    mode = self.retry_after_full_disk(mode, error)?;
                }
                Failure::Rejected(rejection) => {
                    let kind = RejectionKind::Deterministic;
                    self.reject(context, &commands[done], &rejection, kind)?;
                    responses.push(rejection.encode(context.is_typed));
                    done += 1;
                    mode = RetryMode::default();
                }
                Failure::Retry(retry) => mode = mode.for_retry(retry),
            }
        }
        Ok(BatchEnd::Complete)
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
    /// server lacks it. So the connection is reset whenever `schema_cache` is `None`. Commands in
    /// the legacy format, without an envelope, must behave as in older releases, and cause no
    /// resets.
    fn attempt(
        &mut self,
        context: ApplyContext<'_>,
        commands: &[Command],
        mode: RetryMode,
    ) -> Result<AttemptOutcome, BoxError> {
        if self.must_reopen {
            self.reopen()?;
        }

        // Take the cached schema out, so that an error or a panic forces a reset of the connection.
        let mut reusable =
            self.schema_cache.take().filter(|cache| cache.has_envelopes == context.has_envelopes);
        // A retry in its own transaction needs a freshly reset connection.
        if context.has_envelopes && mode.has_own_transaction {
            reusable = None;
        }

        // Begin the transaction. Start over if another process has changed the schema.
        let (schema_cache, transaction) = loop {
            let cache = match reusable.take() {
                Some(cache) => cache,
                None => {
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

        let mut attempt =
            Attempt::new(context, mode, &schema_cache, &self.sandbox, &self.settings, &self.server);
        attempt.has_prepared_ddl = self.has_prepared_ddl;
        let outcome = attempt.run(&self.connection, transaction, commands)?;
        self.has_prepared_ddl = attempt.has_prepared_ddl;

        // Decide whether the next attempt needs a new connection. A reset cannot undo all that a
        // migration leaves, or change the usable SQL functions, which the history records.
        self.has_migrated |= attempt.has_migrated;
        // A migration in a format before version 8 keeps the connection, as in older releases.
        if attempt.is_version_8_migration || attempt.history.is_some() {
            self.must_reopen = self.has_migrated
                || *self.server.progress().usable_functions() != self.usable_functions;
        }

        let is_rolled_back = matches!(outcome, AttemptOutcome::Failed { .. });
        if attempt.has_changed_connection && is_rolled_back && !context.has_envelopes {
            // For legacy commands, only reload the schema, because the connection keeps the
            // statistics of an `ANALYZE` that was rolled back. A peer with an older release resets
            // nothing else, and must get the same results.
            self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
        }

        // Put the cache back, unless the next attempt must reset the connection.
        let needs_reset = attempt.has_changed_connection && context.has_envelopes;
        if !needs_reset {
            self.schema_cache = Some(schema_cache);
        }
        Ok(outcome)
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
        let history = match Envelope::decode(&command.data) {
            Some(envelope) if context.has_envelopes => {
                self.note_migration_failure(&envelope, rejection)
            }
            _ => None,
        };

        // Store the position and the hash. Legacy commands, which have no envelope, are not hashed.
        let transaction = begin_immediate(&self.connection, &self.server)?;
        position::set(&transaction, log_id)?;
        let mut new_hash = None;
        if context.has_envelopes {
            let hash = chain(self.server.progress().hash(), &log_id.index.to_le_bytes());
            position::set_hash(&transaction, hash)?;
            new_hash = Some(IndexedHash { index: log_id.index, hash });
        }

        if kind == RejectionKind::ConfirmedByQuorum {
            // The error might have been local, so a quorum had to confirm it. A lagging peer will
            // get it, too, and query the outcome. Without this record, the peer would learn that
            // this server had no error, and stop or diverge.
            position::add_rejection(&transaction, log_id.index)?;
            if self.server.progress().has_max_rejections() {
                position::remove_oldest_rejection(&transaction)?;
            }
        }

        if let Some(history) = &history {
            history.store(&transaction)?;
        }
        transaction.commit()?;

        // Update the summary in memory, from which this server responds to its peers.
        let mut progress = self.server.progress();
        if let Some(history) = history {
            progress.history = history;
            progress.unrecorded_failure = None;
        }
        if kind == RejectionKind::ConfirmedByQuorum {
            progress.add_rejection(log_id.index);
        }
        progress.record_commit(log_id.index, new_hash.as_slice());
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
            Retry::WithCascades => Self { cascades: true, ..alone },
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
