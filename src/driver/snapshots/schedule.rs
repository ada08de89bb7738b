//! Decides when this server takes a snapshot. By default, one is due after a number of commands or
//! bytes, and a large state waits longer. `Config::snapshot_after_entries` has the numbers.

use std::time::{Duration, Instant};

use super::cost::Costs;
use super::need::SnapshotNeed;
use super::source::Source;
use crate::common::id::LogId;
use crate::config::snapshot_schedule::Schedule;
use crate::config::{Config, DEFAULT_SNAPSHOT_BYTES};
use crate::core::Core;
use crate::driver::context::NodeContext;
use crate::driver::shared::host_share::SnapshotPermit;
use crate::storage::SnapshotMeta;

/// Decides when the next snapshot is taken, and when the snapshot store is used again after a
/// failure.
#[derive(Debug)]
pub(crate) struct SnapshotSchedule {
    /// A snapshot is being taken.
    capturing: bool,
    /// Kept while a snapshot is being taken, if the node shares a limit with others.
    permit: Option<SnapshotPermit>,
    /// Number of consecutive failed attempts.
    failures: u32,
    retry_at: Option<Instant>,
    /// The time at which the last snapshot was taken, or at which the node started.
    taken_at: Instant,
    /// The earliest time of a snapshot that is due because the log has grown.
    not_before: Instant,
    /// Differs between servers, so that they do not write their snapshots at the same moment.
    seed: u64,
    /// Cached, because each turn needs the jitter.
    jitter: Jitter,
    /// The position of the state with which the node started. If it is in the middle of an entry,
    /// this entry must be applied completely before a snapshot is taken.
    first: u64,
    /// The time from which on the newest snapshot is replaced, because it cannot be read.
    replace_at: Option<Instant>,
    /// The number of unreadable snapshots since the last successful transfer.
    unreadable: u32,
    /// The time since which the database has not synced what the next checkpoint needs.
    unsynced_since: Option<Instant>,
    /// The size of the log since the newest snapshot when the pending transfers began.
    log_bytes_before_transfer: Option<u64>,
    pub(super) costs: Costs,
}

/// A random delay of the next snapshot, and the inputs from which it was drawn.
#[derive(Debug, Default)]
struct Jitter {
    snapshot_index: u64,
    min_interval: Duration,
    delay: Duration,
}

impl SnapshotSchedule {
    pub(super) fn new(now: Instant, seed: u64, first: u64) -> Self {
        Self {
            capturing: false,
            permit: None,
            failures: 0,
            retry_at: None,
            taken_at: now,
            not_before: now,
            seed,
            jitter: Jitter::default(),
            first,
            replace_at: None,
            unreadable: 0,
            unsynced_since: None,
            log_bytes_before_transfer: None,
            costs: Costs::default(),
        }
    }

    /// Begins a snapshot if one is requested or due, and returns its metadata.
    pub(super) fn start_due(
        &mut self,
        node: &NodeContext,
        source: &Source,
        need: SnapshotNeed,
    ) -> Option<SnapshotMeta> {
        let core = &node.core;
        let new_commands = core.commands_since_snapshot();

        let is_requested = self.take_request(node, need, new_commands);
        // A server gets its first snapshot by forming or joining a cluster.
        let is_initialized = core.snapshot().is_some_and(|meta| meta.log_id.index > 0);
        if !is_initialized || !self.can_capture(node) || self.must_wait(node.now) {
            return None;
        }

        // A requested snapshot starts at once, regardless of the schedule.
        let is_scheduled = self.advance_schedule(node, source, need, new_commands);
        if !is_requested && !is_scheduled {
            return None;
        }

        self.capturing = true;
        let applied = core.applied();
        let system = core.membership_at(applied.index).encode();
        self.costs.capture_started();
        Some(SnapshotMeta { log_id: applied, system, size_bytes: 0 })
    }

    /// Begins a capture of the state at `log_id` if that is possible now, and returns its metadata.
    pub(super) fn begin_capture(
        &mut self,
        node: &NodeContext,
        log_id: LogId,
    ) -> Option<SnapshotMeta> {
        if !self.can_capture(node) {
            return None;
        }

        self.capturing = true;
        let system = node.core.membership_at(log_id.index).encode();
        Some(SnapshotMeta { log_id, system, size_bytes: 0 })
    }

    pub(super) fn end_capture(&mut self) {
        self.capturing = false;
        self.permit = None;
    }

    /// Schedules another attempt to write a checkpoint. Returns `false` instead if the database has
    /// not synced for too long.
    pub(super) fn wait_for_sync(&mut self, now: Instant) -> bool {
        let since = *self.unsynced_since.get_or_insert(now);
        self.end_capture();
        self.retry_at = Some(now + SYNC_RETRY_DELAY);
        now < since + MAX_SYNC_TIME
    }

    /// Returns the time until the last snapshot is too old, and another one is permitted.
    pub(super) fn time_to_next(&self, now: Instant, config: &Config) -> Option<Duration> {
        let max_age = config.snapshot_after_time;
        if max_age.is_zero() {
            return None;
        }

        let until_old = max_age.saturating_sub(self.age(now));
        let until_permitted = self.not_before.saturating_duration_since(now);
        Some(until_old.max(until_permitted))
    }

    /// Keeps the `Host`'s permit until the current snapshot has ended.
    pub(super) fn keep_permit(&mut self, permit: SnapshotPermit) {
        self.permit = Some(permit);
    }

    /// Schedules the next snapshot. `core` does not know the last one yet.
    pub(super) fn schedule_next(&mut self, now: Instant, core: &Core, config: &Config) {
        self.end_capture();
        self.taken_at = now;
        self.replace_at = None;
        self.log_bytes_before_transfer = None;
        self.store_succeeded();

        let jitter = self.jitter(core, config);
        self.not_before = now + config.min_snapshot_interval + jitter;
    }

    /// Schedules a snapshot that replaces an unreadable one, also without new commands. The first
    /// one is due at once. The pauses then grow, because the disk may corrupt all of them. Returns
    /// `false` if one is scheduled already.
    pub(crate) fn replace_unreadable(&mut self, now: Instant) -> bool {
        if self.must_replace() {
            return false;
        }

        let pause = match self.unreadable {
            0 => Duration::ZERO,
            failures => retry_delay(self.seed, failures),
        };
        self.replace_at = Some(now + pause);
        self.unreadable = self.unreadable.saturating_add(1);
        true
    }

    /// Records that a whole snapshot was read.
    pub(crate) fn was_readable(&mut self) {
        self.unreadable = 0;
    }

    pub(crate) fn must_replace(&self) -> bool {
        self.replace_at.is_some()
    }

    /// Forgets the delay that earlier settings have caused.
    pub(crate) fn settings_changed(&mut self, now: Instant) {
        self.not_before = now;
    }

    /// Schedules another attempt after a failed snapshot.
    ///
    /// The next attempt captures the current state again, and writes a new file: after a failed
    /// sync, a second one may succeed without having written anything.
    pub(super) fn not_taken(&mut self, now: Instant) {
        self.end_capture();
        self.store_failed(now);
    }

    /// Records a failure, and delays the next use of the store.
    pub(super) fn store_failed(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(now + retry_delay(self.seed, self.failures));
    }

    /// Shortens the delay after a failure, whose cause may have ended.
    pub(crate) fn retry_soon(&mut self, now: Instant) {
        self.retry_at = self.retry_at.map(|at| at.min(now));
    }

    /// Returns the time since the last snapshot, or since the start.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.taken_at)
    }

    pub(crate) fn store_succeeded(&mut self) {
        self.failures = 0;
        self.retry_at = None;
        self.unsynced_since = None;
    }

    /// Returns whether the store has failed and may not be used again yet.
    pub(crate) fn must_wait(&self, now: Instant) -> bool {
        self.retry_at.is_some_and(|at| now < at)
    }

    /// Returns whether the state is large, and the log since its snapshot cheap in comparison.
    pub(super) fn is_log_cheap(&self, source: &Source, core: &Core, config: &Config) -> bool {
        let snapshot_bytes = core.snapshot().map_or(0, |meta| meta.size_bytes);
        self.costs.is_log_cheap(
            source.snapshot_cost(),
            snapshot_bytes,
            core.bytes_since_snapshot(),
            config,
        )
    }

    /// Returns whether the state is complete, and no other capture is pending.
    fn can_capture(&self, node: &NodeContext) -> bool {
        let is_complete = node.core.applied().index >= self.first && !node.core.is_installing();
        is_complete && !self.capturing
    }

    /// Returns whether a snapshot is needed at once, regardless of the schedule. If there are new
    /// commands, this consumes the request of the core.
    fn take_request(&self, node: &NodeContext, need: SnapshotNeed, new_commands: u64) -> bool {
        let must_replace = self.replace_at.is_some_and(|due| due <= node.now);
        if new_commands == 0 {
            return must_replace;
        }

        let is_wanted_by_core = node.core.take_wants_snapshot();
        let retries_checkpoint = self.unsynced_since.is_some();
        must_replace || is_wanted_by_core || retries_checkpoint || need == SnapshotNeed::Requested
    }

    /// Updates the delays of the next scheduled snapshot, and returns whether it should start now.
    fn advance_schedule(
        &mut self,
        node: &NodeContext,
        source: &Source,
        need: SnapshotNeed,
        new_commands: u64,
    ) -> bool {
        // A snapshot becomes due on all servers at once, but they should not all write at the same
        // moment. So keep `not_before` a random delay ahead until the snapshot is due.
        let is_due = self.check_due(node, source, need, new_commands);
        if !is_due {
            let jitter = self.jitter(&node.core, &node.env.config);
            self.not_before = self.not_before.max(node.now + jitter);
        }

        let awaits_transfer = self.is_postponed(need, &node.core, &node.env.config);
        is_due && !awaits_transfer && node.now >= self.not_before
    }

    /// Returns whether the age of the last snapshot, or the commands after it, call for a new one.
    fn check_due(
        &mut self,
        node: &NodeContext,
        source: &Source,
        need: SnapshotNeed,
        new_commands: u64,
    ) -> bool {
        let config = &node.env.config;
        let age = self.age(node.now);
        let is_old = !config.snapshot_after_time.is_zero() && age >= config.snapshot_after_time;
        if new_commands > 0 && (is_old || need == SnapshotNeed::Due) {
            return true;
        }

        if self.is_threshold_reached(new_commands, source, &node.core, config) {
            return true;
        }
        self.costs.may_have_shrunk(new_commands, source.snapshot_cost(), age, node.now, config)
    }

    /// Returns whether the log since the newest snapshot has enough commands or bytes for another
    /// snapshot. A threshold at its default value is only a minimum: a large state also waits for
    /// as long as replaying the log is cheaper than a snapshot. Any other value is exact.
    fn is_threshold_reached(
        &self,
        new_commands: u64,
        source: &Source,
        core: &Core,
        config: &Config,
    ) -> bool {
        let has_enough_commands = match config.snapshot_schedule() {
            // This also disables the threshold for bytes.
            Schedule::Manual => return false,
            Schedule::Exact(commands) => new_commands >= commands,
            // The internal limit is reached if one more command would exceed it.
            Schedule::Adaptive => {
                config.limits.max_commands_after_snapshot.is_exceeded(new_commands + 1)
                    && !self.is_log_cheap(source, core, config)
            }
        };
        has_enough_commands || self.has_enough_bytes(source, core, config)
    }

    /// Returns whether the size of the log since the newest snapshot calls for another one.
    fn has_enough_bytes(&self, source: &Source, core: &Core, config: &Config) -> bool {
        match config.snapshot_after_bytes {
            0 => false,
            DEFAULT_SNAPSHOT_BYTES => {
                // This is a hot path, so first check the size of the whole log, which is cheaper.
                core.log_bytes() >= DEFAULT_SNAPSHOT_BYTES
                    && core.bytes_since_snapshot() >= DEFAULT_SNAPSHOT_BYTES
                    && !self.is_log_cheap(source, core, config)
            }
            max_bytes => core.bytes_since_snapshot() >= max_bytes,
        }
    }

    /// Returns whether the next snapshot waits for a transfer. The limit applies to the growth of
    /// the log during the transfer, because the log of a large state may be longer from the start.
    fn is_postponed(&mut self, need: SnapshotNeed, core: &Core, config: &Config) -> bool {
        let SnapshotNeed::Postponed(max_growth) = need else {
            self.log_bytes_before_transfer = None;
            return false;
        };

        let log_bytes = core.bytes_since_snapshot();
        let initial_bytes = *self.log_bytes_before_transfer.get_or_insert(log_bytes);
        let max_bytes = initial_bytes.min(config.max_log_bytes / 2).saturating_add(max_growth);
        log_bytes < max_bytes
    }

    /// Returns a random part of the minimum interval, which is drawn anew for each snapshot.
    fn jitter(&mut self, core: &Core, config: &Config) -> Duration {
        let snapshot_index = core.snapshot().map_or(0, |meta| meta.log_id.index);
        let min_interval = config.min_snapshot_interval;
        let is_current = self.jitter.snapshot_index == snapshot_index
            && self.jitter.min_interval == min_interval;
        if !is_current {
            let fraction = fastrand::Rng::with_seed(self.seed ^ snapshot_index).f64();
            let delay = min_interval.mul_f64(fraction);
            self.jitter = Jitter { snapshot_index, min_interval, delay };
        }
        self.jitter.delay
    }
}

/// Returns the delay before the next attempt after `failures` consecutive failures: one second,
/// doubled with each failure up to a minute, minus up to half of it as jitter.
fn retry_delay(seed: u64, failures: u32) -> Duration {
    let longest = RETRY_DELAY_MIN * 2_u32.saturating_pow(failures.saturating_sub(1));
    let longest = longest.min(MAX_RETRY_DELAY);
    let jitter = fastrand::Rng::with_seed(seed.wrapping_add(u64::from(failures))).f64();
    longest.mul_f64(1.0 - jitter / 2.0)
}

/// The pause between two calls of a database that syncs in the background, and the time after which
/// this counts as a failed snapshot.
const SYNC_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_SYNC_TIME: Duration = Duration::from_secs(60);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_up_to_a_minute() {
        for (failures, longest) in [(1, 1), (2, 2), (6, 32), (7, 60), (u32::MAX, 60)] {
            let longest = Duration::from_secs(longest);
            let delays: Vec<_> = (0..50).map(|seed| retry_delay(seed, failures)).collect();
            assert!(delays.iter().all(|delay| (longest / 2..=longest).contains(delay)));
            assert!(delays.iter().any(|delay| *delay != delays[0]), "nodes retry together");
        }
    }
}
