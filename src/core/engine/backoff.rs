//! Lets elections complete although an fsync takes longer than an election timeout.
//!
//! An election needs two fsyncs in a row: first the candidate's, then a voter's. A server that
//! campaigns again before both have ended destroys the election. So each term without a leader
//! doubles the wait. Pre-votes change no term, so a server that was cut off does not back off.
//!
//! The wait only delays the campaigns of a server that knows no leader. It affects neither votes
//! nor leases.

#[derive(Debug, Default)]
pub(super) struct ElectionBackoff {
    term: u64,
    /// The number of terms that have begun since this server knew a leader.
    elections: u32,
    /// The ticks before the usual timeout begins.
    wait: usize,
}

/// The state of a server without a leader, at a tick.
pub(super) struct Election {
    pub(super) term: u64,
    pub(super) is_candidate: bool,
    pub(super) is_vote_durable: bool,
    /// The randomized election timeout, in ticks.
    pub(super) timeout: usize,
    /// The configured election timeout.
    pub(super) election_ticks: usize,
}

impl ElectionBackoff {
    /// Returns the state of a server that starts, or knows the leader of `term`.
    pub(super) fn new(term: u64) -> Self {
        Self { term, ..Self::default() }
    }

    /// Counts a tick. Returns whether the election timeout must stand still.
    pub(super) fn tick(&mut self, election: &Election) -> bool {
        // Each further term without a leader doubles the sum of the wait and the timeout.
        if self.term != election.term {
            self.term = election.term;
            self.wait = ((1 << self.elections) - 1) * election.timeout;
            self.elections = (self.elections + 1).min(MAX_DOUBLINGS);
        }

        if election.is_vote_durable {
            let is_waiting = self.wait > 0;
            self.wait = self.wait.saturating_sub(1);
            return is_waiting;
        }

        // A candidate sends its requests only when its own vote is durable. The voters probably
        // have equally slow disks, and may have to complete another write first, so each tick
        // of this fsync adds two ticks to the wait.
        let max_timeouts = MAX_DISK_TIMEOUTS << self.elections.saturating_sub(1);
        if election.is_candidate && self.wait < max_timeouts * election.election_ticks {
            self.wait += 2;
        }
        true
    }
}

/// A server waits at most eight times as long as usual.
const MAX_DOUBLINGS: u32 = 3;
/// The election timeouts that a candidate adds at most because its own disk was slow. Failed
/// elections double this, too, or all votes of very slow disks would arrive too late.
const MAX_DISK_TIMEOUTS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(backoff: &mut ElectionBackoff, term: u64, fsync_ticks: usize) -> usize {
        let election = |tick| Election {
            term,
            is_candidate: true,
            is_vote_durable: tick >= fsync_ticks,
            timeout: 15,
            election_ticks: 10,
        };
        (0..1_000).take_while(|tick| backoff.tick(&election(*tick))).count() - fsync_ticks
    }

    #[test]
    fn only_failed_real_elections_double_the_wait_up_to_a_limit() {
        let mut backoff = ElectionBackoff::new(1);
        let waits = [1, 1, 2, 3, 3, 4, 5, 6].map(|term| wait(&mut backoff, term, 0));
        assert_eq!(waits, [0, 0, 0, 15, 0, 45, 105, 105]);
    }

    #[test]
    fn candidate_with_a_slow_disk_waits_for_those_of_the_voters() {
        assert_eq!([30, 500].map(|ticks| wait(&mut ElectionBackoff::new(1), 2, ticks)), [60, 80]);
        let mut backoff = ElectionBackoff::new(1);
        assert_eq!([2, 3, 4, 5].map(|term| wait(&mut backoff, term, 500)), [80, 161, 321, 321]);
    }
}
