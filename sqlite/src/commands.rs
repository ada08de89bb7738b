//! Executes commands. Many share a transaction, but each has the result that it would have alone.
//!
//! A savepoint for each command would copy every page that it changes. Instead, a failed command
//! undoes the transaction, and the commands before it are executed once more.

use std::sync::Arc;

use kontiki::{BoxError, Bytes, Command, LogId};
use rusqlite::{Connection, Transaction};

use crate::guards::Guards;
use crate::{Error, position};

pub(crate) type Apply =
    dyn Fn(&Transaction<'_>, LogId, &[u8]) -> Result<Vec<u8>, Error> + Send + Sync;

/// The only connection that writes.
pub(crate) struct Writer {
    pub(crate) connection: Connection,
    guards: Arc<Guards>,
    checkpoint_pages: Option<u32>,
}

/// The result of a transaction.
enum Attempt {
    /// The responses to the first commands, which are committed.
    Committed(Vec<Bytes>),
    /// The command after this number of others has failed. Nothing was changed.
    Failed(usize, String),
}

impl Writer {
    pub(crate) fn new(connection: Connection) -> rusqlite::Result<Self> {
        Ok(Self { guards: Guards::install(&connection)?, connection, checkpoint_pages: None })
    }

    /// Sets the size of the WAL at which a commit makes a checkpoint. With 0, none does.
    pub(crate) fn set_checkpoint_pages(&mut self, pages: u32) -> rusqlite::Result<()> {
        if self.checkpoint_pages != Some(pages) {
            self.connection.pragma_update(None, "wal_autocheckpoint", pages)?;
            self.checkpoint_pages = Some(pages);
        }
        Ok(())
    }

    /// Returns an error only if the database has failed.
    pub(crate) fn apply(
        &self,
        apply: &Apply,
        commands: &[Command],
    ) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        while let rest @ [_, ..] = &commands[responses.len()..] {
            match self.attempt(apply, rest)? {
                Attempt::Committed(new) => responses.extend(new),
                Attempt::Failed(before, reason) => {
                    responses.extend(self.apply(apply, &rest[..before])?);
                    position::set(&self.connection, rest[before].log_id)?;
                    responses.push([&[REJECTED], reason.as_bytes()].concat().into());
                }
            }
        }
        Ok(responses)
    }

    /// Executes at least one command in a transaction.
    fn attempt(&self, apply: &Apply, commands: &[Command]) -> Result<Attempt, BoxError> {
        let transaction = self.connection.unchecked_transaction()?;
        // The commit checks a deferred foreign key, so the next command must not repair it before.
        let (mut has_deferred, mut responses) =
            (commands.len() > 1 && self.has_deferred()?, Vec::new());
        for command in commands {
            command.started();
            position::reset_counters(&transaction)?;
            match self.guards.run(|| apply(&transaction, command.log_id, &command.data)) {
                Ok(_) if transaction.is_autocommit() => {
                    return Err("`apply` has ignored an error that ended the transaction".into());
                }
                Ok(response) => responses.push([&[APPLIED], &response[..]].concat().into()),
                Err(error) => return Ok(Attempt::Failed(responses.len(), error.into_rejection()?)),
            }
            has_deferred =
                has_deferred || self.guards.take_schema_change() && self.has_deferred()?;
            if has_deferred {
                break;
            }
        }
        let last = responses.len() - 1;
        position::set(&transaction, commands[last].log_id)?;
        match transaction.commit() {
            Ok(()) => Ok(Attempt::Committed(responses)),
            Err(error)
                if error.sqlite_error_code() == Some(rusqlite::ErrorCode::ConstraintViolation) =>
            {
                Ok(Attempt::Failed(last, error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether a table may have a deferred foreign key.
    fn has_deferred(&self) -> rusqlite::Result<bool> {
        let select = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%deferred%'";
        self.connection.prepare_cached(select)?.exists([])
    }
}

pub(crate) fn decode(response: Bytes) -> Result<Bytes, Error> {
    match response.split_first() {
        Some((&APPLIED, _)) => Ok(response.slice(1..)),
        Some((&REJECTED, reason)) => Err(Error::rejected(String::from_utf8_lossy(reason))),
        _ => Err(Error::rejected("the response comes from another state machine")),
    }
}

/// The first byte of a response.
const APPLIED: u8 = 0;
const REJECTED: u8 = 1;
