//! Executes commands. Many share a transaction, but each has the result that it would have alone.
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
    /// `None` if the connection may differ from a new one.
    loaded: Option<Loaded>,
    /// A cached statement may change the schema without a call of the authorizer.
    has_schema_statement: bool,
    checkpoint_pages: Option<u32>,
}

/// How commands are applied.
#[derive(Clone, Copy)]
pub(crate) struct Job<'a> {
    pub(crate) apply: &'a Apply,
    pub(crate) is_typed: bool,
    pub(crate) has_envelopes: bool,
}

/// What the other servers have reported about a command with a doubtful error.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// Another server has stayed within the limit for the steps.
    Accept,
    Reject(Rejection),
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

    /// Sets the size of the WAL at which a commit makes a checkpoint. With 0, none does.
    pub(crate) fn set_checkpoint_pages(&mut self, pages: u32) -> rusqlite::Result<()> {
        if self.checkpoint_pages != Some(pages) {
            self.connection.pragma_update(None, "wal_autocheckpoint", pages)?;
            self.checkpoint_pages = Some(pages);
        }
        Ok(())
    }

    /// Applies commands, and adds their responses. A `verdict` concerns the first command.
    ///
    /// Stops before a command with a doubtful error, and returns that. Returns `Err` only if the
    /// database has failed.
    pub(crate) fn apply(
        &mut self,
        job: Job<'_>,
        commands: &[Command],
        verdict: Option<Verdict>,
        responses: &mut Vec<Bytes>,
    ) -> Result<Option<Rejection>, BoxError> {
        let (mut done, mut mode) = (0, Mode::default());
        // The next command that has failed. The commands before it come first.
        let mut failed: Option<(usize, Failure)> = None;
        match verdict {
            Some(Verdict::Accept) => (mode.is_alone, mode.is_unlimited) = (true, true),
            Some(Verdict::Reject(rejection)) => {
                self.reject(job, commands[0].log_id, true)?;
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
                    Outcome::Failed(before, failure) => failed = Some((done + before, failure)),
                }
                continue;
            };
            commands[done].started();
            match failure {
                Failure::Doubtful(doubt) => return Ok(Some(doubt)),
                Failure::Full { error, has_changed_sequence } => {
                    if has_changed_sequence || self.has_exhausted_sequence()? {
                        let reason = "an AUTOINCREMENT column has no numbers left".to_owned();
                        return Ok(Some(Rejection { reason, code: ffi::SQLITE_FULL }));
                    } else if std::mem::replace(&mut mode.has_moved_temporary_files, true) {
                        return Err(error.into());
                    }
                    // A large sort may have filled a small temporary directory.
                    temporary::use_directory_of(&self.server.options.path)?;
                    mode.is_alone = true;
                }
                Failure::Rejected(rejection) => {
                    self.reject(job, commands[done].log_id, false)?;
                    responses.push(rejection.encode(job.is_typed));
                    (done, mode) = (done + 1, Mode::default());
                }
                Failure::Retry(retry) => mode = mode.with(retry),
            }
        }
        Ok(None)
    }

    /// Stores a position at which the content does not change.
    pub(crate) fn skip_to(&self, at: LogId) -> rusqlite::Result<()> {
        self.server.retry_while_locked(|| position::set(&self.connection, at))?;
        self.server.progress().committed(at.index, &[]);
        Ok(())
    }

    /// Executes at least one command in a transaction.
    fn attempt(
        &mut self,
        job: Job<'_>,
        commands: &[Command],
        mode: Mode,
    ) -> Result<Outcome, BoxError> {
        // After an error or a panic, nothing is known about the connection.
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
                // Another program has changed the schema.
                continue;
            }
            let (guards, settings, server) = (&self.guards, &self.settings, &*self.server);
            let mut attempt = Attempt::new(job, mode, &current, guards, settings, server);
            attempt.has_schema_statement = self.has_schema_statement;
            let outcome = attempt.run(&self.connection, transaction, commands)?;
            self.has_schema_statement = attempt.has_schema_statement;
            let is_undone = matches!(outcome, Outcome::Failed(..));
            if attempt.has_changed_connection && is_undone && !job.has_envelopes {
                // A rollback keeps the statistics of an undone `ANALYZE`. All else must stay as the
                // first release has left it, which may apply the same commands.
                self.connection.execute_batch("PRAGMA writable_schema = RESET")?;
            }
            let is_valid = !attempt.has_changed_connection || !job.has_envelopes;
            self.loaded = is_valid.then_some(current);
            return Ok(outcome);
        }
    }

    /// Stores that a command has changed nothing. `is_agreed` means that the error was doubtful.
    fn reject(&self, job: Job<'_>, at: LogId, is_agreed: bool) -> rusqlite::Result<()> {
        let transaction = begin(&self.connection, &self.server)?;
        position::set(&transaction, at)?;
        let hash = chain(self.server.progress().hash(), &at.index.to_le_bytes());
        let hashes = if job.has_envelopes { &[(at.index, hash)][..] } else { &[] };
        hashes.iter().try_for_each(|(_, hash)| position::set_hash(&transaction, *hash))?;
        if is_agreed {
            // A server that is behind will get the same error, and ask.
            position::add_rejection(&transaction, at.index)?;
        }
        transaction.commit()?;
        let mut progress = self.server.progress();
        if is_agreed {
            progress.add_rejection(at.index);
        }
        progress.committed(at.index, hashes);
        Ok(())
    }

    fn has_exhausted_sequence(&self) -> rusqlite::Result<bool> {
        let select = format!("SELECT 1 FROM sqlite_sequence WHERE seq = {}", i64::MAX);
        // The table exists only if there is such a column.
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

/// Takes the write lock at once. A transaction that has read before could not wait for it, and
/// would fail whenever another program makes a checkpoint.
fn begin<'a>(connection: &'a Connection, server: &Server) -> rusqlite::Result<Transaction<'a>> {
    server.retry_while_locked(|| {
        Transaction::new_unchecked(connection, TransactionBehavior::Immediate)
    })
}
