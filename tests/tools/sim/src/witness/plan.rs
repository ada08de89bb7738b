//! The options and faults of a run with a witness.

use serde::{Deserialize, Serialize};

use crate::options::Options;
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
        Self {
            seed,
            witness: true,
            voters: 2,
            election_ticks: rng.choice([10, 20]).unwrap_or(10),
            think_ms: rng.choice([100, 300]).unwrap_or(100),
            lease_reads: rng.bool(),
            snapshot_after: rng.choice([10, 200]).unwrap_or(10),
            trailing: rng.choice([0, 50]).unwrap_or(0),
            segment_bytes: 16 << 10,
            loss_ppm: rng.choice([0, 0, 10_000, 100_000]).unwrap_or(0),
            duplication_ppm: rng.choice([0, 50_000]).unwrap_or(0),
            delay_us: rng.choice([1_000, 20_000, 60_000]).unwrap_or(1_000),
            is_short: true,
            ..Self::default()
        }
    }
}

pub(crate) fn draw_witness_faults(options: &Options) -> Vec<Timed> {
    use WitnessFault::{
        Crash, CutLink, CutStore, Isolate, LoseObject, Pause, Remove, RestoreObject, SlowStore,
        Stall, StallAndCrash, Transfer, Unmount, UnmountAboveCopy,
    };
    let mut rng = stream(options.seed, Stream::WitnessFaults);
    let (timeout, mut at_ms) = (options.tick_ms * options.election_ticks, 0);
    let common = [
        Crash,
        Crash,
        Crash,
        CutLink,
        CutLink,
        CutStore,
        Isolate,
        Pause,
        SlowStore,
        Stall,
        StallAndCrash,
        Transfer,
        Unmount,
    ];
    let rare = [LoseObject, Remove, RestoreObject, UnmountAboveCopy];
    let count = rng.usize(4..16);
    let draw = |_| {
        at_ms += rng.u64(..3 * timeout);
        let kinds = if rng.u8(..12) == 0 { &rare[..] } else { &common[..] };
        let (server, fault) = (rng.u64(1..=2), kinds[rng.usize(..kinds.len())]);
        Timed { at_ms, fault: Fault::Witness { server, fault, for_ms: rng.u64(1..5 * timeout) } }
    };
    let mut faults: Vec<Timed> = (0..count).map(draw).collect();
    if rng.u8(..8) == 0 {
        // The share is mounted only after the leader has created the object.
        let (server, for_ms) = (rng.u64(1..=2), rng.u64(..8 * timeout));
        faults.insert(
            0,
            Timed { at_ms: 0, fault: Fault::Witness { server, fault: Unmount, for_ms } },
        );
    }
    faults
}
