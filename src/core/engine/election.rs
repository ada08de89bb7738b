//! Computes the election jitter. The engine would otherwise use the randomness of the operating
//! system, and runs would not be reproducible.

use super::Core;

impl Core {
    /// Replaces the election timeout that the engine has drawn. Call this before each tick, because
    /// the engine uses the timeout only there.
    pub(super) fn fix_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let (id, term) = (raft.id, raft.term);
        let ticks = timeout_ticks(self.seed, id, term, self.attempt, self.election_ticks);
        raft.set_randomized_election_timeout(ticks);
    }
}

/// Returns the number of ticks without a leader until this node campaigns: at least `ticks_min` and
/// less than twice that.
///
/// The result depends only on the arguments, so it stays the same until the term changes. Pre-votes
/// do not change the term; `attempt` changes the result for them.
pub(super) fn timeout_ticks(
    seed: u64,
    id: u64,
    term: u64,
    attempt: u64,
    ticks_min: usize,
) -> usize {
    let mixed = [id, term, attempt].iter().fold(seed, |state, &part| splitmix(state ^ part));
    ticks_min + usize::try_from(mixed % ticks_min as u64).expect("below ticks_min")
}

pub(super) fn splitmix(x: u64) -> u64 {
    let z = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_in_range_and_differ() {
        let all: std::collections::BTreeSet<_> = (1..200)
            .map(|n| timeout_ticks(7, n % 5, n, n / 3, 20))
            .inspect(|ticks| assert!((20..40).contains(ticks)))
            .collect();
        assert_eq!(all.len(), 20, "every value of the range is drawn");
    }
}
