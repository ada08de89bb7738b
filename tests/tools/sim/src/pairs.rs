//! Features of the library, and the faults that are dangerous for them. Random options rarely
//! combine both at a high rate, so a quarter of the seeds does it on purpose.

use std::fmt;

use fastrand::Rng;

use crate::kinds::Kind;
use crate::options::Options;
use crate::sessions::SessionOptions;

/// A feature, and a kind of fault that is dangerous for it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Pair(Feature, Kind);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Feature {
    Autopilot,
    Comparisons,
    ExactlyOnce,
    LargeSnapshots,
    Leases,
    Restarts,
    Restorations,
    Upgrades,
}

impl Pair {
    /// Returns all pairs.
    pub fn all() -> impl Iterator<Item = Self> {
        let pairs_of = |(feature, kinds): (Feature, &'static [Kind])| {
            kinds.iter().map(move |&kind| Self(feature, kind))
        };
        PAIRS.into_iter().flat_map(pairs_of)
    }

    /// Returns whether a run has this feature and this kind of fault.
    #[must_use]
    pub fn is_in(self, options: &Options) -> bool {
        let Self(feature, kind) = self;
        feature.is_on(options) && options.has(kind)
    }

    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let (feature, kinds) = PAIRS[rng.usize(..PAIRS.len())];
        Self(feature, kinds[rng.usize(..kinds.len())])
    }

    /// Switches off all other faults, and makes this one frequent.
    pub(crate) fn select(self, options: &mut Options, rng: &mut Rng) {
        let Self(feature, kind) = self;
        options.switch_off(&Kind::ALL);
        options.kinds.insert(kind);
        options.voters = options.voters.max(3);
        options.fault_every_ms = 1_500;
        options.faults_ms = options.faults_ms.min(60_000);
        feature.switch_on(options, rng);
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} with {:?}", self.0, self.1)
    }
}

impl Feature {
    fn is_on(self, options: &Options) -> bool {
        match self {
            Self::Autopilot => options.min_quorum.is_some(),
            Self::Comparisons => options.corrupts_state,
            Self::ExactlyOnce => options.sessions.is_some(),
            Self::LargeSnapshots => options.state_bytes >= LARGE && options.bytes_per_second > 0,
            Self::Leases => options.lease_reads,
            Self::Restarts => options.has(Kind::Restart),
            Self::Restorations => options.has(Kind::Restore),
            Self::Upgrades => options.has(Kind::Upgrade),
        }
    }

    /// Changes the options so that the run exercises this feature.
    fn switch_on(self, options: &mut Options, rng: &mut Rng) {
        match self {
            Self::Autopilot => {
                options.kinds.insert(Kind::Membership);
                // A removed server needs the whole state again, which slow links may not carry. 0
                // lifts the bandwidth limit.
                options.bytes_per_second = 0;
                // Let autopilot remove failed servers, down to this number of voters.
                options.min_quorum = Some(rng.u64(0..=options.voters));
            }
            Self::Comparisons => {
                options.compare_states = true;
                options.corrupts_state = true;
            }
            Self::ExactlyOnce => options.sessions = Some(SessionOptions::draw_limits(rng)),
            Self::LargeSnapshots => {
                // Sending a snapshot takes time, because it is large and the links are slow.
                options.state_bytes = LARGE;
                options.bytes_per_second = 1_000_000;
                options.queue_bytes = 1_000_000;
                // An append is neither tiny nor larger than a quarter of the queue.
                options.append_bytes = options.append_bytes.clamp(1_000, 250_000);
                // Compact the log so early that followers often need a snapshot.
                options.snapshot_after = rng.u64(5..50);
                options.trailing = rng.u64(0..10);
            }
            Self::Leases => options.lease_reads = true,
            Self::Restarts => {
                options.kinds.insert(Kind::Restart);
            }
            Self::Restorations => {
                options.kinds.insert(Kind::Restore);
            }
            Self::Upgrades => {
                options.kinds.insert(Kind::Upgrade);
            }
        }
    }
}

const PAIRS: [(Feature, &[Kind]); 8] = [
    (Feature::Autopilot, &[Kind::Crash, Kind::Partition, Kind::Pause, Kind::Transfer]),
    (Feature::Comparisons, &[Kind::Crash, Kind::Restore, Kind::Upgrade]),
    (
        Feature::ExactlyOnce,
        &[Kind::Application, Kind::Crash, Kind::Membership, Kind::Partition, Kind::Restore],
    ),
    (Feature::LargeSnapshots, &[Kind::Crash, Kind::Membership, Kind::Partition, Kind::Wipe]),
    (Feature::Leases, &[Kind::Clock, Kind::Partition, Kind::Pause, Kind::Transfer]),
    (Feature::Restarts, &[Kind::Application, Kind::Membership, Kind::Partition, Kind::Transfer]),
    (
        Feature::Restorations,
        &[Kind::Application, Kind::Crash, Kind::Membership, Kind::Partition, Kind::Transfer],
    ),
    (Feature::Upgrades, &[Kind::Crash, Kind::Membership, Kind::Partition, Kind::Restart]),
];
/// The size of a large state in bytes.
const LARGE: usize = 100_000;
