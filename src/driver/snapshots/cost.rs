//! Compares the cost of the log with that of a snapshot (Raft thesis, section 5.1.3).
//!
//! A snapshot contains the whole state. If one followed each fixed number of commands, the work for
//! a command would grow with the state. So a large state waits until its log has become about as
//! expensive as its snapshot. That bounds both the share of snapshots in all work, and the time of
//! a restart.

use crate::config::Config;
use crate::driver::messages::Cost;

/// The cost of the commands after the newest snapshot.
#[derive(Debug, Default)]
pub(super) struct Costs {
    /// The size of the commands, and the time to apply them.
    log: Cost,
    /// The part of `log` that the pending snapshot contains.
    captured: Cost,
}

impl Costs {
    pub(super) fn applied(&mut self, commands: Cost) {
        self.log.add(commands);
    }

    pub(super) fn capture_started(&mut self) {
        self.captured = self.log;
    }

    pub(super) fn taken(&mut self) {
        self.log.subtract(std::mem::take(&mut self.captured));
    }

    /// Returns whether the log is still so cheap that a snapshot should wait. `state` is the
    /// expected cost of that snapshot, `snapshot_bytes` is the size of the newest snapshot with its
    /// sessions, and `log_bytes` that of the later entries as `max_log_bytes` counts them.
    pub(super) fn is_log_cheap(
        &self,
        state: Cost,
        snapshot_bytes: u64,
        log_bytes: u64,
        config: &Config,
    ) -> bool {
        // The stored responses of sessions take megabytes even beside an empty state. They have a
        // limit, and need no encoding, so they do not make a state large.
        config.limits.max_small_state_bytes.is_exceeded(state.bytes)
            // If all commands add data, the next snapshot has twice their size.
            && self.log.bytes < snapshot_bytes
            && self.log.time <= state.time.saturating_mul(REPLAY_FACTOR)
            // The other half is for the commands that arrive until the snapshot is complete.
            && log_bytes < config.max_log_bytes / 2
    }
}

/// How many times as long as its snapshot the log may take to apply.
const REPLAY_FACTOR: u32 = 2;
