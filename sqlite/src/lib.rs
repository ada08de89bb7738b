//! Replicates a SQLite database with [kontiki].
//!
//! ```no_run
//! use kontiki::runtime::Smol;
//! use kontiki_sqlite::{Command, Error, Options, Sqlite, Transaction};
//! use kontiki_transport_tcp::Tcp;
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Order(String);
//!
//! impl Command for Order {
//!     type Response = i64;
//!
//!     fn apply(self, db: &Transaction<'_>) -> Result<i64, Error> {
//!         db.execute("INSERT INTO orders (item) VALUES (?1)", [self.0])?;
//!         Ok(db.last_insert_rowid())
//!     }
//! }
//!
//! # async fn run() -> Result<(), kontiki::Error> {
//! let schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, item, at DEFAULT CURRENT_TIMESTAMP)";
//! let shop = Sqlite::builder(Smol::new(), Options::new("data/shop.db").migrations([schema]))?
//!     .data_dir("data")
//!     .transport(Tcp::listen("10.0.0.1:7000").secret(kontiki::read_text("secret")?))
//!     .cluster(["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"])
//!     .start()
//!     .await?;
//! let id = shop.propose(&Order("tea".into())).await?;
//! let count: i64 =
//!     shop.read(|db| db.query_row("SELECT count(*) FROM orders", [], |row| row.get(0))).await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Sqlite`] has typed commands and async reads. [`Database`] is the layer below it, for commands
//! in bytes and for servers with many groups. [`Command`] and [`Options::migrations`] have the
//! rules for SQL. The page `sqlite` of kontiki's guide describes the whole workflow, and the
//! limits.
//!
//! The feature `bundled`, which is on by default, compiles SQLite from source. Without it, all
//! servers must have the same version of SQLite, which must be 3.51.3 or newer: earlier ones have
//! the [WAL-reset bug](https://sqlite.org/wal.html#walresetbug), and are refused.

// Terms in the private modules:
//
// - *Position*: the log id or log index of a command. The position of the database is that of its
//   last applied command (`position.rs`).
// - *Envelope*: a command together with the time, random seed and settings that its proposer chose
//   (`envelope.rs`). A *legacy* command has none, and follows the rules of the first release.
// - *Rejected*: a command is committed in the Raft log, but fails on all servers and changes no
//   row.
// - *Ambiguous error*: an error that may be deterministic, or local to one server. The server
//   queries its peers before it rejects the command or stops.
// - *Running hash*: a hash chain over the outcomes of all envelopes, which the servers compare to
//   detect divergence.
// - *WAL checkpoint*: SQLite moves pages from its write-ahead log into the database file. It is
//   unrelated to a *Raft checkpoint*, the snapshot without state that permits log compaction.

pub use rusqlite::{self, Connection, Transaction};

mod activity;
mod background;
mod cancel;
mod cluster;
mod comparison;
mod connect;
mod content;
mod database;
mod disk;
mod dry_run;
mod envelope;
mod error;
mod estimate;
mod files;
mod function_set;
mod hash;
mod history;
mod lock;
mod machine;
mod options;
mod position;
mod progress;
mod response;
mod schema;
mod server;
mod sql;
mod temporary;
mod typed;
mod version;
mod writer;

pub use self::comparison::Comparison;
pub use self::database::Database;
pub use self::dry_run::CheckedMigration;
pub use self::error::{Constraint, Error};
pub use self::options::Options;
pub use self::response::response;
pub use self::typed::{Command, Sqlite};
