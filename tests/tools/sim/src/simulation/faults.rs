//! The options and the faults of a short run.
//!
//! Each round has every kind of fault, in random order, so that no seed passes without them.

use fastrand::Rng;

use crate::kinds::Kind;
use crate::options::Options;
use crate::plan::{Fault, Moment, Plan, Target, Timed};
use crate::random::{Stream, stream};
use crate::sessions::SessionOptions;

/// Draws the options and the faults of the run with this seed.
pub(super) fn draw(seed: u64, rounds: u8) -> (Options, Plan) {
    let faults = draw_faults(seed, rounds);

    let mut rng = stream(seed, Stream::Options);
    let options = Options {
        seed,
        voters: SERVERS,
        clients: 3,
        think_ms: 150,
        // Commands that are proposed together share the work of the servers.
        burst: 8,
        unit_commands: 8,
        batches: true,
        fast_elections: true,
        faults_ms: (faults.len() as u64 + 1) * SLOT_MS,
        tick_ms: 100,
        election_ticks: 5,
        // Keep the log short, so that a server needs a snapshot after an outage.
        snapshot_after: rng.u64(10..30),
        trailing: rng.u64(..5),
        sessions: rng.bool().then(|| SessionOptions::draw_limits(&mut rng)),
        loss_ppm: rng.u32(..20_000),
        duplication_ppm: rng.u32(..20_000),
        kinds: [Kind::AimedCrash, Kind::Crash, Kind::Message, Kind::Partition, Kind::Restart]
            .into(),
        ..Options::default()
    };
    (options, Plan { faults })
}

/// Draws the faults of all rounds, and gives each a time slot of its own.
fn draw_faults(seed: u64, rounds: u8) -> Vec<Timed> {
    let mut rng = stream(seed, Stream::Plan);
    let mut faults = Vec::new();
    for _ in 0..rounds {
        faults.extend(draw_round(&mut rng));
    }

    // Slot 0 stays free, so that the first commands come before the first fault.
    let mut timed = Vec::new();
    for (slot, fault) in (1..).zip(faults) {
        let at_ms = slot * SLOT_MS + rng.u64(..SLOT_MS / 4);
        timed.push(Timed { at_ms, fault });
    }
    timed
}

fn draw_round(rng: &mut Rng) -> [Fault; 6] {
    let crashed = rng.u64(1..=SERVERS);
    let restarted = rng.u64(1..=SERVERS);
    let separated = rng.u64(1..=SERVERS);

    // Some outages end before the others notice them, and some overlap with the next fault.
    let mut outage = || rng.u64(10..SLOT_MS);
    let mut faults = [
        Fault::Crash { target: Target::Leader, down_ms: outage() },
        Fault::CrashAfter { server: crashed, moment: Moment::Acknowledged, down_ms: outage() },
        Fault::CrashAll { down_ms: outage() / 4 },
        Fault::Isolate { target: Target::Leader, ms: SLOT_MS / 2 + outage() / 2 },
        Fault::Restart { target: Target::Server(restarted), down_ms: outage() },
        Fault::Split { side: vec![separated], ms: outage() },
    ];
    rng.shuffle(&mut faults);
    faults
}

const SERVERS: u64 = 3;
/// The average time between two faults, in milliseconds. It is long enough for an election.
const SLOT_MS: u64 = 1_500;
