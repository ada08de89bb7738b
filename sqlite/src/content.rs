//! The hashes of the tables at the last comparisons, which `files/hashing.rs` computes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::hash::chain;
use crate::lock::lock;

/// The hash of each table, and of the schema.
pub(crate) type TableHashes = BTreeMap<String, u64>;

/// The results by the positions of their comparisons. They show which tables differ.
#[derive(Debug, Default)]
pub(crate) struct RecentHashes(Mutex<BTreeMap<u64, Arc<TableHashes>>>);

impl RecentHashes {
    pub(crate) fn add(&self, at: u64, hashes: TableHashes) {
        let mut results = lock(&self.0);
        results.insert(at, Arc::new(hashes));
        if results.len() > MAX_RESULTS {
            results.pop_first();
        }
    }

    /// Returns the name of each table with a short hash of its name and rows, as far as these fit
    /// into the response to a query.
    pub(crate) fn listed_at(&self, at: u64) -> Option<Vec<(String, u32)>> {
        let hashes = Arc::clone(lock(&self.0).get(&at)?);
        let listed = hashes.iter().take(MAX_LISTED_TABLES);
        Some(
            listed
                .map(|(name, hash)| (name.clone(), chain(*hash, name.as_bytes()) as u32))
                .collect(),
        )
    }
}

/// The number of comparisons whose hashes are kept for queries from slower peers.
const MAX_RESULTS: usize = 4;
const MAX_LISTED_TABLES: usize = 2_500;
