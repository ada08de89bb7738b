//! The database of a user's state machine, which is in a real directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kontiki::LogId;
use tempfile::TempDir;

#[derive(Debug)]
pub(crate) struct RealDatabase {
    directory: TempDir,
    /// The progress at each log index. The database cannot store it, and decides itself at which
    /// position it opens.
    progress: Mutex<BTreeMap<u64, Progress>>,
}

/// The commands that a state contains.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    /// The index of the last command.
    pub(crate) last_command: u64,
    /// A hash of all commands.
    pub(crate) commands_hash: u64,
}

impl RealDatabase {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().expect("the temporary directory is writable");
        Self { directory, progress: Mutex::default() }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Call this before the database can reach the position, because a crash may follow at once.
    pub(crate) fn may_reach(&self, position: LogId, progress: Progress) {
        self.lock().insert(position.index, progress);
    }

    pub(crate) fn progress_at(&self, position: LogId) -> Progress {
        self.lock()
            .range(..=position.index)
            .next_back()
            .map(|(_, progress)| *progress)
            .unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Progress>> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
