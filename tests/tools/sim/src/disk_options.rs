//! The disks of a run, and the settings that concern them.

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::options::{DiskKind, Kind, Options};
use crate::random::{Stream, one_in, stream};

/// The options of simulated files. Only scrubbing also applies to stores of objects.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[non_exhaustive]
#[serde(default)]
pub struct DiskOptions {
    /// The volume of each server has space for its state and a short log, until the end of the run.
    pub is_small: bool,
    /// `Config::fsync_watermark`.
    pub fsync_watermark: bool,
    /// `Config::scrub_every` in election timeouts. 0 keeps the default.
    pub scrub_timeouts: u32,
    /// Commands contain bytes that look like records of the log.
    pub has_lookalikes: bool,
    /// A release up to 0.1.3 has begun the logs of the founders.
    pub has_old_logs: bool,
}

impl Options {
    /// Draws the options of the disks, and adapts the sizes of commands and segments to them.
    pub(crate) fn draw_disks(&mut self) {
        let mut rng = stream(self.seed, Stream::Disks);
        self.disks = DiskOptions {
            is_small: one_in(&mut rng, 4),
            fsync_watermark: one_in(&mut rng, 4),
            // The interval of scrubbing, in election timeouts. 0 keeps the default.
            scrub_timeouts: if one_in(&mut rng, 4) || self.has(Kind::BitFlip) { 10 } else { 0 },
            has_lookalikes: one_in(&mut rng, 3),
            has_old_logs: one_in(&mut rng, 3),
        };

        // Larger commands need simulated files, and links without a bandwidth limit.
        if self.disk != DiskKind::Bytes || self.bytes_per_second > 0 {
            return;
        }
        if self.disks.has_lookalikes {
            // Make room for padding that looks like log records, which must not confuse recovery.
            self.command_bytes = self.command_bytes.max(200);
        }
        if self.disks.is_small {
            self.fill_small_disks(&mut rng);
        } else {
            self.draw_large_segments(&mut rng);
        }
    }

    /// Lets small disks run full, through large commands and, in some runs, rare snapshots.
    fn fill_small_disks(&mut self, rng: &mut Rng) {
        self.command_bytes = 2_000;
        // Snapshots must not be off (0), because only log compaction frees space.
        if self.snapshot_after == 0 || (!self.database && rng.bool()) {
            self.snapshot_after = 1_000;
        }
    }

    /// Gives some runs large log segments, and 20 kB in each burst of commands to fill them. Only
    /// large segments are fsynced in steps, and always kept for reuse.
    fn draw_large_segments(&mut self, rng: &mut Rng) {
        let permits_large_commands =
            self.is_fast() && self.queue_bytes > 1 << 20 && self.groups == 0;
        if permits_large_commands && one_in(rng, 4) {
            self.segment_bytes = 1 << 20;
            self.command_bytes = 20_000 / self.burst;
        }
    }

    /// Returns the size of a small volume, if the run has any. Only an outgrowth exceeds it.
    pub(crate) fn volume_bytes(&self) -> Option<u64> {
        let is_limited =
            self.disks.is_small && self.disk == DiskKind::Bytes && self.snapshot_after > 0;
        // The third copy is a backup on its way through the log.
        let usual_bytes = (3 + self.groups) * self.max_snapshot_bytes() + 150_000;
        // One host may get all groups. The guide demands two snapshots and 4 kB for each, and the
        // catalog needs 2 kB.
        let min_bytes = self.groups * (2 * self.max_snapshot_bytes() + 6_000) + 60_000;
        is_limited.then_some(usual_bytes.max(min_bytes))
    }

    /// Returns the largest size of a snapshot that the usual clients cause.
    pub(crate) fn max_snapshot_bytes(&self) -> u64 {
        let sessions = self.sessions.map_or(0, |sessions| 2 * sessions.max_response_bytes + 5_000);
        self.state_bytes as u64 + sessions + 3_000
    }

    /// Returns whether a server may lack space for its log.
    pub(crate) fn has_full_disks(&self) -> bool {
        self.volume_bytes().is_some()
            || (self.disk == DiskKind::Bytes && self.has(Kind::DiskFailure))
    }
}
