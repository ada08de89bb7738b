//! Overload that can outlast its cause (metastable failure): the state machines are slow, and the
//! clients retry. `crate::run` has the checks.

mod clients;
mod listener;

use serde::{Deserialize, Serialize};

pub(crate) use self::clients::{OpenLoop, Tally};
use crate::options::{Kind, Options};
use crate::plan::{Fault, Timed};
use crate::random::{Stream, one_in, pick, stream};

/// The load of clients in an open loop, and the event that lets it exceed the capacity.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Overload {
    /// The cause of the overload.
    pub trigger: Trigger,
    /// The duration of the trigger, in milliseconds.
    pub ms: u64,
    /// The number of commands that a state machine can apply in an election timeout.
    pub capacity: u32,
    /// The number of new linearizable reads in an election timeout.
    pub reads: u32,
    /// The share of the writers that drop their call after an election timeout, in percent.
    pub impatient_percent: u8,
    /// How often a client repeats a request that has failed.
    pub retries: u32,
    /// A fault in the second half of a spike.
    pub interference: Option<Interference>,
}

/// A fault that meets an overload.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Interference {
    /// A follower is cut off, and must then catch up under load.
    IsolatedFollower,
    /// The leader is paused, so the others elect a new one.
    PausedLeader,
    /// An operator transfers the leadership.
    Transfer,
}

/// The cause of an overload.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Trigger {
    /// No server reaches another one, and waiting requests can take all file descriptors.
    Outage,
    /// The new commands are this multiple of the capacity.
    Spike(u32),
}

impl Options {
    /// Adds an overload to some runs.
    pub(crate) fn draw_overload(&mut self) {
        let mut rng = stream(self.seed, Stream::OverloadOptions);
        if !one_in(&mut rng, 8) {
            return;
        }
        self.kinds.insert(Kind::Overload);

        // A low limit on pending requests prevents every backlog.
        if !one_in(&mut rng, 4) {
            self.waiting_requests = Self::default().waiting_requests;
        }
        // The load of a run is too low to reach the default of this limit in an outage.
        if self.has(Kind::Partition) {
            self.limits.insert("max_leaderless_calls".to_owned(), rng.usize(2..=8));
        }
    }
}

/// Draws the overload of a run. There is only one, because it needs many requests.
pub(crate) fn draw(options: &Options) -> Option<Timed> {
    if !options.has(Kind::Overload) {
        return None;
    }

    let mut rng = stream(options.seed, Stream::OverloadFaults);
    let (trigger, ms) = if options.has(Kind::Partition) && !one_in(&mut rng, 4) {
        // The transport needs a few seconds to give up its connections.
        let closing_ms = if options.network.is_streams() { rng.u64(..8_000) } else { 0 };
        (Trigger::Outage, closing_ms + rng.u64(2..=24) * options.election_ms())
    } else {
        (Trigger::Spike(rng.u32(2..=5)), rng.u64(2..=10) * options.election_ms())
    };

    let overload = Overload {
        trigger,
        ms,
        capacity: pick(&mut rng, &[12, 20, 32]),
        reads: pick(&mut rng, &[2, 4, 16]),
        impatient_percent: pick(&mut rng, &[0, 50, 100]),
        retries: pick(&mut rng, &[0, 2, 5, 5]),
        interference: rng.choice(INTERFERENCES).filter(|_| rng.bool()),
    };
    Some(Timed { at_ms: rng.u64(..options.faults_ms.max(1)), fault: Fault::Overload(overload) })
}

const INTERFERENCES: [Interference; 3] =
    [Interference::IsolatedFollower, Interference::PausedLeader, Interference::Transfer];
