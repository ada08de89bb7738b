//! Compares the cost of the log with that of a snapshot (Raft thesis, section 5.1.3).
//!
//! A snapshot contains the whole state. If one followed each fixed number of commands, the work for
//! a command would grow with the state. So a large state waits until its log has become about as
//! expensive as its snapshot. That bounds both the share of snapshots in all work, and the time of
//! a restart.

use std::time::{Duration, Instant};

use super::observed_bytes::ObservedBytes;
use crate::config::{Config, DEFAULT_SNAPSHOT_ENTRIES};
use crate::driver::messages::Cost;

/// The cost of the commands after the newest snapshot.
#[derive(Debug, Default)]
pub(super) struct Costs {
    /// The size of the commands, and the time to apply them.
    log: Cost,
    /// The part of `log` that the pending snapshot contains.
    captured: Cost,
    /// The size of the commands at the last turn, and when that size last changed.
    observed_log: Option<ObservedBytes>,
    /// Whether the next snapshot is due because commands have paused.
    has_paused: bool,
    /// The number of such snapshots in a row that have found no smaller state.
    futile_pauses: u32,
}

impl Costs {
    pub(super) fn applied(&mut self, commands: Cost) {
        self.log.add(commands);
    }

    pub(super) fn capture_started(&mut self) {
        self.captured = self.log;
    }

    /// Records a new snapshot, which has the cost `new_state`.
    pub(super) fn taken(&mut self, old_state: Cost, new_state: Cost) {
        let captured = std::mem::take(&mut self.captured);
        self.log.subtract(captured);

        let has_shrunk = new_state.bytes < old_state.bytes / 4 * 3;
        if has_shrunk {
            self.futile_pauses = 0;
        } else if self.has_paused {
            self.futile_pauses = (self.futile_pauses + 1).min(MAX_FUTILE_PAUSES);
        }
        self.has_paused = false;
    }

    /// Returns whether a postponed snapshot should be taken although its log is cheap. Only a
    /// snapshot shows the size of the state, so deleted data would otherwise stay on the disk until
    /// the log is as large. `new_commands` have followed the last snapshot, which has this `age`.
    pub(super) fn may_have_shrunk(
        &mut self,
        new_commands: u64,
        state: Cost,
        age: Duration,
        now: Instant,
        config: &Config,
    ) -> bool {
        let min_commands = config.limits.max_commands_after_snapshot.max() as u64;
        if new_commands < min_commands || config.snapshot_after_entries != DEFAULT_SNAPSHOT_ENTRIES
        {
            return false;
        }

        let log = self.observed_log.get_or_insert_with(|| ObservedBytes::new(self.log.bytes, now));
        log.update(self.log.bytes, now);
        let is_idle = now >= log.changed_at() + MIN_PAUSE;

        // Each futile snapshot doubles the required number of commands. Without this backoff, each
        // burst of commands would cause a snapshot.
        self.has_paused = is_idle && (new_commands >> self.futile_pauses) >= min_commands;
        if self.has_paused {
            return true;
        }

        age >= MIN_AGE.max(state.time.saturating_mul(AGE_FACTOR))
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
        let is_state_large = config.limits.max_small_state_bytes.is_exceeded(state.bytes);
        if !is_state_large {
            return false;
        }

        // If all commands add data, the next snapshot has twice their size.
        let is_smaller = self.log.bytes < snapshot_bytes;
        let replays_quickly = self.log.time <= state.time.saturating_mul(REPLAY_FACTOR);

        // Half of the limit is left for the commands that arrive until the snapshot is complete.
        let fits_log_limit = log_bytes < config.max_log_bytes / 2;

        // An older snapshot is useless without all entries after it.
        let older_snapshots = config.snapshots_to_keep as u64 - 1;
        let trailing_bytes = log_bytes.saturating_mul(older_snapshots);
        let fits_trailing_limit = trailing_bytes <= config.max_trailing_bytes / 2;

        is_smaller && replays_quickly && fits_log_limit && fits_trailing_limit
    }
}

/// The largest valid shift of a `u64`.
const MAX_FUTILE_PAUSES: u32 = u64::BITS - 1;
/// How many times as long as its snapshot the log may take to apply.
const REPLAY_FACTOR: u32 = 2;
/// The documentation of `Config::snapshot_after_entries` states these three numbers.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MIN_AGE: Duration = Duration::from_secs(600);
const AGE_FACTOR: u32 = 50;
