//! A node whose commands and responses are Rust types.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use async_lock::Semaphore;
use kontiki::runtime::{Net, Runtime};
use kontiki::{Applied, Builder, Bytes, Chain, CommandId, LogId, ProposeError, Raft};
use rusqlite::{Connection, Transaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

mod format;
mod json;
mod originals;

use self::format::encoding_error;
use self::json::Preserve;
use self::originals::{Exchange, Original, Originals};
use crate::background::run_blocking;
use crate::cluster::migrations;
use crate::envelope::ProposerInputs;
use crate::files::reader::Reader;
use crate::files::readers::ReaderKind;
use crate::{Database, Error, Options, response, version};

/// A change of the database. Commands and responses are encoded in the default format of
/// [`kontiki::State`], which keeps every value.
///
/// # Implementing
///
/// Each release must decode the commands of all earlier ones, and do the same for them, because a
/// server may still have to apply them.
///
/// # SQL in commands
///
/// Existing schemas work with their triggers, views, full-text indexes and R-trees. The server
/// warns of a default value that commands cannot evaluate, such as the local time.
///
/// - **Time.** `CURRENT_TIMESTAMP` and `'now'` return the time at which the command was proposed,
///   by the clock of the proposing server. So a later command may have an earlier time. As in plain
///   SQLite, `'now'` is rejected in indexes, `CHECK` constraints and generated columns.
/// - **Random values.** `random()` and `randomblob()` return the same values on all servers. The
///   generator is `ChaCha20`, seeded for each command by the proposer's operating system, so the
///   values are suitable for tokens. The seed is stored in the log.
/// - **Foreign keys** are [enforced](Options::foreign_keys). `PRAGMA foreign_keys = OFF` suspends
///   them within a command, but the command is rejected if it leaves a violation behind.
/// - **Values that differ between servers** must not be used: `Connection::total_changes`,
///   `sqlite_schema.rootpage`, and the tables of Litestream.
/// - **Rejected SQL.** The server rejects, with an explanation: `'localtime'` and `'utc'`, `BEGIN`
///   and `COMMIT`, `ATTACH`, `VACUUM`, temporary tables, pragmas and tables that concern the file
///   or the connection, and the rowid 2⁶³−1.
/// - **Slow SQL.** A change of the schema, `ANALYZE`, a savepoint, and the pragmas
///   `defer_foreign_keys`, `legacy_alter_table` and `recursive_triggers` make the server reload the
///   schema. These pragmas last only until the end of the command.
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
    /// Propagate all errors of the database with `?`. A failing command must not make the servers
    /// diverge, so the server treats an error according to its cause:
    ///
    /// - **Deterministic:** a violated constraint, invalid SQL, or [`Error::rejected`]. The server
    ///   undoes the command, and the proposer receives the error.
    /// - **A full disk, or no free file descriptor.** The server undoes the command, and retries
    ///   it.
    /// - **Local to this server:** an I/O error, a corrupt page, or a lack of memory. The server
    ///   stops, with advice for this cause. The others continue.
    /// - **Ambiguous:** a missing function, a full-text index that does not match its table, an
    ///   interrupt, or an undecodable command. The server queries the others. If a quorum has the
    ///   same error, all reject the command. If another server has applied the command, the server
    ///   with the error stops. Until either is known, the server waits. A two-node cluster with a
    ///   witness therefore needs both servers to get past such an error.
    fn apply(self, db: &Transaction<'_>) -> Result<Self::Response, Error>;

    /// Returns the number of the [migration](Options::migrations) that this command needs. The
    /// default is 0.
    ///
    /// The command is not proposed until that migration has run, and never runs on an older schema.
    /// If an older backup is restored while the command is in flight, all servers reject the
    /// command, and [`Sqlite::propose`] submits it again after the migration.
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
    originals: Arc<Originals>,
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
        let originals = Arc::new(Originals::default());
        let recorded_originals = Arc::clone(&originals);
        let apply = move |db: &Transaction<'_>, at, command: &[u8], inputs: &ProposerInputs| {
            if inputs.is_version_11 {
                apply::<C>(db, command)
            } else {
                apply_with_json::<C>(db, at, command, inputs, &recorded_originals)
            }
        };

        let database = Database { is_typed: true, ..Database::checked(options, Arc::new(apply))? };
        let needs_of =
            |command: &[u8]| format::decode::<C>(command).map_or(0, |command| command.needs());
        database.files.server.needs_of.get_or_init(|| needs_of);

        let read_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_READS));
        Ok(database.builder(runtime).map(|raft| Self {
            raft,
            database,
            read_permits,
            originals,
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
    /// [`Error::Migration`]. Until data version 11 is active, a command that JSON cannot represent
    /// gets `NotYet`, too.
    pub async fn propose(&self, command: &C) -> Result<C::Response, Error> {
        let needs = command.needs();
        let (command, mut applied) = self.submit(None, command).await?;

        // The restore of an older backup has overtaken the command, which has had no effect.
        if response::is_old_schema(&applied.response) {
            Box::pin(self.await_schema_again(needs)).await?;
            applied = self.raft.propose(command.clone()).await?;
        }

        let reason = match self.response_of(&command, applied) {
            Err(Error::Rejected(reason)) => reason,
            result => return result,
        };

        // Retry once if the command was rejected for a function that has become usable since.
        if reason.contains("no such") || reason.contains("wrong number") {
            let server = &self.database.files.server;
            let is_usable = Box::pin(migrations::has_got_function(server, &reason)).await;
            if is_usable {
                let applied = self.raft.propose(command.clone()).await?;
                return self.response_of(&command, applied);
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
        let (command, applied) = self.submit(Some(id), command).await?;
        self.response_of(&command, applied)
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
    /// Returns the error of `read` or of the database, or [`Error::Read`] while this server has
    /// [diverged](kontiki::Health::Diverged).
    pub async fn read_stale<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let files = Arc::clone(&self.database.files);
        files.server.check_not_diverged()?;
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

    /// Proposes a command when the cluster can apply it. Returns its bytes and the result.
    async fn submit(&self, id: Option<CommandId>, command: &C) -> Result<(Bytes, Applied), Error> {
        let mut bytes = self.encode(command).await?;

        migrations::ensure_schema(&self.database.files.server, command.needs()).await?;
        // The schema version does not prove that all servers can decode the command: an imported
        // file may have a schema that is newer than the release of some servers.
        self.raft.ensure_version(command.needs()).await?;

        let mut result = self.propose_bytes(id, bytes.clone()).await;

        // JSON takes up to four bytes for each byte of a byte string. The first commands of a new
        // cluster must not fail for a size that later ones may have.
        if matches!(result, Err(ProposeError::TooLarge { .. }))
            && !format::is_default(&bytes)
            && let Ok(smaller) = Box::pin(self.encode_after_activation(command)).await
        {
            bytes = smaller;
            result = self.propose_bytes(id, bytes.clone()).await;
        }
        Ok((bytes, result?))
    }

    /// Encodes a command in a format that all members read, and that does not change it.
    async fn encode(&self, command: &C) -> Result<Bytes, Error> {
        let Ok(peers) = self.database.files.server.peers() else {
            // A wrapper of the state machine hides the companion, so version 11 never comes.
            return Ok(format::encode_json_command(command)?.into());
        };

        if peers.version().includes(version::EXACT_RESULTS) {
            return Ok(format::encode_command(command)?.into());
        }
        match format::encode_json_command(command) {
            Ok(json) => Ok(json.into()),
            Err(_) => Box::pin(self.encode_after_activation(command)).await,
        }
    }

    /// Encodes a command in the default format, and waits until the cluster uses that format.
    async fn encode_after_activation(&self, command: &C) -> Result<Bytes, Error> {
        // Encode first, because no upgrade would help a command that cannot be decoded.
        let bytes = format::encode_command(command)?;
        self.database.files.server.peers()?.ensure_version(version::EXACT_RESULTS).await?;
        Ok(bytes.into())
    }

    async fn propose_bytes(
        &self,
        id: Option<CommandId>,
        command: Bytes,
    ) -> Result<Applied, ProposeError> {
        match id {
            Some(id) => self.raft.propose_once(id, command).await,
            None => self.raft.propose(command).await,
        }
    }

    fn response_of(&self, command: &[u8], applied: Applied) -> Result<C::Response, Error> {
        let Applied { log_id, response, .. } = applied;
        let response = crate::response(response)?;

        let exchange = Exchange { position: log_id.index, command, json: &response };
        let decoded = match self.originals.find(exchange) {
            Original::Kept(original) => format::decode(&original),
            Original::Lost => Err(LOST_RESPONSE.into()),
            Original::SameAsJson => format::decode(&response),
        };
        decoded.map_err(|error| {
            ProposeError::Response { log_id, reason: Chain(&*error).to_string() }.into()
        })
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
        let originals = Arc::clone(&self.originals);
        Self { raft, database, read_permits, originals, command: PhantomData }
    }
}

impl<C> fmt::Debug for Sqlite<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sqlite").field(&self.database.files.path()).finish()
    }
}

/// Executes a command by the rules of data version 11. The command may still be JSON, if its
/// proposer has encoded it just before the activation.
fn apply<C: Command>(db: &Transaction<'_>, command: &[u8]) -> Result<Vec<u8>, Error> {
    let command: C = format::decode(command).map_err(|error| encoding_error(Chain(&*error)))?;
    format::encode(&command.apply(db)?)
}

/// Executes a command by the rules before data version 11. Its response and its errors must stay
/// exactly those of older releases, which may apply the same command.
fn apply_with_json<C: Command>(
    db: &Transaction<'_>,
    at: LogId,
    command: &[u8],
    inputs: &ProposerInputs,
    originals: &Originals,
) -> Result<Vec<u8>, Error> {
    let decoded: C = serde_json::from_slice(command).map_err(encoding_error)?;
    let response = decoded.apply(db)?;

    let json = serde_json::to_vec(&response).map_err(encoding_error)?;
    if inputs.is_version_8 {
        // Queries often return `Some(None)`, which must not undo their commands.
        json::check(&response, &json, Preserve::Floats)
            .map_err(|error| Error::rejected(format!("its response is invalid: {error}")))?;
    }

    originals.record(Exchange { position: at.index, command, json: &json }, &response);
    Ok(json)
}

const LOST_RESPONSE: &str = "it may contain a value that JSON changes, such as `Some(None)`; \
    upgrade all servers, and release the version if it is pinned";
/// The limit for concurrent reads. The runtime's blocking threads also write the Raft log, so reads
/// must not occupy all of them.
const MAX_CONCURRENT_READS: usize = 16;
