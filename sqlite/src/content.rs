//! The hashes of the whole content, which `files/hashing.rs` computes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use crate::cancel::CancelToken;
use crate::lock::lock;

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

    pub(crate) fn set_running(&self, cancel_token: Arc<CancelToken>, thread: JoinHandle<()>) {
        *lock(&self.running) = Some((cancel_token, thread));
    }

    pub(crate) fn finish(&self, index: u64, hashes: Option<TableHashes>) {
        let mut results = lock(&self.results);
        let was_registered = results.remove(&index).is_some();
        if was_registered && let Some(hashes) = hashes {
            results.insert(index, HashState::Done(Arc::new(hashes)));
        }
    }
}

/// The number of comparisons whose hashes are kept for queries from slower peers.
const MAX_RESULTS: usize = 4;
