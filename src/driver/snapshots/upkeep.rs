//! The state of scrubbing, and of the compactions that full disks and corrupt files cause.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::results::SaveError;
use crate::common::id::LogId;
use crate::driver::context::NodeContext;

pub(super) struct Upkeep {
    /// Whether the next snapshot should be taken at once.
    pub(super) wants_snapshot: bool,
    /// Whether the log must lose all entries that the newest snapshot contains.
    pub(super) must_compact: bool,
    /// Whether this full follower removes its entries to make room for the state of the leader.
    pub(super) needs_room_to_receive: bool,
    /// Whether commands had no space at the last tick.
    pub(super) was_short: bool,
    pub(super) pruning: Pruning,
    /// Whether snapshots before the newest one may exist.
    pub(super) has_older: bool,
    /// What the last snapshot had written when it failed. The state has at least this size.
    pub(super) failed_bytes: u64,
    /// The number of snapshots in a row that have found the disk full.
    pub(super) full_disk_failures: u32,
    /// The newest corrupt snapshot that may still exist.
    pub(super) corrupt: Option<LogId>,
    /// Whether the status shows corrupt files.
    pub(super) reports_corruption: bool,
    /// `None` during a pass, and if scrubbing is off.
    pub(super) next_scrub: Option<Instant>,
    /// The earliest time at which the state is offered to full followers.
    pub(super) next_relief: Instant,
    rng: fastrand::Rng,
}

/// The removal of all snapshots but the newest one.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Pruning {
    /// This snapshot is readable, and no older one exists.
    Done(LogId),
    NotBefore(Instant),
    Running,
}

impl Upkeep {
    pub(super) fn new(node: &NodeContext, seed: u64) -> Self {
        let mut upkeep = Self {
            wants_snapshot: false,
            must_compact: false,
            needs_room_to_receive: false,
            was_short: false,
            pruning: Pruning::NotBefore(node.now),
            has_older: true,
            failed_bytes: 0,
            full_disk_failures: 0,
            corrupt: None,
            reports_corruption: false,
            next_scrub: None,
            next_relief: node.now,
            rng: fastrand::Rng::with_seed(seed),
        };
        upkeep.schedule_scrub(node);
        upkeep
    }

    /// Draws the time of the next pass, so that servers and groups do not read at the same moment.
    pub(super) fn schedule_scrub(&mut self, node: &NodeContext) {
        let jitter = self.rng.f64() / 2.0;
        let pause = node.env.config.scrub_every.mul_f64(1.0 - jitter);
        self.next_scrub = (!pause.is_zero()).then(|| node.now + pause);
    }

    pub(super) fn reset_after_snapshot(&mut self, node: &NodeContext) {
        node.shared.written_bytes.store(0, Ordering::Relaxed);
        self.wants_snapshot = false;
        self.failed_bytes = 0;
        self.full_disk_failures = 0;
    }

    pub(super) fn snapshot_failed(&mut self, node: &NodeContext, error: &SaveError) {
        let written = node.shared.written_bytes.swap(0, Ordering::Relaxed);
        self.failed_bytes = self.failed_bytes.max(written);

        match error {
            SaveError::Store(error) if error.is_disk_full() => self.full_disk_failures += 1,
            _ => self.full_disk_failures = 0,
        }
    }

    pub(super) fn snapshot_restored(&mut self) {
        self.has_older = false;
        self.failed_bytes = 0;
        self.full_disk_failures = 0;
    }

    /// Returns whether the last snapshot did not fit on the disk.
    pub(super) fn lacks_space(&self) -> bool {
        self.full_disk_failures > 0
    }

    pub(super) fn is_busy(&self) -> bool {
        self.wants_snapshot || self.must_compact || self.reports_corruption
    }
}
