//! Counts idle ticks, and tracks the attempts to sleep. `wiring/idle.rs` has the reasons to stay
//! awake.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::common::id::{LogId, NodeId};

/// For how long a node was not in use, whether it sleeps, and the attempt of a leader to let its
/// group sleep.
#[derive(Debug, Default)]
pub(crate) struct Sleep {
    /// The time at which the node fell asleep.
    since: Option<Instant>,
    /// The number of ticks since the last use.
    idle_ticks: usize,
    /// The last entry at the last tick.
    last: LogId,
    attempt: Option<Attempt>,
    /// The number of the last attempt.
    last_number: u64,
    /// The number of attempts that have failed since the last use.
    failures: u32,
    /// The number of idle ticks at the end of the last attempt.
    idle_ticks_at_failure: usize,
}

/// The leader waits for the responses of the members.
#[derive(Debug)]
struct Attempt {
    /// The members that have not responded.
    pending: BTreeSet<NodeId>,
    /// The attempt fails after this number of ticks.
    ticks: usize,
}

impl Sleep {
    /// Numbers the attempts after `first_number`, which should differ for each process.
    pub(crate) fn new(first_number: u64) -> Self {
        Self { last_number: first_number, ..Self::default() }
    }

    /// Records a call or a request.
    pub(super) fn used(&mut self) {
        self.idle_ticks = 0;
        self.failures = 0;
        self.idle_ticks_at_failure = 0;
    }

    /// Counts the ticks without a use. `last` is the last entry of the log.
    pub(super) fn handle_tick(&mut self, last: LogId) {
        if self.last != last {
            self.used();
        }
        self.last = last;
        self.idle_ticks += 1;
    }

    /// Returns whether the leader should attempt to let its group sleep.
    pub(super) fn is_due(&self, election_ticks: usize, seed: u64) -> bool {
        // The pause doubles with each failed attempt.
        let backoff = match self.failures {
            0 => 0,
            failures => election_ticks << (failures - 1).min(MAX_DOUBLINGS),
        };
        let min_idle_ticks =
            (IDLE_TIMEOUTS * election_ticks).max(self.idle_ticks_at_failure + backoff);

        // Groups that became idle together should not make their attempts at the same time.
        let jitter = fastrand::Rng::with_seed(seed ^ self.last_number).usize(0..election_ticks);
        self.idle_ticks >= min_idle_ticks + jitter
    }

    /// Returns whether the node has not been in use for almost as long as required for an attempt.
    /// This is never the case outside of a `Host`, where no ticks are counted.
    pub(crate) fn is_near(&self, election_ticks: usize) -> bool {
        self.idle_ticks >= PREPARATION_TIMEOUTS * election_ticks
    }

    /// Starts an attempt, and returns its number. It fails after a number of ticks.
    pub(super) fn start_attempt(&mut self, asked: BTreeSet<NodeId>, ticks: usize) -> u64 {
        self.last_number = self.last_number.wrapping_add(1);
        self.attempt = Some(Attempt { pending: asked, ticks });
        self.last_number
    }

    /// Records that a member sleeps. Returns whether all of them do now.
    pub(super) fn member_sleeps(&mut self, member: NodeId) -> bool {
        let Some(attempt) = &mut self.attempt else { return false };
        let was_pending = attempt.pending.remove(&member);
        was_pending && attempt.pending.is_empty()
    }

    /// Counts one tick of the current attempt. Returns whether the attempt has timed out.
    pub(super) fn tick_attempt(&mut self) -> bool {
        let Some(attempt) = &mut self.attempt else { return false };
        attempt.ticks = attempt.ticks.saturating_sub(1);
        attempt.ticks == 0
    }

    /// Ends an attempt without success. Returns `false` if there is none.
    pub(super) fn end_attempt(&mut self) -> bool {
        let had_attempt = self.attempt.take().is_some();
        if had_attempt {
            self.failures = self.failures.saturating_add(1);
            self.idle_ticks_at_failure = self.idle_ticks;
        }
        had_attempt
    }

    pub(super) fn fall_asleep(&mut self, now: Instant) {
        self.attempt = None;
        self.since = Some(now);
    }

    /// Ends the sleep. Returns its duration, or `None` if the node is awake.
    pub(super) fn wake(&mut self, now: Instant) -> Option<Duration> {
        let since = self.since.take()?;
        self.used();
        Some(now.saturating_duration_since(since))
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.since.is_some()
    }

    /// Returns whether the node sleeps, or waits for the others to do so.
    pub(super) fn is_active(&self) -> bool {
        self.since.is_some() || self.attempt.is_some()
    }

    /// Returns whether this is the number of the current attempt.
    pub(super) fn is_current(&self, number: u64) -> bool {
        self.attempt.is_some() && self.last_number == number
    }
}

/// The number of election timeouts without a use after which a group sleeps.
const IDLE_TIMEOUTS: usize = 5;
/// The number of election timeouts without a use after which a node shortens its log.
const PREPARATION_TIMEOUTS: usize = 3;
/// The maximum pause after a failed attempt is 256 election timeouts.
const MAX_DOUBLINGS: u32 = 8;
