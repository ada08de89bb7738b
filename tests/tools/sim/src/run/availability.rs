//! Checks availability in the middle of a run. If `may_stop` says that the cluster does not need a
//! server, this server stays off, and the others must commit commands without it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki::runtime::Runtime as _;
use kontiki::{Change, Health, Membership, Role};

use super::{Run, spawn};
use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::features::witness::is_changing;
use crate::plan::{Fault, Target};

impl Run {
    /// Kills the `target` server if kontiki's `may_stop` permits it, and checks that the cluster
    /// stays available without it.
    ///
    /// `replaces` names a voter and a delay in microseconds. If it is set, an operator begins to
    /// replace this voter with a learner, and the kill follows after the delay.
    pub(super) fn stay_off(&mut self, target: Target, replaces: Option<(Target, u64)>) {
        let cluster = Arc::clone(&self.cluster);
        let is_single_group = cluster.options.groups == 0;
        if replaces.is_some() && is_single_group {
            self.add_learner();
        }
        // A server with corrupt data can stop at any time, which would be a second failure.
        if cluster.lost_members().into_iter().any(|id| cluster.checker.is_damaged(id)) {
            return self.excuse(Invariant::Available, "a corrupt server may stop");
        }

        // A membership change would invalidate the result of `may_stop`, so block other operators.
        cluster.holds_changes.store(true, Ordering::Relaxed);
        let election_timeout = cluster.options.election_timeout();
        let is_ready = |run: &Self| {
            run.cluster.leader().is_some()
                && run.cluster.requested_changes.load(Ordering::Relaxed) == 0
        };

        if !self.until(20 * election_timeout, is_ready) {
            self.excuse(Invariant::Available, "the cluster is not ready for a stop");
        } else if let Some(n) = self.choose_server(target) {
            let voter_and_delay =
                replaces.and_then(|(old, delay_us)| Some((self.choose_server(old)?, delay_us)));
            let has_stopped =
                self.as_operator(Arc::clone(&cluster).stop_if_permitted(n, voter_and_delay));
            if has_stopped {
                self.check_without(n);
            } else {
                self.excuse(Invariant::Available, "the stop was not permitted");
            }
        }

        cluster.holds_changes.store(false, Ordering::Relaxed);
    }

    /// Switches a server off at once, if the others have a quorum. They may have to catch up first.
    pub(super) fn fail_for_good(&mut self, n: u64) {
        let cluster = Arc::clone(&self.cluster);
        let is_idle = cluster.requested_changes.load(Ordering::Relaxed) == 0;
        // A pair and a group need more than a quorum of running servers, which `may_stop` checks.
        let is_plain = !cluster.options.witness && cluster.options.groups == 0;
        if !is_plain {
            return;
        }
        if !is_idle || self.has_loss() || !self.can_lose(&[n]) {
            return self.excuse(Invariant::Available, "the cluster cannot spare a server");
        }

        let was_running = cluster.kill(n);
        if was_running {
            cluster.holds_changes.store(true, Ordering::Relaxed);
            self.check_without(n);
            cluster.holds_changes.store(false, Ordering::Relaxed);
        }
    }

    /// Runs the work of an operator. Returns its result, or `false` if it takes too long.
    pub(super) fn as_operator(
        &mut self,
        work: impl Future<Output = bool> + Send + 'static,
    ) -> bool {
        let result = Arc::new(OnceLock::new());
        let reported = Arc::clone(&result);
        spawn(&self.cluster.sim.process(OPERATOR), async move {
            let _ = reported.set(work.await);
        });

        self.until(100 * self.cluster.options.election_timeout(), |_| result.get().is_some());
        self.cluster.sim.kill(OPERATOR);
        result.get() == Some(&true)
    }

    /// Lets a spare server join, and keeps it a learner.
    fn add_learner(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        let members = cluster.running_members();
        let timeout = cluster.options.election_timeout();
        let has_learner = members.len() > cluster.running_voters().len();
        if has_learner {
            return;
        }
        let Some(server) = cluster.options.servers().find(|n| !members.contains(n)) else { return };

        self.fault(Fault::Add { server }, self.now_ms());
        self.until(20 * timeout, |run| run.cluster.has_settled_members());
        if !cluster.checker.membership().has_witness() {
            self.fault(Fault::Demote { server }, self.now_ms());
            self.until(20 * timeout, |run| run.cluster.has_settled_members());
        }
    }

    /// Checks that the cluster is available while server `n` is off, and then starts the server.
    fn check_without(&mut self, n: u64) {
        self.cluster.checker.sometimes("a server stayed off in the middle of a run");
        self.checks(Invariant::Available);
        // The first command could be committed before the others have noticed anything.
        self.run_for(2 * self.cluster.options.election_timeout());
        if self.cluster.options.groups > 0 {
            self.check_that_all_serve(4 * self.cluster.time_to_serve());
        } else if !self.commits() {
            let what = format!("server {n} stays off, and the others commit nothing");
            self.violated(Invariant::Available, &what);
        }
        self.cluster.start(n);
    }
}

impl Cluster {
    /// Kills server `n` directly after `may_stop` has permitted it, and returns whether it was
    /// killed. `replaces` names a voter that a learner begins to replace first, and the
    /// microseconds from that request to the kill.
    async fn stop_if_permitted(self: Arc<Self>, n: u64, replaces: Option<(u64, u64)>) -> bool {
        let members = self.checker.membership();
        let learner = self.running_learner(&members);
        let is_single_group = self.options.groups == 0;
        let replacement = match (replaces, learner) {
            (Some((old_voter, delay_us)), Some(new_voter)) if is_single_group => {
                Some((old_voter, new_voter, delay_us))
            }
            _ => None,
        };

        // A replacement must tolerate a failure only if the cluster could spare each voter before
        // it, so `may_stop` must then succeed for all voters.
        let voters_to_check =
            if replacement.is_some() { self.running_voters() } else { Vec::new() };
        for server in voters_to_check.into_iter().chain([n]) {
            if !self.may_stop(server).await {
                return false;
            }
        }

        // If all members run and have the same membership, begin the replacement, so that server
        // `n` fails while it is in progress.
        let all_members_run = self.running_members().len() == members.members().count();
        if let Some((old_voter, new_voter, delay_us)) = replacement
            && all_members_run
            && self.agrees_on(&members)
        {
            self.begin_replacement(old_voter, new_voter, Duration::from_micros(delay_us)).await;
            // In a cluster of two voters and a witness, the leader commits alone if the new voter
            // lags. That already counts as the one failure that such a cluster tolerates.
            let followers_may_lag = !self.options.is_fast();
            if followers_may_lag && self.works_alone() {
                self.checker.excuse(Invariant::Available, "the new voter of a pair lags");
                return false;
            }
        }

        self.checker.note(|| format!("server {n} stays off"));
        self.kill(n)
    }

    /// Lets an operator replace voter `old` with learner `new` in the background, and returns after
    /// `delay`.
    async fn begin_replacement(self: &Arc<Self>, old: u64, new: u64, delay: Duration) {
        self.checker.sometimes("a server stayed off during a replacement");
        let change = Change::Replace { old: self.id(old), new: self.member(new) };
        let operator = Arc::clone(self);
        let clock = self.sim.process(0);
        self.operate(async move { drop(operator.request_change(change).await) });
        clock.timer(clock.now() + delay).await;
    }

    /// Returns the first running server that is a learner in `members`.
    fn running_learner(&self, members: &Membership) -> Option<u64> {
        let is_learner =
            |n: &u64| members.member(self.id(*n)).is_some_and(|member| member.role != Role::Voter);
        self.running_members().into_iter().find(is_learner)
    }

    pub(super) async fn may_stop(&self, n: u64) -> bool {
        let wait = 4 * self.options.election_timeout();
        let Some(raft) = self.raft(n) else { return false };
        let result = match self.groups.host(n) {
            Some(host) => host.may_stop(wait).await,
            None => raft.may_stop(wait).await,
        };
        // A node that has stopped, or is no member, passes without a check.
        result.is_ok() && raft.status().health() == Health::Ready
    }

    /// Returns whether all running members have this membership, and no other change is planned.
    fn agrees_on(&self, members: &Membership) -> bool {
        let is_current = |n| self.raft(n).is_some_and(|raft| raft.status().membership == *members);
        !is_changing(members) && self.running_members().into_iter().all(is_current)
    }
}

/// The process of the operator who checks and stops the server.
const OPERATOR: u64 = 93;
