//! Decides when this server begins a comparison.
//!
//! The leader begins one after the state has changed. Every member begins one after it has started
//! or loaded a state. Without either reason, nothing is appended.

use std::time::{Duration, Instant};

use crate::driver::context::NodeContext;

pub(super) struct Schedule {
    /// The time of the first change since the last comparison.
    changed_at: Option<Instant>,
    /// The time since which this server has a state that no comparison has seen.
    requested_at: Option<Instant>,
    is_computing: bool,
    /// The time that a fingerprint takes on the quickest member.
    cost: Duration,
    /// The time that the last one has taken on this server.
    own_cost: Duration,
    /// The number of fingerprints since the start.
    count: u32,
    /// The last time at which a comparison has begun, or has got a report.
    active_at: Instant,
    /// The time at which a proposed comparison counts as lost.
    retry_at: Option<Instant>,
    /// When this leader has last tried to transfer its leadership, and how often in a row.
    last_handover: Option<(Instant, u32)>,
}

impl Schedule {
    pub(super) fn new(now: Instant, has_stored_state: bool, cost: Duration) -> Self {
        Self {
            changed_at: None,
            requested_at: has_stored_state.then_some(now),
            is_computing: false,
            cost,
            own_cost: Duration::ZERO,
            count: 0,
            active_at: now,
            retry_at: None,
            last_handover: None,
        }
    }

    pub(super) fn set_changed(&mut self, now: Instant, has_changed: bool) {
        self.changed_at = self.changed_at.or(Some(now)).filter(|_| has_changed);
    }

    /// Asks for a comparison that includes the current state of this server.
    pub(super) fn request(&mut self, now: Instant) {
        self.requested_at = Some(now);
    }

    pub(super) fn proposed(&mut self, retry_at: Instant) {
        self.retry_at = Some(retry_at);
    }

    /// Records that this server has begun to compute a fingerprint.
    pub(super) fn began(&mut self) {
        self.is_computing = true;
        self.requested_at = None;
        self.retry_at = None;
    }

    pub(super) fn computed(&mut self, now: Instant, own_cost: Duration) {
        self.is_computing = false;
        self.own_cost = own_cost;
        self.count = self.count.saturating_add(1);
        self.active_at = now;
    }

    /// Records that a comparison has begun or got a report. `cost` is what the log knows of it.
    pub(super) fn recorded(&mut self, now: Instant, cost: Duration) {
        self.cost = cost;
        self.active_at = now;
    }

    /// Returns whether this leader may try to transfer its leadership, and counts the
    /// attempt. The pauses grow, because each failed attempt delays commands.
    pub(super) fn may_hand_over(&mut self, node: &NodeContext) -> bool {
        let attempts = match self.last_handover {
            None => 0,
            Some((began, attempts)) => {
                let pause = node.env.config.election_timeout * (1 << attempts.min(MAX_DOUBLINGS));
                if node.now < began + pause {
                    return false;
                }
                if node.now < began + 4 * pause { attempts } else { 0 }
            }
        };
        self.last_handover = Some((node.now, attempts + 1));
        true
    }

    /// Returns the time of the next comparison, if there is a reason for one. `awaits_report` says
    /// whether a member that responds has not reported yet.
    pub(super) fn next_at(
        &self,
        is_leader: bool,
        awaits_report: bool,
        sleeps_soon: bool,
    ) -> Option<Instant> {
        if self.is_computing {
            return None;
        }

        // The leader comes first, so that members which start together share one comparison.
        let delay = if is_leader { DELAY } else { 2 * DELAY };
        let for_request = self.requested_at.map(|at| {
            // Two slow members would otherwise each begin a comparison while the other one is busy.
            let pause = times(self.cost.max(self.own_cost), COSTS_BEFORE_REQUEST);
            (at + delay).max(self.active_at + delay.max(pause))
        });

        // A sleeping group stays asleep, so its last changes are compared before the sleep.
        let mut pause = times(self.cost, COSTS_BEFORE_CHANGE);
        if !sleeps_soon {
            // A new comparison would discard the report of a slow member.
            let growing = DELAY * (1 << self.count.min(MAX_DOUBLINGS));
            pause = pause.max(if awaits_report { INTERVAL } else { growing.min(INTERVAL) });
        }
        let for_change = self.changed_at.filter(|_| is_leader).map(|at| {
            let settled_at = if sleeps_soon { at } else { at + DELAY };
            settled_at.max(self.active_at + pause)
        });

        let due_at = for_request.into_iter().chain(for_change).min()?;
        Some(self.retry_at.map_or(due_at, |retry_at| due_at.max(retry_at)))
    }

    /// Returns whether the missing reports have had enough time.
    pub(super) fn has_waited(&self, node: &NodeContext) -> bool {
        let patience = node.env.config.request_timeout + self.cost.max(self.own_cost);
        !self.is_computing && node.now >= self.active_at + patience
    }

    pub(super) fn is_computing(&self) -> bool {
        self.is_computing
    }
}

fn times(cost: Duration, factor: u32) -> Duration {
    cost.saturating_mul(factor).min(MAX_INTERVAL)
}

/// The time from a change or a start to its comparison. It is also the first pause between two
/// comparisons, which then doubles: most mistakes in `apply` show at its first commands.
const DELAY: Duration = Duration::from_secs(1);
/// The usual pause between two comparisons of a small state that keeps changing.
const INTERVAL: Duration = Duration::from_secs(60);
/// The longest pause, which leaves time for one comparison each day.
const MAX_INTERVAL: Duration = Duration::from_secs(20 * 3600);
/// The minimum pause as a multiple of a fingerprint's duration, so that comparisons of
/// changes take at most 1 % of a core.
const COSTS_BEFORE_CHANGE: u32 = 100;
/// The same after a start, which a failing server may repeat again and again.
const COSTS_BEFORE_REQUEST: u32 = 10;
const MAX_DOUBLINGS: u32 = 6;
