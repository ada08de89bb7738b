//! The database of a user's state machine, which is in a real directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kontiki::LogId;
use tempfile::TempDir;

#[derive(Debug)]
pub(crate) struct RealDatabase {
    directory: TempDir,
    /// For each position, the index of the last command and the hash of all commands. The database
    /// cannot store them, and decides itself at which position it opens.
    heads: Mutex<BTreeMap<u64, (u64, u64)>>,
}

impl RealDatabase {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().expect("the temporary directory is writable");
        Self { directory, heads: Mutex::default() }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Call this before the database can reach the position, because a crash may follow at once.
    pub(crate) fn may_reach(&self, position: LogId, head: (u64, u64)) {
        self.heads().insert(position.index, head);
    }

    pub(crate) fn head_at(&self, position: LogId) -> (u64, u64) {
        self.heads().range(..=position.index).next_back().map_or((0, 0), |(_, head)| *head)
    }

    fn heads(&self) -> MutexGuard<'_, BTreeMap<u64, (u64, u64)>> {
        self.heads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
