//! The slow state machines.

use std::io::Read;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kontiki::blocking::{BlockingStateMachine, WriteSnapshot};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Bytes, Command};
use kontiki_sqlite::{Database, Error};

/// A state machine without state that sleeps for each command, like `sleeper` in
/// `go/hashicorp/overload.go`.
pub(super) struct Sleeper {
    apply_ms: f64,
    /// The time that remains to sleep. It is negative after a sleep that took too long, so the
    /// average cost of a command does not depend on the precision of timers.
    owed_ms: f64,
}

impl Sleeper {
    pub(super) fn new(apply_ms: f64) -> Self {
        Self { apply_ms, owed_ms: 0.0 }
    }

    fn apply_one(&mut self) {
        self.owed_ms += self.apply_ms;
        if self.owed_ms < MIN_SLEEP_MS {
            return;
        }

        let began = Instant::now();
        thread::sleep(Duration::from_secs_f64(self.owed_ms / 1e3));
        self.owed_ms -= began.elapsed().as_secs_f64() * 1e3;
    }
}

impl BlockingStateMachine for Sleeper {
    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        for _ in &commands {
            self.apply_one();
        }
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        Ok(Box::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &SnapshotMeta, _: &mut dyn Read) -> Result<(), BoxError> {
        Ok(())
    }

    fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

/// Opens a database in which each command scans a table, and inserts the result into another one.
/// The empty command creates the tables.
pub(super) fn database(path: &Path, apply_ms: f64) -> Result<Database, Error> {
    let rows = (apply_ms * ROWS_PER_MS) as u32;
    Database::open(path, move |transaction, _, command| {
        if command.is_empty() {
            transaction.execute_batch(SCHEMA)?;
            transaction.execute(FILL, [rows])?;
        } else {
            transaction.prepare_cached(SCAN)?.execute([command])?;
        }
        Ok(Vec::new())
    })
}

/// Shorter sleeps would cost too much CPU time.
const MIN_SLEEP_MS: f64 = 1.0;

/// The approximate speed of [`SCAN`] on a core with 2 GHz.
const ROWS_PER_MS: f64 = 5_000.0;
const SCHEMA: &str = "CREATE TABLE orders (amount INTEGER); \
    CREATE TABLE reports (total INTEGER, note BLOB)";
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
    INSERT INTO orders SELECT i FROM n";
const SCAN: &str = "INSERT INTO reports SELECT sum(amount), ?1 FROM orders WHERE amount % 7 > 0";
