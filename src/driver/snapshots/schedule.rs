//! Decides when this server takes a snapshot.

use std::time::{Duration, Instant};

use super::cost::Costs;
use super::need::SnapshotNeed;
use super::source::Source;
use crate::common::id::LogId;
use crate::config::{Config, DEFAULT_SNAPSHOT_BYTES, DEFAULT_SNAPSHOT_ENTRIES};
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
    /// The snapshot and the minimum interval for which the jitter was drawn, and the jitter. Each
    /// turn needs it.
    jitter: ((u64, Duration), Duration),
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
    transfer_began_at: Option<u64>,
    pub(super) costs: Costs,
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
            jitter: Default::default(),
            first,
            replace_at: None,
            unreadable: 0,
            unsynced_since: None,
            transfer_began_at: None,
            costs: Costs::default(),
        }
    }

    /// Returns the position of the snapshot to take now, if one is due.
    pub(super) fn start_due(
        &mut self,
        node: &NodeContext,
        source: &Source,
        need: SnapshotNeed,
    ) -> Option<SnapshotMeta> {
        let (now, core, config) = (node.now, &node.core, &node.env.config);
        let applied = core.applied();
        let last = core.snapshot().map_or(0, |meta| meta.log_id.index);
        let behind = core.commands_since_snapshot();
        let wanted = behind > 0 && (core.take_wants_snapshot() || need == SnapshotNeed::Requested);
        let wanted = wanted || self.replace_at.is_some_and(|at| at <= now);
        let wanted = wanted || behind > 0 && self.unsynced_since.is_some();
        let blocked = self.capturing || self.must_wait(now) || applied.index < self.first;
        if blocked || core.is_installing() || last == 0 {
            return None;
        }
        let is_old = !config.snapshot_after_time.is_zero()
            && now.saturating_duration_since(self.taken_at) >= config.snapshot_after_time;
        let due = behind > 0 && (is_old || need == SnapshotNeed::Due)
            || self.is_threshold_reached(behind, source, core, config)
            || self.costs.may_have_shrunk(
                behind,
                source.snapshot_cost(),
                self.age(now),
                now,
                config,
            );
        if !due {
            // All servers reach the threshold together, so the jitter starts at that time.
            let jitter = self.jitter(core, config);
            self.not_before = self.not_before.max(now + jitter);
        }
        let is_postponed = self.is_postponed(need, core, config);
        if !wanted && (!due || is_postponed || now < self.not_before) {
            return None;
        }
        self.capturing = true;
        let system = core.membership_at(applied.index).encode();
        self.costs.capture_started();
        Some(SnapshotMeta { log_id: applied, system, size_bytes: 0 })
    }

    /// Describes the state of a database at `log_id`, if it can be captured now.
    pub(super) fn start_export(
        &mut self,
        node: &NodeContext,
        log_id: LogId,
    ) -> Option<SnapshotMeta> {
        let is_complete = node.core.applied().index >= self.first && !node.core.is_installing();
        if self.capturing || self.must_wait(node.now) || !is_complete {
            return None;
        }
        self.capturing = true;
        let system = node.core.membership_at(log_id.index).encode();
        Some(SnapshotMeta { log_id, system, size_bytes: 0 })
    }

    pub(super) fn end_capture(&mut self) {
        (self.capturing, self.permit) = (false, None);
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
        let max_age = Some(config.snapshot_after_time).filter(|max_age| !max_age.is_zero())?;
        let time = max_age.saturating_sub(now.saturating_duration_since(self.taken_at));
        Some(time.max(self.not_before.saturating_duration_since(now)))
    }

    /// Keeps the permission for the current snapshot until it is taken. Without one, the snapshot
    /// is postponed to a later turn, and this returns `false`.
    pub(super) fn keep_permit(&mut self, permit: Option<SnapshotPermit>) -> bool {
        self.capturing = permit.is_some();
        self.permit = permit;
        self.capturing
    }

    /// Schedules the next snapshot. `core` does not know the last one yet.
    pub(super) fn taken(&mut self, now: Instant, core: &Core, config: &Config) {
        self.end_capture();
        (self.taken_at, self.replace_at, self.transfer_began_at) = (now, None, None);
        self.store_succeeded();
        self.not_before = now + config.min_snapshot_interval + self.jitter(core, config);
    }

    /// Schedules a snapshot that replaces an unreadable one, also without new commands. The first
    /// one is due at once. The pauses then grow, because the disk may damage all of them. Returns
    /// `false` if one is scheduled already.
    pub(super) fn replace_unreadable(&mut self, now: Instant) -> bool {
        if self.must_replace() {
            return false;
        }
        let pause = (self.unreadable > 0).then(|| retry_delay(self.seed, self.unreadable));
        self.replace_at = Some(now + pause.unwrap_or_default());
        self.unreadable = self.unreadable.saturating_add(1);
        true
    }

    /// Records that a whole snapshot was read.
    pub(super) fn was_readable(&mut self) {
        self.unreadable = 0;
    }

    pub(super) fn must_replace(&self) -> bool {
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
    pub(super) fn retry_soon(&mut self, now: Instant) {
        self.retry_at = self.retry_at.map(|at| at.min(now));
    }

    /// Returns the time since the last snapshot, or since the start.
    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.taken_at)
    }

    pub(crate) fn store_succeeded(&mut self) {
        (self.failures, self.retry_at, self.unsynced_since) = (0, None, None);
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

    /// Returns whether `behind` commands since the newest snapshot are enough for another one. The
    /// default of each threshold is only a minimum, while any other value is obeyed.
    fn is_threshold_reached(
        &self,
        behind: u64,
        source: &Source,
        core: &Core,
        config: &Config,
    ) -> bool {
        let has_enough_entries = match config.snapshot_after_entries {
            0 => return false,
            DEFAULT_SNAPSHOT_ENTRIES => {
                config.limits.max_commands_after_snapshot.is_exceeded(behind + 1)
                    && !self.is_log_cheap(source, core, config)
            }
            entries => behind >= entries,
        };
        has_enough_entries
            || match config.snapshot_after_bytes {
                0 => false,
                DEFAULT_SNAPSHOT_BYTES => {
                    // Each turn passes here, and the size of the whole log needs no search.
                    core.log_bytes() >= DEFAULT_SNAPSHOT_BYTES
                        && core.bytes_since_snapshot() >= DEFAULT_SNAPSHOT_BYTES
                        && !self.is_log_cheap(source, core, config)
                }
                bytes => core.bytes_since_snapshot() >= bytes,
            }
    }

    /// Returns whether the next snapshot waits for a transfer. The limit counts from its start,
    /// because a large state may have a longer log already then.
    fn is_postponed(&mut self, need: SnapshotNeed, core: &Core, config: &Config) -> bool {
        let SnapshotNeed::Postponed(max) = need else {
            self.transfer_began_at = None;
            return false;
        };
        let bytes = core.bytes_since_snapshot();
        let began_at = *self.transfer_began_at.get_or_insert(bytes);
        bytes < began_at.min(config.max_log_bytes / 2).saturating_add(max)
    }

    fn jitter(&mut self, core: &Core, config: &Config) -> Duration {
        let taken = core.snapshot().map_or(0, |meta| meta.log_id.index);
        let interval = config.min_snapshot_interval;
        if self.jitter.0 != (taken, interval) {
            let part = fastrand::Rng::with_seed(self.seed ^ taken).f64();
            self.jitter = ((taken, interval), interval.mul_f64(part));
        }
        self.jitter.1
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
