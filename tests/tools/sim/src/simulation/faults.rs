//! The options and the faults of a short run.
//!
//! Each round has every kind of fault, in random order, so that no seed passes without them.

use fastrand::Rng;

use crate::kinds::Kind;
use crate::options::Options;
use crate::plan::{Fault, Moment, Plan, Target, Timed};
use crate::random::{Stream, stream};
use crate::sessions::SessionOptions;

pub(super) fn draw(seed: u64, rounds: u8) -> (Options, Plan) {
    let mut rng = stream(seed, Stream::Plan);
    let all: Vec<Fault> = (0..rounds).flat_map(|_| draw_round(&mut rng)).collect();
    let timed = |(slot, fault)| Timed { at_ms: slot * SLOT_MS + rng.u64(..SLOT_MS / 4), fault };
    // The first commands come before the first fault.
    let faults: Vec<Timed> = (1..).zip(all).map(timed).collect();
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
        // Servers that return need a snapshot.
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

fn draw_round(rng: &mut Rng) -> [Fault; 6] {
    let [a, b, c] = [(); 3].map(|()| rng.u64(1..=SERVERS));
    // Some outages end before the others notice them, and some overlap with the next fault.
    let mut outage = || rng.u64(10..SLOT_MS);
    let mut faults = [
        Fault::Crash { target: Target::Leader, down_ms: outage() },
        Fault::CrashAfter { server: a, moment: Moment::Acknowledged, down_ms: outage() },
        Fault::CrashAll { down_ms: outage() / 4 },
        Fault::Isolate { target: Target::Leader, ms: SLOT_MS / 2 + outage() / 2 },
        Fault::Restart { target: Target::Server(b), down_ms: outage() },
        Fault::Split { side: vec![c], ms: outage() },
    ];
    rng.shuffle(&mut faults);
    faults
}

const SERVERS: u64 = 3;
/// The average time between two faults, in milliseconds. It is long enough for an election.
const SLOT_MS: u64 = 1_500;
