//! Finds out whether this server cannot serve requests that other servers can serve.
//!
//! Each reason is a comparison with the others. If all servers are slow or full, they stay ready,
//! because a load balancer would otherwise take away the reads that still work.

use std::time::Instant;

use crate::common::id::RaftId;
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::driver::messages::DiskState;
use crate::results::status::Impairment;
use crate::transport::health::Report;

#[derive(Default)]
pub(super) struct Readiness {
    /// A report of another server whose position this one must apply, and its tick.
    round: Option<(Report, Tick)>,
    /// The sender of that report.
    reporter: Option<RaftId>,
    /// The tick at which the last round has ended.
    round_ended_at: Tick,
    lags: bool,
    /// The tick until which the leader's verdict holds that this server's disk is too slow.
    outpaced_until: Option<Tick>,
    /// The last fault of the disk or of the link to the leader, and the tick until which it counts.
    fault: Option<(Impairment, Tick)>,
    /// The number of ticks since this server has lost its leader, if it ever had one.
    leaderless_ticks: Option<u64>,
    published: Option<Impairment>,
}

impl Readiness {
    /// Records what another server had applied at the tick `at`.
    pub(super) fn handle_report(&mut self, from: RaftId, report: Report, at: Tick) {
        // A leader receives several reports at once. A later one must not move the target, because
        // a server that always lags a little would never reach it.
        let is_ahead = |(old, began): (Report, Tick)| began == at && old.applied < report.applied;
        if self.round.is_none_or(is_ahead) {
            (self.round, self.reporter) = (Some((report, at)), Some(from));
        } else if let Some((old, _)) = self.round.as_mut().filter(|_| self.reporter == Some(from)) {
            // A wrong report must not count for good.
            old.applied = old.applied.min(report.applied);
        }
    }

    pub(super) fn handle_verdict(&mut self, node: &NodeContext, from: RaftId, is_outpaced: bool) {
        if node.core.leader() == Some(from) {
            let until = node.core.now() + node.env.ticks.election as u64;
            self.outpaced_until = is_outpaced.then_some(until);
        }
    }

    pub(super) fn tick(&mut self, node: &mut NodeContext, disk: DiskState) {
        let (now, timeout) = (node.core.now(), node.env.ticks.election as u64);
        self.check_lag(node);
        let fault = self.find_fault(node, disk);
        let held = self.fault.filter(|(_, until)| now < *until);
        self.fault = fault.map(|fault| (fault, now + HOLD_TIMEOUTS * timeout)).or(held);
        self.leaderless_ticks = match node.core.leader() {
            None => self.leaderless_ticks.map(|ticks| ticks + 1),
            Some(_) => Some(0),
        };
        if self.leaderless_ticks >= Some(timeout) || fault == Some(Impairment::LeaderUnreachable) {
            // The others may have committed much in the meantime.
            node.restart_catch_up();
        }
        let lag = self.lags.then_some(Impairment::Lag);
        let impairment = self.fault.map(|(fault, _)| fault).or(lag);
        if std::mem::replace(&mut self.published, impairment) != impairment {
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
        // A slow disk would keep all groups of its host awake.
        self.published.is_some() && !self.has_slow_disk()
    }

    fn find_fault(&self, node: &NodeContext, disk: DiskState) -> Option<Impairment> {
        let health = node.core.health();
        let is_outpaced = health.is_outpaced(node.core.raft_id())
            || self.outpaced_until.is_some_and(|until| health.now() < until);
        if is_outpaced && disk.time() >= node.env.config.election_timeout / 2 {
            let began = node.now.checked_sub(disk.time());
            return Some(Impairment::Disk {
                since: self.slow_since().or(began).unwrap_or(node.now),
            });
        }
        let is_cut_off = health.silent().any(|id| node.core.leader() == Some(id.to_raft()));
        is_cut_off.then_some(Impairment::LeaderUnreachable)
    }

    /// Measures how long this server needs to apply what another one has applied. Its requests wait
    /// that long.
    fn check_lag(&mut self, NodeContext { core, env, .. }: &NodeContext) {
        let (now, config) = (core.now(), &env.config);
        let Some((other, began)) = self.round else {
            // No other server is left that could do better.
            self.lags &= now < self.round_ended_at + HOLD_TIMEOUTS * env.ticks.election as u64;
            return;
        };
        let usual = (config.request_timeout / 2).max(config.election_timeout);
        // With equally slow disks, servers differ by up to two writes.
        let limit = usual.saturating_add(other.disk_time.saturating_mul(2).min(usual));
        let (age, limit) = (now.saturating_since(began), core.health().ticks_in(limit));
        self.lags |= age >= limit;
        if core.applied().index >= other.applied {
            self.lags &= age > limit / 2;
            (self.round, self.round_ended_at) = (None, now);
        }
    }

    fn slow_since(&self) -> Option<Instant> {
        match self.fault {
            Some((Impairment::Disk { since }, _)) => Some(since),
            _ => None,
        }
    }
}

/// The election timeouts for which a fault must be gone before the server is ready again. A new
/// leader finds a lasting fault again in this time.
const HOLD_TIMEOUTS: u64 = 3;
