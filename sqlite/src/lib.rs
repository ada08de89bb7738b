//! Replicates a SQLite database with [kontiki].
//!
//! ```no_run
//! use kontiki::runtime::Smol;
//! use kontiki::{LogId, Raft};
//! use kontiki_sqlite::{Database, Error, Transaction};
//! use kontiki_transport_tcp::Tcp;
//!
//! /// Runs on every server, inside the transaction that also stores the position.
//! fn apply(db: &Transaction<'_>, _at: LogId, item: &[u8]) -> Result<Vec<u8>, Error> {
//!     db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item BLOB)", [])?;
//!     db.execute("INSERT INTO orders (item) VALUES (?1)", [item])?;
//!     Ok(db.last_insert_rowid().to_string().into())
//! }
//!
//! # async fn run() -> Result<(), kontiki::Error> {
//! let orders = Database::open("data/orders.db", apply)?;
//! let raft = Raft::builder(Smol::new(), orders.machine())
//!     .data_dir("data")
//!     .transport(Tcp::listen("10.0.0.1:7000"))
//!     .cluster(["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"])
//!     .exactly_once()
//!     .start()
//!     .await?;
//! let id = kontiki_sqlite::response(raft.propose("tea").await?.response)?;
//! let count: u64 =
//!     orders.read(|db| db.query_row("SELECT count(*) FROM orders", [], |row| row.get(0)))?;
//! # Ok(())
//! # }
//! ```
//!
//! The page `databases` of kontiki's guide describes what commands must guarantee, and the limits.
//!
//! The feature `bundled`, which is on by default, compiles SQLite from source. Without it, all
//! servers must have the same version of SQLite.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use kontiki::{Bytes, LogId, StateMachine};
pub use rusqlite::{self, Connection, Transaction};

mod commands;
mod copy;
mod error;
mod files;
mod guards;
mod machine;
mod position;

pub use self::error::Error;
use self::files::Files;
use self::machine::Machine;

/// A replicated SQLite database. Clones use the same one.
#[derive(Clone)]
pub struct Database {
    files: Arc<Files>,
    apply: Arc<commands::Apply>,
}

impl Database {
    /// Opens or creates a database, and its directory. The database gets a table `_kontiki`.
    ///
    /// `apply` executes one command, and returns its response. If it returns an error of SQL, such
    /// as a violated constraint, or [`Error::Rejected`], the command changes nothing, and
    /// [`response`] returns the reason. An error of the disk stops the node instead. So pass on all
    /// errors of the database with `?`, and never turn them into a response.
    ///
    /// `apply` may run several times for one command, and must not have effects outside the
    /// database. Functions whose results differ between servers fail, such as `random()` and
    /// `datetime('now')`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InUse`] if the database is open already, and otherwise [`Error::Open`].
    pub fn open<F>(path: impl AsRef<Path>, apply: F) -> Result<Self, Error>
    where
        F: Fn(&Transaction<'_>, LogId, &[u8]) -> Result<Vec<u8>, Error> + Send + Sync + 'static,
    {
        Ok(Self { files: Arc::new(Files::open(path.as_ref())?), apply: Arc::new(apply) })
    }

    /// Returns the state machine for a node. One that an earlier call has returned fails from now
    /// on, because each server needs its own database.
    #[must_use]
    pub fn machine(&self) -> Box<dyn StateMachine> {
        kontiki::blocking::machine(Machine::new(self.clone()))
    }

    /// Calls `read` with a connection that sees one state, and cannot write. Commands are applied
    /// in the meantime.
    ///
    /// The state has all commands that this server has responded to. Call
    /// [`ensure_linearizable`](kontiki::Raft::ensure_linearizable) first for those of all servers.
    ///
    /// This call blocks, so run long queries on another thread. A state of the leader or of a
    /// backup replaces this one only after all reads have ended. `read` must therefore neither wait
    /// for the node, nor call this method.
    ///
    /// # Errors
    ///
    /// Returns the error of `read` or of the database.
    pub fn read<T>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, Error> {
        self.files.with(|open| Ok(open.read(read)?))
    }

    /// Removes the position and the owner, so that a new cluster can begin with this content. No
    /// node may use the database during this call, and its data directory must be empty afterwards.
    ///
    /// Use it if the only server of a cluster has lost its log.
    ///
    /// # Errors
    ///
    /// Returns the error of the database.
    pub fn release(&self) -> Result<(), Error> {
        self.files.with(|open| {
            let connection = &open.writer().connection;
            position::reset(connection, LogId::default())?;
            Ok(position::sync(connection)?)
        })
    }
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database").field(&self.files.path()).finish()
    }
}

/// Returns the result of `apply`, given the [response](kontiki::Applied::response) of the node.
///
/// # Errors
///
/// Returns [`Error::Rejected`] if the command has failed. It has changed nothing on any server.
pub fn response(response: Bytes) -> Result<Bytes, Error> {
    commands::decode(response)
}
