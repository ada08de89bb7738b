//! The time during which a leader can confirm reads without messages. The voters promise it in
//! `src/core/promises.rs`.

use std::time::{Duration, Instant};

use crate::core::{Core, LeaseGrant};

/// The lease of a leader. It begins with a read round in which a quorum has promised to elect no
/// other leader for some time.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    last_round: Option<StartedRound>,
    current: Option<CurrentLease>,
}

#[derive(Debug)]
struct StartedRound {
    number: u64,
    began: Instant,
}

#[derive(Debug)]
struct CurrentLease {
    since: Instant,
    duration: Duration,
    grant: LeaseGrant,
}

/// What a leader may do with its lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum LeaseState {
    Expired,
    /// The lease is valid, but should be renewed.
    Ending,
    Valid,
}

impl Lease {
    pub(crate) fn round_started(&mut self, round: u64, now: Instant) {
        self.last_round = Some(StartedRound { number: round, began: now });
    }

    /// Starts or renews the lease, if `grant` belongs to the last read round.
    pub(crate) fn granted(&mut self, grant: LeaseGrant) {
        if let Some(round) = &self.last_round
            && round.number == grant.round
        {
            // The voters may have made their promises at any time since the round began.
            let since = round.began;
            let duration = grant.promise.mul_f64(1.0 - MAX_DRIFT);
            self.current = Some(CurrentLease { since, duration, grant });
        }
    }

    /// Returns the state of the lease. `now` must not be earlier than the reads to confirm.
    pub(crate) fn state(&self, now: Instant, core: &Core) -> LeaseState {
        let Some(lease) = &self.current else { return LeaseState::Expired };
        let is_same_term = lease.grant.term == core.term();
        let is_same_membership = lease.grant.membership == core.membership().index();
        if !core.may_use_lease() || !is_same_term || !is_same_membership {
            return LeaseState::Expired;
        }

        let age = now.saturating_duration_since(lease.since);
        if age >= lease.duration {
            LeaseState::Expired
        } else if age >= lease.duration / 2 {
            LeaseState::Ending
        } else {
            LeaseState::Valid
        }
    }
}

/// The maximum difference between the speeds of two clocks.
const MAX_DRIFT: f64 = 0.2;
