//! What [`Config::snapshot_after_entries`] means.

use super::{Config, DEFAULT_SNAPSHOT_ENTRIES};

/// How the growth of the log leads to snapshots.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Schedule {
    /// The default. A large state also waits until a snapshot is cheaper than replaying its log.
    Adaptive,
    /// A snapshot is due after this number of commands.
    Exact(u64),
    /// The growth of the log causes no snapshot, and the log has no limit.
    Manual,
}

impl Config {
    pub(crate) fn snapshot_schedule(&self) -> Schedule {
        match self.snapshot_after_entries {
            0 => Schedule::Manual,
            DEFAULT_SNAPSHOT_ENTRIES => Schedule::Adaptive,
            commands => Schedule::Exact(commands),
        }
    }

    /// Returns whether a growing log causes snapshots.
    pub(crate) fn takes_snapshots(&self) -> bool {
        self.snapshot_schedule() != Schedule::Manual
    }
}
