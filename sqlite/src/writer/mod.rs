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
        let (schema_cache, wal_autocheckpoint_pages, has_prepared_ddl) = Default::default();
        Ok(Self {
            connection,
            server,
            sandbox,
            settings,
            schema_cache,
            has_prepared_ddl,
            wal_autocheckpoint_pages,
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

    /// Applies commands, and appends their responses. A `resolution` resolves the ambiguous error
    /// that the first command had in the previous call.
    ///
    /// Stops at a command with an ambiguous error, which stays unapplied. Returns `Err` only for a
    /// failure that is local to this server.
    pub(crate) fn apply(
        &mut self,
        context: ApplyContext<'_>,
        commands: &[Command],
        resolution: Option<Resolution>,
        responses: &mut Vec<Bytes>,
    ) -> Result<BatchEnd, BoxError> {
        let (mut done, mut mode) = (0, RetryMode::default());
        // The offset and the failure of a command that has rolled back its batch. The failure is
        // handled after the preceding commands were executed again and committed.
        let mut failed: Option<(usize, Failure)> = None;
        match resolution {
            Some(Resolution::IgnoreStepLimit) => {
                (mode.has_own_transaction, mode.ignores_step_limit) = (true, true)
            }
            Some(Resolution::Reject(rejection)) => {
                self.reject(context, &commands[0], &rejection, RejectionKind::ConfirmedByQuorum)?;
                responses.push(rejection.encode(context.is_typed));
                done = 1;
            }
            None => {}
        }
        while done < commands.len() {
            let Some((_, failure)) = failed.take_if(|(at, _)| *at == done) else {
                let end = failed.as_ref().map_or(commands.len(), |(at, _)| *at);
                let end = if mode.has_own_transaction { done + 1 } else { end };
                match self.attempt(context, &commands[done..end], mode)? {
                    AttemptOutcome::Committed(new) => {
                        (done, mode) = (done + new.len(), RetryMode::default());
                        responses.extend(new);
                    }
                    AttemptOutcome::Failed { offset, failure } => {
                        failed = Some((done + offset, failure))
                    }
                }
                continue;
            };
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
                    } else if std::mem::replace(&mut mode.has_moved_temporary_files, true) {
                        return Err(error.into());
                    }
                    // A large sort may have filled a small temporary directory, so retry once with
                    // the directory of the database.
                    temporary::use_directory_of(&self.server.options.path)?;
                    mode.has_own_transaction = true;
                }
                Failure::Rejected(rejection) => {
                    let kind = RejectionKind::Deterministic;
                    self.reject(context, &commands[done], &rejection, kind)?;
                    responses.push(rejection.encode(context.is_typed));
                    (done, mode) = (done + 1, RetryMode::default());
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
    pub(crate) fn refused_defaults(&self) -> rusqlite::Result<Vec<String>> {
        defaults::refused_defaults(&self.connection, &self.sandbox)
    }

    /// Executes a non-empty prefix of `commands` in one transaction.
    fn attempt(
        &mut self,
        context: ApplyContext<'_>,
        commands: &[Command],
        mode: RetryMode,
    ) -> Result<AttemptOutcome, BoxError> {
        if self.must_reopen {
            let pages = self.wal_autocheckpoint_pages;
            *self = Self::new(Self::connect(&self.server)?, Arc::clone(&self.server))?;
            pages.map_or(Ok(()), |pages| self.set_wal_autocheckpoint(pages))?;
        }
        // Take the cached schema out, so that an error or a panic forces a reset of the connection.
        let mut schema_cache =
            self.schema_cache.take().filter(|it| it.has_envelopes == context.has_envelopes);
        schema_cache.take_if(|_| context.has_envelopes && mode.has_own_transaction);
        loop {
            let current = match schema_cache.take() {
                Some(schema_cache) => schema_cache,
                None => {
                    self.has_prepared_ddl = false;
                    let reset_connection = || {
                        self.settings.reset_connection(
                            &self.connection,
                            &self.sandbox,
                            context.has_envelopes,
                        )
                    };
                    self.server.retry_while_locked(reset_connection)?
                }
            };
            let transaction = begin_immediate(&self.connection, &self.server)?;
            if context.has_envelopes && state::schema_cookie(&transaction)? != current.schema_cookie
            {
                // Another process has changed the schema, so the cached schema is stale.
                continue;
            }
            let (sandbox, settings, server) = (&self.sandbox, &self.settings, &*self.server);
            let mut attempt = Attempt::new(context, mode, &current, sandbox, settings, server);
            attempt.has_prepared_ddl = self.has_prepared_ddl;
            let outcome = attempt.run(&self.connection, transaction, commands)?;
            self.has_prepared_ddl = attempt.has_prepared_ddl;
            self.has_migrated |= attempt.migration_is_version_8.is_some();
            // Before version 8, the connection stays, as on a peer with an earlier release.
            if attempt.migration_is_version_8 == Some(true) || attempt.history.is_some() {
                self.must_reopen = self.has_migrated
                    || *server.progress().usable_functions() != self.usable_functions;
            }
            let is_rolled_back = matches!(outcome, AttemptOutcome::Failed { .. });
            if attempt.has_changed_connection && is_rolled_back && !context.has_envelopes {
                // Reload the schema, because the connection keeps the statistics of an `ANALYZE`
                // that was rolled back. Do not reset anything else: a peer with the first release
                // does not, and must get the same results for commands without an envelope.
                self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
            }
            let is_valid = !attempt.has_changed_connection || !context.has_envelopes;
            self.schema_cache = is_valid.then_some(current);
            return Ok(outcome);
        }
    }

    /// Advances the position and the running hash past a rejected command.
    fn reject(
        &self,
        context: ApplyContext<'_>,
        command: &Command,
        rejection: &Rejection,
        kind: RejectionKind,
    ) -> rusqlite::Result<()> {
        let (at, envelope) = (command.log_id, Envelope::decode(&command.data));
        let history = envelope
            .filter(|_| context.has_envelopes)
            .and_then(|it| self.note_failure(&it, rejection));
        let transaction = begin_immediate(&self.connection, &self.server)?;
        position::set(&transaction, at)?;
        let hash = chain(self.server.progress().hash(), &at.index.to_le_bytes());
        let hashes =
            if context.has_envelopes { &[IndexedHash { index: at.index, hash }][..] } else { &[] };
        hashes.iter().try_for_each(|new| position::set_hash(&transaction, new.hash))?;
        if kind == RejectionKind::ConfirmedByQuorum {
            // A lagging peer will get the same error, and query the outcome. Without this record,
            // it would learn that this server had no error, and stop or diverge.
            position::add_rejection(&transaction, at.index)?;
            if self.server.progress().has_max_rejections() {
                position::remove_oldest_rejection(&transaction)?;
            }
        }
        history.iter().try_for_each(|history| history.store(&transaction))?;
        transaction.commit()?;
        let mut progress = self.server.progress();
        if let Some(history) = history {
            (progress.history, progress.unrecorded_failure) = (history, None);
        }
        if kind == RejectionKind::ConfirmedByQuorum {
            progress.add_rejection(at.index);
        }
        progress.record_commit(at.index, hashes);
        Ok(())
    }

    /// Returns the new history if a migration has failed. Before version 8, only this process
    /// remembers the failure, and only that of its own script.
    fn note_failure(&self, envelope: &Envelope<'_>, rejection: &Rejection) -> Option<History> {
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
        self.connection.prepare(&select).map_or(Ok(false), |mut select| select.exists([]))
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
