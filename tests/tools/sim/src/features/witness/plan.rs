//! The options and faults of a run with a witness.

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::features::Feature;
use crate::options::{DiskKind, Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, stream};

/// A fault of one of two servers, or of their witness.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum WitnessFault {
    /// The server loses its power.
    Crash,
    /// The servers cannot reach each other.
    CutLink,
    /// The server cannot reach the store.
    CutStore,
    /// The server can reach neither the other one nor the store.
    Isolate,
    /// The object is deleted.
    LoseObject,
    /// The process is suspended.
    Pause,
    /// An operator makes this learner the third voter instead of the witness.
    Promote,
    /// An operator removes the witness, and adds a new one later.
    Remove,
    /// An old copy replaces the object while one server works alone.
    RestoreObject,
    /// Operations of the server take about as long as it waits for them.
    SlowStore,
    /// The disk of the server does not respond.
    Stall,
    /// The disk does not respond, and then the server loses its power.
    StallAndCrash,
    /// The server gets the leadership.
    Transfer,
    /// The share is not mounted, so the server finds a directory of its own instead of the store.
    Unmount,
    /// The server restarts without its network, and finds the first record below the mount point.
    UnmountAboveCopy,
}

impl Options {
    /// Draws the options of a short run with two servers and a witness.
    #[must_use]
    pub fn for_witness(seed: u64) -> Self {
        let mut rng = stream(seed, Stream::Witness);
        let mut options = Self {
            seed,
            witness: true,
            voters: 2,
            election_ticks: rng.choice([10, 20]).unwrap_or(10),
            think_ms: rng.choice([100, 300]).unwrap_or(100),
            snapshot_after: rng.choice([10, 200]).unwrap_or(10),
            // The number of entries that stay in the log after a compaction.
            trailing: rng.choice([0, 50]).unwrap_or(0),
            segment_bytes: 16 << 10,
            loss_ppm: rng.choice([0, 0, 10_000, 100_000]).unwrap_or(0),
            duplication_ppm: rng.choice([0, 50_000]).unwrap_or(0),
            delay_us: rng.choice([1_000, 20_000, 60_000]).unwrap_or(1_000),
            disk: rng.choice([DiskKind::Bytes, DiskKind::Objects]).unwrap_or_default(),
            // The servers find each other with a list of addresses.
            has_list: true,
            batches: true,
            clients: 3,
            faults_ms: 16_000,
            // The faults of the pair replace most of the usual ones.
            fault_every_ms: 8_000,
            kinds: KINDS.into(),
            is_short: true,
            ..Self::default()
        };

        // Draw the distance between the two servers, and the defects of the witness's store.
        options.draw_pair(&mut rng);
        // Draw only features that add neither servers nor kinds of faults.
        options.draw_features(&Feature::OF_STATE);

        // A third of the runs also change the members.
        if rng.u8(..3) == 0 {
            options.spares = 1;
            options.fault_every_ms = 2_000;
            options.kinds.insert(Kind::Membership);
        }
        options
    }

    /// Draws the store, and puts some pairs into distant regions.
    pub(super) fn draw_pair(&mut self, rng: &mut Rng) {
        if rng.u8(..8) == 0 && self.is_fast() {
            self.min_delay_us = self.election_ms() * rng.u64(130..260);
            self.delay_us = self.min_delay_us + 1_000;
        }

        self.store_ignores_conditions = rng.u8(..40) == 0;
        let percent = rng.choice([0, 10, 30]).unwrap_or_default();
        self.store_fault_percent = if self.store_ignores_conditions { 0 } else { percent };
    }
}

/// Draws the faults of two voters and their witness. The faults come in one or two dense series,
/// and last a few election timeouts each, about as long as the timeouts of the witness.
pub(super) fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::WitnessFaults);
    let common = permitted_faults(&COMMON, options);
    let rare = permitted_faults(&RARE, options);
    let election_ms = options.election_ms();

    let mut faults = Vec::new();
    let mounts_late = rng.u8(..8) == 0;
    if mounts_late {
        // One server starts before the network share that stores the witness is mounted.
        let server = rng.u64(1..=2);
        let for_ms = rng.u64(..8 * election_ms);
        let fault = WitnessFault::Unmount;
        faults.push(Timed { at_ms: 0, fault: Fault::Witness { server, fault, for_ms } });
    }

    let mut series_starts = vec![0];
    if !options.is_short {
        series_starts.push(rng.u64(..options.faults_ms.max(1)));
    }
    for mut at_ms in series_starts {
        for _ in 0..rng.u8(4..16) {
            at_ms += rng.u64(..3 * election_ms);
            let is_rare = rng.u8(..12) == 0;
            let candidates = if is_rare { &rare } else { &common };
            let server = rng.u64(options.servers());
            let fault = candidates[rng.usize(..candidates.len())];
            let for_ms = rng.u64(1..5 * election_ms);
            faults.push(Timed { at_ms, fault: Fault::Witness { server, fault, for_ms } });
        }
    }

    faults.retain(|timed| timed.at_ms < options.faults_ms);
    faults
}

/// Returns the faults of a table for which the run has all required kinds.
fn permitted_faults(table: &[(WitnessFault, &[Kind])], options: &Options) -> Vec<WitnessFault> {
    table
        .iter()
        .filter(|(_, kinds)| kinds.iter().all(|kind| options.has(*kind)))
        .map(|(fault, _)| *fault)
        .collect()
}

/// The kinds of faults in the short runs.
const KINDS: [Kind; 6] =
    [Kind::Crash, Kind::Message, Kind::Partition, Kind::Pause, Kind::SlowDisk, Kind::Transfer];
/// The faults, each with the kinds that a run must have for it.
const COMMON: [(WitnessFault, &[Kind]); 13] = [
    (WitnessFault::Crash, &[Kind::Crash]),
    (WitnessFault::Crash, &[Kind::Crash]),
    (WitnessFault::Crash, &[Kind::Crash]),
    (WitnessFault::CutLink, &[Kind::Partition]),
    (WitnessFault::CutLink, &[Kind::Partition]),
    (WitnessFault::CutStore, &[]),
    (WitnessFault::Isolate, &[Kind::Partition]),
    (WitnessFault::Pause, &[Kind::Pause]),
    (WitnessFault::SlowStore, &[]),
    (WitnessFault::Stall, &[Kind::SlowDisk]),
    (WitnessFault::StallAndCrash, &[Kind::Crash, Kind::SlowDisk]),
    (WitnessFault::Transfer, &[Kind::Transfer]),
    (WitnessFault::Unmount, &[]),
];
const RARE: [(WitnessFault, &[Kind]); 5] = [
    (WitnessFault::LoseObject, &[]),
    (WitnessFault::Promote, &[Kind::Membership]),
    (WitnessFault::Remove, &[]),
    (WitnessFault::RestoreObject, &[Kind::Crash]),
    (WitnessFault::UnmountAboveCopy, &[Kind::Crash, Kind::Partition]),
];
