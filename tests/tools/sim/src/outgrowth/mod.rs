//! The options of runs whose state outgrows the disks. `run/outgrowth.rs` has the steps.

mod actors;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::options::{DiskKind, Kind, Options};
use crate::random::{Stream, one_in, pick, stream};

/// How the disks become full, and what the operator does about it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Outgrowth {
    /// The only server with a small volume, or `None` if all volumes are small.
    pub only_small: Option<u64>,
    /// The bytes that the state gains for each byte of a command.
    pub growth_factor: u64,
    /// Whether another program takes the rest of the small volumes, and never returns it.
    pub has_foreign_files: bool,
    /// Whether all servers lose their power while the disks are full.
    pub has_power_failure: bool,
    /// The time from the operator's first step to a crash of the leader, in milliseconds.
    pub crash_after_ms: Option<u64>,
    /// What the operator does.
    pub remedy: Remedy,
}

/// A way out of full disks.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Remedy {
    /// A command deletes the data, if necessary after `allow_cleanup`.
    Delete,
    /// Larger servers replace the small ones, or the group moves to larger hosts.
    Move,
    /// The group is removed. Without groups, this is `Move`.
    Remove,
}

impl Options {
    /// Draws the options of a short run whose state outgrows the disks.
    #[must_use]
    pub fn outgrown(seed: u64) -> Self {
        let mut rng = stream(!seed, Stream::Outgrowth);
        let mut options = loop {
            let drawn = Self::quick(rng.u64(..));
            if drawn.outgrowth.is_some() {
                break Self { seed, ..drawn };
            }
        };

        // These faults take long, or often leave a cluster that is not healthy.
        options.switch_off(&[Kind::BitFlip, Kind::Overload, Kind::Upgrade, Kind::Wipe]);
        options.faults_ms /= 5;
        options
    }

    /// Lets the state outgrow the disks in some runs with files. All other runs stay the same.
    pub(crate) fn draw_outgrowth(&mut self) {
        let mut rng = stream(self.seed, Stream::Outgrowth);
        let compacts_files = self.disk == DiskKind::Bytes && self.snapshot_after > 0;
        let carries_large_states = self.bytes_per_second == 0 && self.queue_bytes > 1 << 20;
        if !compacts_files || !carries_large_states || !self.batches || !one_in(&mut rng, 5) {
            return;
        }

        let mut outgrowth = self.draw_way_out(&mut rng);
        // A database that grows faster than the log needs a larger reserve than these disks have.
        if self.database {
            outgrowth.growth_factor = 1;
        }
        self.outgrowth = Some(outgrowth);
        if outgrowth.remedy == Remedy::Move {
            self.spares = self.spares.max(1);
        }
        if rng.bool() {
            self.trailing = kontiki::Config::default().trailing_entries;
        }

        self.disks.is_small = true;
        self.segment_bytes = self.segment_bytes.min(64 << 10);
        self.command_bytes = self.command_bytes.min(2_000);

        // Without any free byte, the way out depends on the reserve of the log. That of a tiny
        // segment holds only two membership changes.
        if outgrowth.has_foreign_files {
            self.segment_bytes = 128 << 10;
        }
    }

    fn draw_way_out(&self, rng: &mut Rng) -> Outgrowth {
        let remedy = if self.groups > 0 {
            pick(rng, &[Remedy::Delete, Remedy::Move, Remedy::Remove])
        } else if self.witness {
            Remedy::Delete
        } else {
            pick(rng, &[Remedy::Delete, Remedy::Move])
        };

        Outgrowth {
            only_small: one_in(rng, 3).then(|| rng.u64(1..=self.voters)),
            growth_factor: pick(rng, &[1, 2]),
            // A deletion needs space for its command, and for the snapshot after it.
            has_foreign_files: remedy != Remedy::Delete && rng.bool(),
            has_power_failure: one_in(rng, 3),
            crash_after_ms: one_in(rng, 4).then(|| rng.u64(..2 * self.election_ms())),
            remedy,
        }
    }
}
