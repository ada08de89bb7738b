//! Streams of random numbers, which are derived from the seed of a run.

use fastrand::Rng;

/// The purpose of a random stream. The streams are independent, so that removing a fault does not
/// change the random numbers of other purposes.
#[derive(Clone, Copy)]
pub(crate) enum Stream {
    Options = 1,
    Plan = 2,
    Messages = 3,
    Workload = 4,
    Loop = 5,
    Canary = 6,
    Limits = 7,
    Resources = 8,
    UnknownPeers = 9,
    Comparisons = 12,
    Priorities = 13,
    Snapshots = 14,
    Autopilot = 15,
    Overload = 16,
    Names = 17,
    Application = 18,
    Secrets = 19,
    Pairs = 20,
    Recovery = 21,
    Minority = 22,
    Batches = 23,
    Units = 24,
    Groups = 25,
    GroupOperations = 26,
    Trials = 40,
    Images = 41,
    DroppedCalls = 42,
    RareDiskFaults = 43,
    Time = 44,
    Database = 45,
    DatabaseFaults = 46,
    LostDisks = 47,
    Losses = 48,
    Witness = 49,
    WitnessFaults = 50,
    WitnessStore = 51,
    List = 52,
    Features = 53,
    Upgrades = 54,
    LastingOutages = 55,
    DiskImages = 56,
    Restores = 57,
    Hosts = 58,
    Disks = 59,
    HalfBroken = 60,
    Evidence = 61,
    FastElections = 62,
    Drains = 63,
    OverloadOptions = 64,
    OverloadFaults = 65,
    LostResponses = 66,
    MachineLosses = 67,
    Outgrowth = 68,
    CorruptStates = 69,
    Distances = 70,
}

pub(crate) fn stream(seed: u64, stream: Stream) -> Rng {
    Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ ((stream as u64) << 56))
}

/// Returns zero, or a rate up to `max` with a logarithmic distribution.
pub(crate) fn log_uniform(rng: &mut Rng, max: u32) -> u32 {
    let bits = 32 - max.leading_zeros();
    let top = 1_u32 << rng.u32(1..=bits).min(31);
    if rng.u8(..3) == 0 { 0 } else { rng.u32(..top).min(max) }
}

/// Returns one of the values. A value that is listed several times is more likely.
pub(crate) fn pick<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

/// Returns `true` with a probability of one in `count`.
pub(crate) fn one_in(rng: &mut Rng, count: u8) -> bool {
    rng.u8(..count) == 0
}
