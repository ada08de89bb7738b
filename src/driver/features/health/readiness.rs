//! Finds out whether this server cannot serve requests that other servers can serve.
//!
//! Each reason is a comparison with the others. If all servers are slow or full, they stay ready,
//! because a load balancer would otherwise take away the reads that still work.

use std::time::Instant;

use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::driver::log::disk_state::DiskState;
use crate::driver::shared::READ_RETRY_DELAY;
use crate::results::status::Impairment;
use crate::transport::health::Report;

#[derive(Default)]
pub(super) struct Readiness {
    round: Option<Round>,
    /// The tick at which the last round has ended.
    round_ended_at: Tick,
    lags: bool,
    /// The tick until which the leader's verdict holds that this server's disk is too slow.
    outpaced_until: Option<Tick>,
    /// The last fault of the disk or of the link to the leader.
    fault: Option<Fault>,
    /// The number of ticks since this server has lost its leader, if it ever had one.
    leaderless_ticks: Option<u64>,
    /// The number of ticks for which this server has had no leader that it can use.
    outage_ticks: u64,
    /// The commit position at the last tick.
    last_commit: u64,
    /// The impairment that the status shows.
    published: Option<Impairment>,
}

/// One measurement of the time that this server needs to apply what another server has applied.
#[derive(Clone, Copy)]
struct Round {
    /// The report whose applied position this server must reach.
    target: Report,
    reporter: RaftId,
    began_at: Tick,
}

#[derive(Clone, Copy)]
struct Fault {
    impairment: Impairment,
    /// The fault counts until this tick, even if it has ended earlier.
    held_until: Tick,
}

impl Readiness {
    /// Records what another server had applied at the tick `as_of`.
    pub(super) fn handle_report(&mut self, from: RaftId, report: Report, as_of: Tick) {
        let new_round = Round { target: report, reporter: from, began_at: as_of };
        let Some(round) = &mut self.round else {
            self.round = Some(new_round);
            return;
        };

        // A leader receives several reports in one tick, and the highest one counts. A later report
        // must not raise the target: a server that always lags a little would never reach it.
        if round.began_at == as_of && round.target.applied < report.applied {
            *round = new_round;
        } else if round.reporter == from {
            // The reporter can lower the target, so that a wrong report does not count forever.
            round.target.applied = round.target.applied.min(report.applied);
        }
    }

    /// Records whether the leader finds this server's disk too slow. Other senders are ignored.
    pub(super) fn handle_verdict(&mut self, node: &NodeContext, from: RaftId, is_outpaced: bool) {
        if node.core.leader() == Some(from) {
            let until = node.core.now() + node.env.ticks.election as u64;
            self.outpaced_until = is_outpaced.then_some(until);
        }
    }

    /// Shows in the status why this server is not ready for requests, if there is a reason: a fault
    /// (a slow disk or an unreachable leader), or a state machine that lags behind the others.
    pub(super) fn tick(&mut self, node: &mut NodeContext, disk: DiskState) {
        self.check_lag(node);
        let current_fault = self.find_fault(node, disk);
        self.hold_fault(node, current_fault);
        self.count_leaderless_tick(node);

        // A server without contact to a leader must catch up again, because the others may have
        // committed much in the meantime.
        if self.has_lost_leader(node) || current_fault == Some(Impairment::LeaderUnreachable) {
            node.restart_catch_up();
        }
        self.publish_impairment(node);
        self.limit_waiting_calls(node);
    }

    /// Lets only a limited number of calls wait if an outage lasts longer than a failover.
    fn limit_waiting_calls(&mut self, node: &NodeContext) {
        // The calls to the catalog of a `Host` are those of operators.
        if node.env.server.is_catalog() {
            return;
        }

        // A server is behind after its restart and after the loss of its leader, but not while its
        // cluster forms. That can take any time, and the first calls should wait for it.
        let is_behind = self.lags || node.shared.with_state(|state| state.is_catching_up);

        // Heartbeats alone are of no use. A snapshot, for instance, needs a new connection.
        let commit = node.core.commit();
        let gets_no_entries = commit == self.last_commit && commit == node.core.applied().index;
        self.last_commit = commit;

        if node.core.leader().is_none() || is_cut_off(node) || (is_behind && gets_no_entries) {
            self.outage_ticks += 1;
        } else {
            self.outage_ticks = 0;
        }

        let is_long = self.outage_ticks >= OUTAGE_TIMEOUTS * node.env.ticks.election as u64;

        // Waiting calls can also keep a server that has a leader from opening its log or a
        // snapshot. The limit must last until these calls have ended, and until the next attempt.
        let period = node.env.config.request_timeout.max(2 * READ_RETRY_DELAY);
        let is_starved = node.shared.lacked_descriptors_within(period);

        // The calls to a removed server do not wait, and their error must name the removal.
        let is_removed = || node.shared.with_state(|state| state.removed.is_some());
        let is_limited = (is_long && is_behind) || is_starved;
        node.shared.load.set_leaderless(is_limited && !is_removed());
    }

    /// Remembers a fault until it has been gone for [`HOLD_TIMEOUTS`] election timeouts.
    fn hold_fault(&mut self, node: &NodeContext, current_fault: Option<Impairment>) {
        let now = node.core.now();
        if let Some(impairment) = current_fault {
            let held_until = now + HOLD_TIMEOUTS * node.env.ticks.election as u64;
            self.fault = Some(Fault { impairment, held_until });
        } else if self.fault.is_some_and(|fault| fault.held_until <= now) {
            self.fault = None;
        }
    }

    /// Counts the ticks without a leader. The time before the first leader does not count.
    fn count_leaderless_tick(&mut self, node: &NodeContext) {
        if node.core.leader().is_some() {
            self.leaderless_ticks = Some(0);
        } else if let Some(ticks) = &mut self.leaderless_ticks {
            *ticks += 1;
        }
    }

    /// Returns whether this server once had a leader, but has had none for an election timeout.
    fn has_lost_leader(&self, node: &NodeContext) -> bool {
        self.leaderless_ticks.is_some_and(|ticks| ticks >= node.env.ticks.election as u64)
    }

    /// Shows the impairment in the status. A fault takes precedence over a lag.
    fn publish_impairment(&mut self, node: &NodeContext) {
        let impairment = match self.fault {
            Some(fault) => Some(fault.impairment),
            None if self.lags => Some(Impairment::Lag),
            None => None,
        };
        if self.published != impairment {
            self.published = impairment;
            node.shared.show(|status| status.impairment = impairment);
        }
    }

    pub(super) fn lags(&self) -> bool {
        self.lags
    }

    pub(super) fn has_slow_disk(&self) -> bool {
        self.slow_since().is_some()
    }

    pub(super) fn is_busy(&self) -> bool {
        // A slow disk would keep all groups of its `Host` awake.
        self.published.is_some() && !self.has_slow_disk()
    }

    /// Returns the current fault of the disk or of the link to the leader, if any.
    fn find_fault(&self, node: &NodeContext, disk: DiskState) -> Option<Impairment> {
        let health = node.core.health();
        let is_outpaced = health.is_outpaced(node.core.raft_id())
            || self.outpaced_until.is_some_and(|until| health.now() < until);
        if is_outpaced && disk.time() >= node.env.config.election_timeout / 2 {
            let began = node.now.checked_sub(disk.time()).unwrap_or(node.now);
            let since = self.slow_since().unwrap_or(began);
            return Some(Impairment::Disk { since });
        }

        is_cut_off(node).then_some(Impairment::LeaderUnreachable)
    }

    /// Measures how long this server needs to apply what another one has applied. Its requests wait
    /// that long.
    fn check_lag(&mut self, NodeContext { core, env, .. }: &NodeContext) {
        let now = core.now();
        let Some(round) = self.round else {
            // If no more reports arrive, no other server is left that could do better.
            if now >= self.round_ended_at + HOLD_TIMEOUTS * env.ticks.election as u64 {
                self.lags = false;
            }
            return;
        };

        // The limit has a margin, because servers with equally slow disks differ by up to two
        // writes.
        let base_limit = (env.config.request_timeout / 2).max(env.config.election_timeout);
        let margin = round.target.disk_time.saturating_mul(2).min(base_limit);
        let max_ticks = core.health().ticks_in(base_limit.saturating_add(margin));

        // A lag begins at the limit, and ends when a round takes at most half as long.
        let elapsed_ticks = now.saturating_since(round.began_at);
        if elapsed_ticks >= max_ticks {
            self.lags = true;
        }
        if core.applied().index >= round.target.applied {
            if elapsed_ticks <= max_ticks / 2 {
                self.lags = false;
            }
            self.round = None;
            self.round_ended_at = now;
        }
    }

    fn slow_since(&self) -> Option<Instant> {
        match self.fault?.impairment {
            Impairment::Disk { since } => Some(since),
            _ => None,
        }
    }
}

/// Returns whether this server knows a leader that does not respond to it.
fn is_cut_off(node: &NodeContext) -> bool {
    node.core.health().silent().any(|id| node.core.leader() == Some(id.to_raft()))
}

/// The election timeouts without a leader after which the waiting calls are limited. A failover
/// takes less, also with a split vote.
const OUTAGE_TIMEOUTS: u64 = 4;
/// The election timeouts for which a fault must be gone before the server is ready again. A new
/// leader finds a lasting fault again in this time.
const HOLD_TIMEOUTS: u64 = 3;
