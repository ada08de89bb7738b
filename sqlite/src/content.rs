//! Computes the hash of the whole content at one position, while later commands are applied.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use kontiki::BoxError;
use rusqlite::{Connection, Result};

use crate::files::DatabaseFiles;
use crate::files::readers::{CancelToken, Reader, ReaderKind};
use crate::hash::hash_rows;
use crate::lock::lock;
use crate::schema::{self, Schema};

/// The hash of each table, and of the schema.
pub(crate) type TableHashes = BTreeMap<String, u64>;

/// The table hashes that this server has computed for the most recent content comparisons.
#[derive(Debug, Default)]
pub(crate) struct ContentHasher {
    /// The computations by log index.
    results: Mutex<BTreeMap<u64, HashState>>,
    running: Mutex<Option<(Arc<CancelToken>, JoinHandle<()>)>>,
}

/// The state of the computation for one log index.
#[derive(Clone, Debug)]
pub(crate) enum HashState {
    Computing,
    Done(Arc<TableHashes>),
}

impl ContentHasher {
    /// Returns `None` if the computation for `index` has not begun, has failed, or was evicted.
    pub(crate) fn state_at(&self, index: u64) -> Option<HashState> {
        lock(&self.results).get(&index).cloned()
    }

    pub(crate) fn newest_index(&self) -> Option<u64> {
        lock(&self.results).last_key_value().map(|(index, _)| *index)
    }

    /// Cancels the hashing thread, and waits until it has released the database.
    pub(crate) fn cancel(&self) {
        let Some((cancel_token, thread)) = lock(&self.running).take() else { return };
        cancel_token.cancel();
        // If the thread has panicked, the panic hook has already reported it.
        let _ = thread.join();
    }

    /// Records that hashes will be computed for `index`. Call this before `index` counts as
    /// applied. Otherwise, a peer that queries in between concludes that this server has skipped
    /// the comparison.
    pub(crate) fn register(&self, index: u64) {
        let mut results = lock(&self.results);
        results.insert(index, HashState::Computing);
        if results.len() > MAX_RESULTS {
            results.pop_first();
        }
    }

    fn finish(&self, index: u64, hashes: Option<TableHashes>) {
        let mut results = lock(&self.results);
        if results.remove(&index).is_some() {
            results.extend(hashes.map(|hashes| (index, HashState::Done(Arc::new(hashes)))));
        }
    }
}

/// Starts a thread that hashes the current state, whose position is `index`.
///
/// An earlier computation is cancelled. Otherwise, a server that catches up would be busy with an
/// old comparison, and miss the one for which its peers wait.
pub(crate) fn start_hashing(files: &Arc<DatabaseFiles>, index: u64) -> Result<(), BoxError> {
    let (content, server) = (&files.server.content, Arc::clone(&files.server));
    content.cancel();
    let start = || {
        let cancel_token = Arc::<CancelToken>::default();
        let reader = Reader::new(files, ReaderKind::Scan, Arc::clone(&cancel_token))?;
        let hash = move || {
            let hashes = reader.run(hash_content);
            if let (Err(error), false) = (&hashes, reader.cancel_token.is_cancelled()) {
                server.report(format!("the content of this server cannot be compared: {error}"));
            }
            drop(reader);
            server.content.finish(index, hashes.ok());
        };
        let thread = thread::Builder::new().name("kontiki-sqlite-hash".to_owned()).spawn(hash)?;
        *lock(&content.running) = Some((cancel_token, thread));
        Ok(())
    };
    start().inspect_err(|_| content.finish(index, None))
}

fn hash_content(connection: &Connection) -> Result<TableHashes> {
    let hash = |select: &str| hash_rows(&mut connection.prepare(select)?, []);
    let mut hashes = TableHashes::new();
    let tables = Schema::load(connection)?.tables;
    for (name, table) in &tables {
        let select = match name.starts_with("sqlite_stat") {
            // `ANALYZE` also stores statistics for tables that differ between servers, such as
            // `_kontiki`. Hashing those rows would report a false divergence.
            true => {
                let names = tables.keys().map(|name| format!("'{}'", name.replace('\'', "''")));
                let names = names.collect::<Vec<_>>().join(", ");
                format!("SELECT * FROM {} WHERE tbl IN ({names})", table.name)
            }
            false => format!("SELECT {} FROM {}", table.columns, table.name),
        };
        hashes.insert(name.clone(), hash(&select)?);
    }
    let header = hash("SELECT * FROM pragma_user_version, pragma_application_id")?;
    hashes.insert("sqlite_schema".to_owned(), schema::hash(connection)?.wrapping_add(header));
    Ok(hashes)
}

/// The number of comparisons whose hashes are kept for queries from slower peers.
const MAX_RESULTS: usize = 4;
