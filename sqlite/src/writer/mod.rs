//! Executes commands in batches that share a transaction. Servers batch differently, so each
//! command must have the result that it would have in its own transaction.
//!
//! A savepoint for each command would copy every page that it changes. Instead, a failed command
//! undoes the transaction, and the commands before it are executed once more.

use std::sync::Arc;

use kontiki::{BoxError, Bytes, Command, LogId};
use rusqlite::{Connection, Transaction, TransactionBehavior, ffi};

mod attempt;
mod changes;
mod failure;
mod foreign_keys;
mod functions;
mod guards;
mod pure;
mod rules;
mod state;

use self::attempt::{Attempt, Mode, Outcome};
pub(crate) use self::failure::STEP_LIMIT;
use self::failure::{Failure, Retry};
use self::guards::Guards;
use self::state::{Loaded, Settings};
use crate::cluster::Server;
use crate::files::temporary;
use crate::hash::chain;
use crate::progress::IndexedHash;
use crate::response::Rejection;
use crate::{Error, position};

pub(crate) type Apply =
    dyn Fn(&Transaction<'_>, LogId, &[u8]) -> Result<Vec<u8>, Error> + Send + Sync;

/// The only connection that writes.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    server: Arc<Server>,
    guards: Arc<Guards>,
    settings: Settings,
    /// The cached schema. `None` if the connection must be reset before the next command.
    loaded: Option<Loaded>,
    /// Whether DDL was prepared since the last reset of the connection. A later command can run
    /// that statement from the cache, and so change the schema without a call of the authorizer.
    has_schema_statement: bool,
    checkpoint_pages: Option<u32>,
}

/// The application's `apply` function, and the formats of a batch's commands and responses.
#[derive(Clone, Copy)]
pub(crate) struct Job<'a> {
    pub(crate) apply: &'a Apply,
    pub(crate) is_typed: bool,
    pub(crate) has_envelopes: bool,
}

/// How to continue with a command that had an ambiguous error, given the outcomes of the peers.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// Run the command without the step limit, because a peer has finished it within the limit.
    Accept,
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
    pub(crate) fn new(connection: Connection, server: Arc<Server>) -> rusqlite::Result<Self> {
        let (guards, settings) = (Arc::default(), Settings::read(&connection)?);
        functions::install(&connection, &guards)?;
        changes::install_function(&connection, &guards)?;
        let (loaded, checkpoint_pages, has_schema_statement) = Default::default();
        Ok(Self {
            connection,
            server,
            guards,
            settings,
            loaded,
            has_schema_statement,
            checkpoint_pages,
        })
    }

    /// Sets the WAL size in pages that triggers an automatic WAL checkpoint. 0 disables them.
    pub(crate) fn set_checkpoint_pages(&mut self, pages: u32) -> rusqlite::Result<()> {
        if self.checkpoint_pages != Some(pages) {
            self.connection.pragma_update(None, "wal_autocheckpoint", pages)?;
            self.checkpoint_pages = Some(pages);
        }
        Ok(())
    }

    /// Applies commands, and appends their responses. A `verdict` resolves the ambiguous error that
    /// the first command had in the previous call.
    ///
    /// Stops at a command with an ambiguous error, which stays unapplied. Returns `Err` only for a
    /// failure that is local to this server.
    pub(crate) fn apply(
        &mut self,
        job: Job<'_>,
        commands: &[Command],
        verdict: Option<Verdict>,
        responses: &mut Vec<Bytes>,
    ) -> Result<BatchEnd, BoxError> {
        let (mut done, mut mode) = (0, Mode::default());
        // The offset and the failure of a command that has rolled back its batch. The failure is
        // handled after the preceding commands were executed again and committed.
        let mut failed: Option<(usize, Failure)> = None;
        match verdict {
            Some(Verdict::Accept) => (mode.is_alone, mode.is_unlimited) = (true, true),
            Some(Verdict::Reject(rejection)) => {
                self.reject(job, commands[0].log_id, RejectionKind::ConfirmedByQuorum)?;
                responses.push(rejection.encode(job.is_typed));
                done = 1;
            }
            None => {}
        }
        while done < commands.len() {
            let Some((_, failure)) = failed.take_if(|(at, _)| *at == done) else {
                let end = failed.as_ref().map_or(commands.len(), |(at, _)| *at);
                let end = if mode.is_alone { done + 1 } else { end };
                match self.attempt(job, &commands[done..end], mode)? {
                    Outcome::Committed(new) => {
                        (done, mode) = (done + new.len(), Mode::default());
                        responses.extend(new);
                    }
                    Outcome::Failed { offset, failure } => failed = Some((done + offset, failure)),
                }
                continue;
            };
            commands[done].started();
            match failure {
                Failure::Doubtful(doubt) => return Ok(BatchEnd::Ambiguous(doubt)),
                Failure::Full { error, has_changed_sequence } => {
                    // An exhausted AUTOINCREMENT counter has the same result code as a full disk,
                    // but would stop all servers. Only the peers can tell which one it is.
                    if has_changed_sequence || self.has_exhausted_sequence()? {
                        let reason = "an AUTOINCREMENT column has no numbers left".to_owned();
                        return Ok(BatchEnd::Ambiguous(Rejection {
                            reason,
                            code: ffi::SQLITE_FULL,
                        }));
                    } else if std::mem::replace(&mut mode.has_moved_temporary_files, true) {
                        return Err(error.into());
                    }
                    // A large sort may have filled a small temporary directory, so retry once with
                    // the directory of the database.
                    temporary::use_directory_of(&self.server.options.path)?;
                    mode.is_alone = true;
                }
                Failure::Rejected(rejection) => {
                    self.reject(job, commands[done].log_id, RejectionKind::Deterministic)?;
                    responses.push(rejection.encode(job.is_typed));
                    (done, mode) = (done + 1, Mode::default());
                }
                Failure::Retry(retry) => mode = mode.with(retry),
            }
        }
        Ok(BatchEnd::Complete)
    }

    /// Advances the applied position, for a log entry that does not change the content.
    pub(crate) fn skip_to(&self, at: LogId) -> rusqlite::Result<()> {
        self.server.retry_while_locked(|| position::set(&self.connection, at))?;
        self.server.progress().committed(at.index, &[]);
        Ok(())
    }

    /// Executes a non-empty prefix of `commands` in one transaction.
    fn attempt(
        &mut self,
        job: Job<'_>,
        commands: &[Command],
        mode: Mode,
    ) -> Result<Outcome, BoxError> {
        // Take the cached schema out, so that an error or a panic forces a reset of the connection.
        let mut loaded = self.loaded.take().filter(|it| it.has_envelopes == job.has_envelopes);
        loaded.take_if(|_| job.has_envelopes && mode.is_alone);
        loop {
            let current = match loaded.take() {
                Some(loaded) => loaded,
                None => {
                    self.has_schema_statement = false;
                    let reload =
                        || self.settings.reload(&self.connection, &self.guards, job.has_envelopes);
                    self.server.retry_while_locked(reload)?
                }
            };
            let transaction = begin(&self.connection, &self.server)?;
            if job.has_envelopes && state::cookie(&transaction)? != current.cookie {
                // Another process has changed the schema, so the cached schema is stale.
                continue;
            }
            let (guards, settings, server) = (&self.guards, &self.settings, &*self.server);
            let mut attempt = Attempt::new(job, mode, &current, guards, settings, server);
            attempt.has_schema_statement = self.has_schema_statement;
            let outcome = attempt.run(&self.connection, transaction, commands)?;
            self.has_schema_statement = attempt.has_schema_statement;
            let is_undone = matches!(outcome, Outcome::Failed { .. });
            if attempt.has_changed_connection && is_undone && !job.has_envelopes {
                // Reload the schema, because the connection keeps the statistics of an `ANALYZE`
                // that was rolled back. Do not reset anything else: a peer with the first release
                // does not, and must get the same results for commands without an envelope.
                self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
            }
            let is_valid = !attempt.has_changed_connection || !job.has_envelopes;
            self.loaded = is_valid.then_some(current);
            return Ok(outcome);
        }
    }

    /// Advances the position and the running hash past a rejected command.
    fn reject(&self, job: Job<'_>, at: LogId, kind: RejectionKind) -> rusqlite::Result<()> {
        let transaction = begin(&self.connection, &self.server)?;
        position::set(&transaction, at)?;
        let hash = chain(self.server.progress().hash(), &at.index.to_le_bytes());
        let hashes =
            if job.has_envelopes { &[IndexedHash { index: at.index, hash }][..] } else { &[] };
        hashes.iter().try_for_each(|new| position::set_hash(&transaction, new.hash))?;
        if kind == RejectionKind::ConfirmedByQuorum {
            // A lagging peer will get the same error, and query the outcome. Without this record,
            // it would learn that this server had no error, and stop or diverge.
            position::add_rejection(&transaction, at.index)?;
        }
        transaction.commit()?;
        let mut progress = self.server.progress();
        if kind == RejectionKind::ConfirmedByQuorum {
            progress.add_rejection(at.index);
        }
        progress.committed(at.index, hashes);
        Ok(())
    }

    fn has_exhausted_sequence(&self) -> rusqlite::Result<bool> {
        let select = format!("SELECT 1 FROM sqlite_sequence WHERE seq = {}", i64::MAX);
        // `sqlite_sequence` exists only if a table has had an AUTOINCREMENT column.
        self.connection.prepare(&select).map_or(Ok(false), |mut select| select.exists([]))
    }
}

impl Mode {
    fn with(self, retry: Retry) -> Self {
        let alone = Self { is_alone: true, ..self };
        match retry {
            Retry::Alone => alone,
            Retry::First => self,
            Retry::WithoutForeignKeys => Self { is_without_foreign_keys: true, ..alone },
        }
    }
}

/// Begins a transaction that takes the write lock at once. A deferred transaction cannot wait for
/// the lock after its first read, and would fail whenever another process runs a WAL checkpoint.
fn begin<'a>(connection: &'a Connection, server: &Server) -> rusqlite::Result<Transaction<'a>> {
    server.retry_while_locked(|| {
        Transaction::new_unchecked(connection, TransactionBehavior::Immediate)
    })
}
