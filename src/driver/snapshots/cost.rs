//! Compares the cost of the log with that of a snapshot (Raft thesis, section 5.1.3).
//!
//! A snapshot contains the whole state. If one followed each fixed number of commands, the work for
//! a command would grow with the state. So a large state waits until its log has become about as
//! expensive as its snapshot. That bounds both the share of snapshots in all work, and the time of
//! a restart.

use std::time::{Duration, Instant};

use super::observed_bytes::ObservedBytes;
use super::results::Cost;
use crate::config::Config;
use crate::config::snapshot_schedule::Schedule;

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
    is_due_to_pause: bool,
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
    pub(super) fn record_snapshot(&mut self, old_state: Cost, new_state: Cost) {
        let captured = std::mem::take(&mut self.captured);
        self.log.subtract(captured);

        let has_shrunk = new_state.bytes < old_state.bytes / 4 * 3;
        if has_shrunk {
            self.futile_pauses = 0;
        } else if self.is_due_to_pause {
            self.futile_pauses = (self.futile_pauses + 1).min(MAX_FUTILE_PAUSES);
        }
        self.is_due_to_pause = false;
    }

    /// Returns whether to take a snapshot because commands may have deleted much of the state.
    ///
    /// By default, a large state gets its next snapshot only when the log is about as large, so
    /// deleted data could stay on disk for a long time. Only a snapshot shows the size of the
    /// state, so one is also taken when commands pause, or when the last one is old.
    /// `last_snapshot` and `age` describe that last one, and `new_commands` have followed it.
    pub(super) fn may_have_shrunk(
        &mut self,
        new_commands: u64,
        last_snapshot: Cost,
        age: Duration,
        now: Instant,
        config: &Config,
    ) -> bool {
        let min_commands = config.limits.max_commands_after_snapshot.max() as u64;
        let has_default_schedule = config.snapshot_schedule() == Schedule::Adaptive;
        if new_commands < min_commands || !has_default_schedule {
            return false;
        }

        let log = self.observed_log.get_or_insert_with(|| ObservedBytes::new(self.log.bytes, now));
        log.update(self.log.bytes, now);
        let is_idle = now >= log.changed_at() + MIN_PAUSE;

        // Each snapshot in a pause that found no smaller state doubles the required number of
        // commands. Without this backoff, each burst of commands would cause a snapshot.
        self.is_due_to_pause = is_idle && (new_commands >> self.futile_pauses) >= min_commands;
        if self.is_due_to_pause {
            return true;
        }

        // The longer a snapshot takes, the older it may become.
        age >= MIN_AGE.max(last_snapshot.time.saturating_mul(AGE_FACTOR))
    }

    /// Returns whether keeping and replaying the log is still cheaper than a snapshot of a large
    /// state, so that the snapshot should wait.
    ///
    /// `state` is the size of the application's state and the time to save it, and `snapshot_bytes`
    /// is the size of the whole newest snapshot. For the log after it, `self.log` measures only the
    /// commands, and `log_bytes` the entries as `max_log_bytes` counts them.
    pub(super) fn is_log_cheap(
        &self,
        state: Cost,
        snapshot_bytes: u64,
        log_bytes: u64,
        config: &Config,
    ) -> bool {
        // A small state never waits. This ignores the client sessions in the snapshot: they can
        // take megabytes even beside an empty state, but are bounded and need no encoding.
        let is_state_large = config.limits.max_small_state_bytes.is_exceeded(state.bytes);
        if !is_state_large {
            return false;
        }

        // Wait until the commands are as large as the last snapshot. Even if all of them add data,
        // the next snapshot then writes only twice their size.
        let is_log_smaller = self.log.bytes < snapshot_bytes;
        let replays_quickly = self.log.time <= state.time.saturating_mul(REPLAY_FACTOR);

        is_log_smaller && replays_quickly && Self::fits_log_limits(log_bytes, config)
    }

    /// Returns whether a log of this size after the newest snapshot stays within the size limits.
    fn fits_log_limits(log_bytes: u64, config: &Config) -> bool {
        // Half of the limit is left for the commands that arrive until the snapshot is complete.
        let fits_log_limit = log_bytes < config.max_log_bytes / 2;

        // Each older snapshot that is kept as a fallback needs all entries after it, so about this
        // much log stays on disk for each one.
        let older_snapshots = config.snapshots_to_keep as u64 - 1;
        let trailing_bytes = log_bytes.saturating_mul(older_snapshots);
        let fits_trailing_limit = trailing_bytes <= config.max_trailing_bytes / 2;

        fits_log_limit && fits_trailing_limit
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
