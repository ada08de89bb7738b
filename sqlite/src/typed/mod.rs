//! A node whose commands and responses are Rust types.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use async_lock::Semaphore;
use kontiki::runtime::{Net, Runtime};
use kontiki::{Applied, Builder, Bytes, CommandId, ProposeError, Raft};
use rusqlite::{Connection, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

mod json;

use self::json::Preserve;
use crate::background::run_blocking;
use crate::cluster::migrations;
use crate::files::reader::Reader;
use crate::files::readers::ReaderKind;
use crate::{Database, Error, Options, response};

/// A change of the database. It is stored in the log as JSON. A command with a value that JSON
/// would change is refused, and so is one whose response has a float that is not finite.
///
/// # Implementing
///
/// Each release must decode the commands of all earlier ones, and do the same for them, because a
/// server may still have to apply them.
pub trait Command: Serialize + DeserializeOwned + Sync + 'static {
    /// What [`apply`](Self::apply) returns to the proposer.
    type Response: Serialize + DeserializeOwned;

    /// Executes the command on every server, in a transaction.
    ///
    /// It may run several times, and must have no side effects outside the database. Take the time
    /// and random values from SQL, such as `unixepoch()` and `randomblob(16)`, never from Rust.
    ///
    /// # Errors
    ///
    /// An error of SQL or [`Error::rejected`] undoes the command, and is returned to the proposer.
    /// Pass on all errors of the database with `?`: an error of the disk is no result.
    fn apply(self, db: &Transaction<'_>) -> Result<Self::Response, Error>;

    /// Returns the number of the [migration](Options::migrations) that this command needs. The
    /// command is not proposed until that migration has run, and never runs on an older schema,
    /// even if an older backup is restored at the same time. The default is 0.
    ///
    /// A release that adds a command must add a migration, if necessary an empty one, and return
    /// its number here. Servers with the previous release could not decode the command.
    fn needs(&self) -> u32 {
        0
    }
}

/// A running server with a replicated SQLite database. Clones refer to the same server, which stops
/// when the last clone is dropped.
///
/// The [crate's documentation](crate) has an example.
pub struct Sqlite<C> {
    raft: Raft,
    database: Database,
    read_permits: Arc<Semaphore>,
    command: PhantomData<fn(C)>,
}

impl<C: Command> Sqlite<C> {
    /// Opens the database, and returns the builder of its node. Each command is applied
    /// [exactly once](Builder::exactly_once).
    ///
    /// # Errors
    ///
    /// See [`Database::open_with`].
    pub fn builder(runtime: impl Runtime + Net, options: Options) -> Result<Builder<Self>, Error> {
        let apply = |db: &Transaction<'_>, _, command: &[u8], is_version_8| {
            let response = decode::<C>(command)?.apply(db)?;
            let json = serde_json::to_vec(&response).map_err(encoding_error)?;
            if is_version_8 {
                // Queries often return `Some(None)`, which must not undo their commands.
                json::check(&response, &json, Preserve::Floats).map_err(|error| {
                    Error::rejected(format!("its response is invalid: {error}"))
                })?;
            }
            Ok(json)
        };

        let database = Database { is_typed: true, ..Database::checked(options, Arc::new(apply))? };
        let needs_of = |command: &[u8]| decode::<C>(command).map_or(0, |command| command.needs());
        database.files.server.needs_of.get_or_init(|| needs_of);

        let read_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_READS));
        Ok(database.builder(runtime).map(|raft| Self {
            raft,
            database,
            read_permits,
            command: PhantomData,
        }))
    }

    /// Replicates a command, and returns its response. It first waits for the migrations that can
    /// run now.
    ///
    /// # Errors
    ///
    /// After [`Error::Constraint`] and [`Error::Rejected`], the command has changed nothing.
    /// [`Error::outcome`] says for each error whether it was applied. If it [needs](Command::needs)
    /// a migration that has not run, the error is [`NotYet`](kontiki::ProposeError::NotYet) or
    /// [`Error::Migration`].
    pub async fn propose(&self, command: &C) -> Result<C::Response, Error> {
        let needs = command.needs();
        let command = self.prepare(command).await?;
        let mut applied = self.raft.propose(command.clone()).await?;

        // The restore of an older backup has overtaken the command, which has had no effect.
        if response::is_old_schema(&applied.response) {
            Box::pin(self.await_schema_again(needs)).await?;
            applied = self.raft.propose(command.clone()).await?;
        }

        let reason = match response_of::<C>(applied) {
            Err(Error::Rejected(reason)) => reason,
            result => return result,
        };

        // Retry once if the command was rejected for a function that has become usable since.
        if reason.contains("no such") || reason.contains("wrong number") {
            let server = &self.database.files.server;
            let is_usable = Box::pin(migrations::has_got_function(server, &reason)).await;
            if is_usable {
                return response_of::<C>(self.raft.propose(command).await?);
            }
        }
        Err(Error::Rejected(reason))
    }

    /// Like [`propose`](Self::propose), but a client may repeat the call with the same id, also on
    /// another server; see [`Raft::propose_once`].
    ///
    /// # Errors
    ///
    /// See [`propose`](Self::propose). If the restore of an older backup has overtaken the command,
    /// the error is [`Error::Rejected`]. Like each response, it is final for this id.
    pub async fn propose_once(&self, id: CommandId, command: &C) -> Result<C::Response, Error> {
        let command = self.prepare(command).await?;
        response_of::<C>(self.raft.propose_once(id, command).await?)
    }

    /// Runs a linearizable read: it sees all commands that were acknowledged before this call, on
    /// any server. It first waits for the migrations that can run now.
    ///
    /// `read` runs on another thread, with a connection that sees one state and cannot write. At
    /// most 16 reads run at a time. Dropping the future interrupts the query.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Read`] without a quorum, or if the leader rejects such a migration for ten
    /// seconds, for example while it loads a backup. Otherwise, returns the error of `read`.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        self.raft.ensure_linearizable().await?;
        migrations::ensure_schema(&self.database.files.server, 0).await?;
        self.read_stale(read).await
    }

    /// Like [`read`](Self::read), but without messages to other servers. It also works without a
    /// quorum, and may miss the latest commands and migrations.
    ///
    /// # Errors
    ///
    /// Returns the error of `read` or of the database.
    pub async fn read_stale<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let files = Arc::clone(&self.database.files);
        let permit = self.read_permits.acquire_arc().await;
        let read = move |cancel_token| {
            let _until_the_query_has_ended = permit;
            Reader::new(&files, ReaderKind::Read, cancel_token)?.run(read)
        };
        run_blocking(&*self.database.files.server.runtime()?, read).await
    }

    /// Returns the handle for the members, the status, backups, the operator API and the shutdown.
    #[must_use]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the handle for the version of the schema, comparisons, imports, exports and vacuum.
    #[must_use]
    pub fn database(&self) -> &Database {
        &self.database
    }

    async fn prepare(&self, command: &C) -> Result<Bytes, Error> {
        let json = serde_json::to_vec(command).map_err(encoding_error)?;
        json::check(command, &json, Preserve::FloatsAndOptions).map_err(encoding_error)?;
        // Keep a command that no server can decode out of the log.
        decode::<C>(&json)?;

        migrations::ensure_schema(&self.database.files.server, command.needs()).await?;
        // The schema version does not prove that all servers can decode the command: an imported
        // file may have a schema that is newer than the release of some servers.
        self.raft.ensure_version(command.needs()).await?;
        Ok(json.into())
    }

    async fn await_schema_again(&self, needs: u32) -> Result<(), Error> {
        // This server may not have applied the restore yet.
        self.raft.ensure_linearizable().await?;
        migrations::ensure_schema(&self.database.files.server, needs).await
    }
}

impl<C> Clone for Sqlite<C> {
    fn clone(&self) -> Self {
        let raft = self.raft.clone();
        let database = self.database.clone();
        let read_permits = Arc::clone(&self.read_permits);
        Self { raft, database, read_permits, command: PhantomData }
    }
}

impl<C> fmt::Debug for Sqlite<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sqlite").field(&self.database.files.path()).finish()
    }
}

fn response_of<C: Command>(applied: Applied) -> Result<C::Response, Error> {
    let Applied { log_id, response, .. } = applied;
    serde_json::from_slice(&crate::response(response)?)
        .map_err(|error| ProposeError::Response { log_id, reason: error.to_string() }.into())
}

fn encoding_error(error: impl fmt::Display) -> Error {
    Error::Encoding(error.to_string())
}

fn decode<T: DeserializeOwned>(json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json).map_err(encoding_error)
}

/// The limit for concurrent reads. The runtime's blocking threads also write the Raft log, so reads
/// must not occupy all of them.
const MAX_CONCURRENT_READS: usize = 16;
