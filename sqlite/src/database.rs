//! The handle of a database, whose commands are bytes.

use std::fmt;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::{Arc, Weak};

use futures::TryStreamExt as _;
use kontiki::runtime::{ByteReader, Net, Runtime};
use kontiki::{BoxError, Builder, LogId, Raft, StateMachine};
use rusqlite::{Connection, Transaction};

use crate::background::run_blocking;
use crate::cancel::CancelToken;
use crate::cluster::{migrations, tables};
use crate::envelope::Operation;
use crate::error::WRONG_ARGUMENTS;
use crate::files::DatabaseFiles;
use crate::files::plain::{self, Import};
use crate::files::reader::Reader;
use crate::files::readers::ReaderKind;
use crate::history::History;
use crate::machine::SqliteMachine;
use crate::progress::ApplyProgress;
use crate::server::{OpenFiles, Scan};
use crate::writer::{ApplyFn, Writer};
use crate::{Comparison, Error, Options, position, schema};

/// A replicated SQLite database. Clones refer to the same database.
///
/// Its commands and responses are bytes. [`Sqlite`](crate::Sqlite) adds types and async reads.
///
/// Use this type directly to encode commands yourself, or to run many groups. [`open`](Self::open)
/// takes a function that receives each command as bytes, and must follow the rules of a typed
/// [`Command`](crate::Command). Pass [`machine`](Self::machine) to [`Raft::builder`] or to a
/// `Host`, and each response to [`response`](crate::response()). In a `Host`, use one file for each
/// replica, named after the replica's id.
#[derive(Clone)]
pub struct Database {
    pub(crate) files: Arc<DatabaseFiles>,
    pub(crate) apply: Arc<ApplyFn>,
    pub(crate) is_typed: bool,
}

impl Database {
    /// Opens or creates a database, and its directory. The database gets a table `_kontiki`.
    ///
    /// `apply` executes one command, and returns its response. If it returns an error of SQL, such
    /// as a violated constraint, or [`Error::Rejected`], the command changes nothing, and
    /// [`response`](crate::response()) returns the reason. The node waits if the disk is full,
    /// and stops after other errors of the disk. So pass on all errors of the database with `?`.
    ///
    /// `apply` may run several times for one command, and must have no side effects outside the
    /// database. `random()` and `datetime('now')` have the same result each time, on all servers.
    ///
    /// If the schema needs a function that SQLite lacks, this call logs a warning.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InUse`] if the database is open already, and otherwise [`Error::Open`].
    pub fn open<F>(path: impl AsRef<Path>, apply: F) -> Result<Self, Error>
    where
        F: Fn(&Transaction<'_>, LogId, &[u8]) -> Result<Vec<u8>, Error> + Send + Sync + 'static,
    {
        let options = Options::new(path.as_ref());
        let database = Self::new(options, Arc::new(move |db, at, data, _| apply(db, at, data)))?;
        if let Err(error) = database.check_schema() {
            tracing::warn!("{error}");
        }
        Ok(database)
    }

    /// Like [`open`](Self::open), with options. Start the node with [`builder`](Self::builder) if
    /// they have migrations.
    ///
    /// # Errors
    ///
    /// Also returns [`Error::Open`] if the schema needs a function, a collation or a module that
    /// the connection lacks, or if a file that no cluster has used has an unknown `user_version`.
    /// Its source is [`Error::ChangedMigration`] if the migrations contradict the history.
    pub fn open_with<F>(options: Options, apply: F) -> Result<Self, Error>
    where
        F: Fn(&Transaction<'_>, LogId, &[u8]) -> Result<Vec<u8>, Error> + Send + Sync + 'static,
    {
        Self::checked(options, Arc::new(move |db, at, data, _| apply(db, at, data)))
    }

    pub(crate) fn checked(options: Options, apply: Arc<ApplyFn>) -> Result<Self, Error> {
        let path = options.path.clone();
        let database = Self::new(options, apply)?;
        database.check_schema().map_err(|source| Error::Open { path, source })?;
        Ok(database)
    }

    fn new(options: Options, apply: Arc<ApplyFn>) -> Result<Self, Error> {
        let files = Arc::new(DatabaseFiles::open(options)?);
        files.server.files.get_or_init(|| Arc::new(Arc::downgrade(&files)));
        Ok(Self { files, apply, is_typed: false })
    }

    /// Returns the builder of a node for this database. It sets `exactly_once`, and the number of
    /// migrations as the version of the application.
    #[must_use]
    pub fn builder(&self, runtime: impl Runtime + Net) -> Builder<Raft> {
        let version = self.files.server.options.schema_version().max(1);
        let builder = Raft::builder(runtime, self.machine()).exactly_once();
        builder.configure(|config| config.application_version = version)
    }

    /// Returns the state machine for a node. State machines from earlier calls fail from now on,
    /// because two nodes that share a database would apply each command twice.
    #[must_use]
    pub fn machine(&self) -> Box<dyn StateMachine> {
        Box::new(SqliteMachine::new(
            Arc::clone(&self.files),
            Arc::clone(&self.apply),
            self.is_typed,
        ))
    }

    /// Calls `read` with a connection that sees one state, and cannot write. Commands are applied
    /// in the meantime.
    ///
    /// The state has all commands that this server has responded to. Call
    /// [`ensure_linearizable`](kontiki::Raft::ensure_linearizable) first for those of all servers.
    ///
    /// This call blocks, so run long queries on another thread. `read` must not wait for the node.
    ///
    /// # Errors
    ///
    /// Returns the error of `read` or of the database, [`Error::Interrupted`], or [`Error::Read`]
    /// while this server has [diverged](kontiki::Health::Diverged).
    pub fn read<T>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        self.files.server.check_not_diverged()?;
        Reader::new(&self.files, ReaderKind::Read, Arc::default())?.run(read)
    }

    /// Returns the number of the last [migration](Options::migrations) that has run here.
    ///
    /// It does not wait for the cluster. For the schema that a read sees, query
    /// `PRAGMA user_version` in that read.
    #[must_use]
    pub fn schema_version(&self) -> u32 {
        self.files.server.progress().schema_version
    }

    /// Runs the pending migrations now, and retries a migration that has failed. Returns the schema
    /// version. The node runs migrations automatically, so call this only to wait for the result.
    /// A retry needs a response from each member, with the same scripts and functions.
    ///
    /// Never call it before the server reports that it is ready: a rollout would then wait for a
    /// migration that waits for the rollout.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Migration`] if a migration fails, and
    /// [`ProposeError::NotYet`](kontiki::ProposeError::NotYet) while a server lacks it.
    pub async fn migrate(&self) -> Result<u32, Error> {
        migrations::migrate(&self.files.server).await
    }

    /// Returns the last [comparison](kontiki::Comparison) while the databases of any members
    /// differ.
    #[must_use]
    pub fn divergence(&self) -> Option<Comparison> {
        let status = self.files.server.peers().ok()?.raft().status();
        let last = status.comparison.filter(kontiki::Comparison::has_difference)?;
        Some(Comparison::new(&last, status.id))
    }

    /// Like [`Raft::compare_states`], but also finds the tables that differ. Each server reads its
    /// whole database, while it continues to apply commands.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Propose`] if the comparison cannot start, and [`Error::Interrupted`] if a
    /// later comparison, a restore or an error of this server has ended it.
    pub async fn compare(&self) -> Result<Comparison, Error> {
        tables::compare(&self.files.server).await
    }

    /// Returns the unused space of the file to the file system, on all servers. Rowids stay the
    /// same. Commands wait in the meantime, and each server needs room for two more copies.
    /// The call takes as long as the work on this server.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Rejected`] if it has failed on this server, which then keeps its file.
    pub async fn vacuum(&self) -> Result<(), Error> {
        self.files.server.propose(Operation::Vacuum).await.map(drop)
    }

    /// Writes the content to a new plain SQLite file. It has all commands that were acknowledged
    /// before this call. It has the `user_version`, but no history of migrations.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if the file exists or cannot be written, or if the database is
    /// corrupt.
    pub async fn export(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let files = Arc::clone(&self.files);
        let path = path.as_ref().to_owned();
        files.server.peers()?.raft().ensure_linearizable().await?;

        let export = move |cancel_token| {
            plain::export(&files, &path, cancel_token)
                .map_err(|source| Error::File { path, source })
        };
        run_blocking(&*self.files.server.runtime()?, export).await
    }

    /// **Replaces the content** on all servers by that of a plain SQLite file, which stays
    /// unchanged. A copy of it first gets the migrations after its `user_version`.
    ///
    /// The file passes through the log like a [restored backup](kontiki::Raft::restore), and all
    /// sessions expire. Commands fail with [`StateReplaced`](kontiki::ProposeError::StateReplaced)
    /// until the server that receives them has finished the import, which may be a moment after
    /// this call. For a large file, start a single server with a copy of it instead.
    ///
    /// # Errors
    ///
    /// Returns [`Error::File`] if the file is corrupt, has no tables, needs a missing function, or
    /// does not fit the migrations. Otherwise see [`Error::Restore`].
    pub async fn import(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let files = Arc::clone(&self.files);
        let path = path.as_ref().to_owned();
        let peers = files.server.peers()?;
        let runtime = files.server.runtime()?;
        peers.raft().ensure_linearizable().await?;

        // Ignore the result: a migration that fails on the current content may succeed on the
        // imported content.
        let _ = migrations::ensure_schema(&files.server, 0).await;

        let copy =
            move |_| Import::new(&files, &path).map_err(|source| Error::File { path, source });
        let import = run_blocking(&*runtime, copy).await?;
        peers.replace_state(read_in_background(runtime, import)).await?;

        // The node rejects commands until it has noticed the end, which comes after the response.
        // The import has succeeded even if this read fails.
        let _ = peers.raft().ensure_linearizable().await;
        Ok(())
    }

    /// Returns the size of the write-ahead log; see [`Options::max_wal_bytes`].
    #[must_use]
    pub fn wal_bytes(&self) -> u64 {
        self.files.wal_bytes()
    }

    /// Removes the applied log position and the id of the owning server from the file, so that a
    /// new cluster can begin with this content. No node may use the database during this call, and
    /// the node's data directory must be empty afterwards.
    ///
    /// Use it if the only server of a cluster has lost its log.
    ///
    /// # Errors
    ///
    /// Returns the error of the database.
    pub fn release(&self) -> Result<(), Error> {
        self.files.with_writer(|writer| {
            position::reset(&writer.connection, LogId::default())?;
            // The new cluster records the functions of its own releases.
            let history = History::load(&writer.connection)?;
            history.with_members_of(&History::default()).store(&writer.connection)?;
            position::sync(&writer.connection)?;

            let failed = |source| Error::Open { path: self.files.path().to_owned(), source };
            *writer = Writer::open(Arc::clone(&self.files.server)).map_err(failed)?;
            Ok(())
        })
    }

    /// Checks that this release of the application can work with the schema of the opened file: it
    /// must have matching migrations, and the SQL functions that the schema uses.
    fn check_schema(&self) -> Result<(), BoxError> {
        let server = &self.files.server;
        self.check_user_version()?;

        // Find the tables and views that need a missing function, collation or module.
        let reader = Reader::new(&self.files, ReaderKind::Scan, Arc::default())?;
        let unusable = schema::unusable(reader.connection())?;
        let views = schema::names(reader.connection(), "main", "type = 'view'")?;

        // The scripts of this release must match the migrations that have run.
        let progress = server.progress();
        server.options.check_history(&progress.history, progress.schema_version)?;

        for fault in unusable {
            // Start despite a fault that the other servers may have, too, because only a running
            // cluster can repair it.
            let is_view = views.contains(&fault.name);
            if is_caused_by_release(&fault, is_view, &progress, &server.options) {
                return Err(fault.into());
            }
            tracing::warn!("{fault}, or remove its use in a migration");
        }
        Ok(())
    }

    /// Refuses a user-supplied (imported) file whose `user_version`, the number of migrations that
    /// have run, exceeds the migrations of this release.
    fn check_user_version(&self) -> Result<(), BoxError> {
        let server = &self.files.server;
        match server.options.check_imported_version(self.schema_version()) {
            Err(reason) if server.progress().is_imported() => return Err(reason.into()),
            // The file is already replicated, so only a command can change its `user_version`. The
            // server must be able to start for that.
            Err(_) => tracing::warn!(
                user_version = self.schema_version(),
                "the schema is newer than the migrations of this release"
            ),
            Ok(()) => {}
        }
        Ok(())
    }
}

impl OpenFiles for Weak<DatabaseFiles> {
    fn scan(&self, cancel_token: Arc<CancelToken>, query: &Scan<'_>) -> Result<u64, Error> {
        let files = self.upgrade().ok_or(Error::Closed)?;
        Reader::new(&files, ReaderKind::Scan, cancel_token)?.run(query)
    }

    fn free_wal(&self) {
        if let Some(files) = self.upgrade() {
            files.free_wal_if_idle();
        }
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database").field(&self.files.path()).finish()
    }
}

/// Returns whether this release of the application is to blame for an unusable table or view.
/// Otherwise, all servers may have the same fault.
fn is_caused_by_release(
    fault: &schema::Unusable,
    is_view: bool,
    progress: &ApplyProgress,
    options: &Options,
) -> bool {
    // A virtual table cannot be created without its module or tokenizer, so an earlier release had
    // it.
    if ["module:", "tokenizer"].iter().any(|kind| fault.error.contains(kind)) {
        return true;
    }

    // If the cluster has recorded its SQL functions, the record shows which this release lacks.
    if progress.history.functions.is_some() {
        return progress.missing_functions().is_named_in(&fault.error);
    }

    // Otherwise, judge by the kind of fault, and by whether a pending migration may repair it.
    let awaits_migration =
        !progress.is_imported() && progress.schema_version < options.schema_version();
    let may_be_everywhere = is_view || fault.error.contains(WRONG_ARGUMENTS) || awaits_migration;
    !may_be_everywhere
}

/// Turns an import into an async reader, which reads each chunk on a thread that may block.
fn read_in_background(runtime: Arc<dyn Runtime>, import: Import) -> ByteReader {
    let chunks =
        futures::stream::try_unfold(import, move |import| read_chunk(Arc::clone(&runtime), import));
    Box::pin(Box::pin(chunks).into_async_read())
}

/// Returns the next chunk and the rest of the import, or `None` at its end.
async fn read_chunk(
    runtime: Arc<dyn Runtime>,
    mut import: Import,
) -> io::Result<Option<(Vec<u8>, Import)>> {
    let read = move |_| {
        let mut chunk = Vec::new();
        let result = import.by_ref().take(IMPORT_CHUNK_BYTES).read_to_end(&mut chunk);
        Ok((result, chunk, import))
    };
    let (result, chunk, import) = run_blocking(&*runtime, read).await.map_err(io::Error::other)?;

    let len = result?;
    Ok((len > 0).then_some((chunk, import)))
}

/// The size of the parts in which an imported file is read.
const IMPORT_CHUNK_BYTES: u64 = 512 << 10;
