//! Checks after the last fault that a corrupt state is healed, or reported if no quorum can tell.

use std::sync::Arc;
use std::time::Duration;

use kontiki::{Comparison, Health};

use crate::checker::Invariant;
use crate::cluster::Cluster;
use crate::run::Run;

impl Run {
    pub(super) fn check_corrupt_states(&mut self) {
        for group in self.client_groups() {
            if !group.divergence().corrupt.is_empty() {
                self.await_healing(&group);
            }
        }
    }

    /// Runs the comparison that the last change has made due, so that the cluster becomes idle.
    pub(crate) fn finish_comparisons(&mut self, group: &Cluster) {
        if !group.compares_states() {
            return;
        }

        // A server that is busy with an earlier comparison skips one, and then begins its own.
        let cost = Duration::from_millis(group.options.snapshot_ms);
        let duration = group.options.request_timeout() + 2 * cost;
        self.run_for(duration);
        group.request_comparison();
        self.run_for(duration + 12 * cost + Duration::from_secs(2));
    }

    fn await_healing(&mut self, group: &Arc<Cluster>) {
        let options = &group.options;
        let has_ended = |_: &Self| group.has_equal_states() || group.reports_dispute();
        let settling = 40 * options.election_timeout() + options.max_start_time();
        if self.until(settling, has_ended) {
            return;
        }

        // A comparison follows each change. Groups take the quicker way, and request one.
        let mut within = settling + 10 * Duration::from_millis(options.snapshot_ms);
        if self.cluster.options.groups > 0 {
            group.request_comparison();
        } else {
            self.stop_clients();
            self.commits();
            within += MAX_DELAY + COSTS_PER_PAUSE * Duration::from_millis(options.snapshot_ms);
        }

        let is_over = |run: &Self| has_ended(run) || !group.has_one_release();
        if !self.until_progress_ends(within, is_over) {
            let results: Vec<_> = group.statuses().map(|status| status.comparison).collect();
            let what = format!("a corrupt state stays: {results:?}\n{}", group.describe());
            self.violated(Invariant::StatesHeal, &what);
        }
    }
}

impl Cluster {
    /// Returns whether all running members serve, and none or all of them have the corruption.
    fn has_equal_states(&self) -> bool {
        let members = self.running_members();
        let corrupt = members.iter().filter(|&&n| self.registers(n).is_corrupt()).count();
        let are_all_up = members.len() == self.checker.membership().members().count();
        let is_serving = |&n: &u64| {
            self.raft(n).map(|raft| raft.status()).is_some_and(|status| {
                !matches!(status.health(), Health::Diverged | Health::CatchingUp)
            })
        };
        (corrupt == 0 || (are_all_up && corrupt == members.len())) && members.iter().all(is_serving)
    }

    /// Returns whether the leader reports a difference that no quorum can decide.
    fn reports_dispute(&self) -> bool {
        let leader = self.leader().and_then(|n| self.raft(n));
        let is_dispute = |result: Comparison| result.outvoted.is_empty() && result.has_difference();
        let is_reported = leader.and_then(|raft| raft.status().comparison).is_some_and(is_dispute);
        if !is_reported || self.can_outvote_corruption() {
            return false;
        }
        self.checker.sometimes("no quorum agreed on a state");
        true
    }

    /// Returns whether a quorum of the voters has a healthy state that is no unconfirmed copy.
    fn can_outvote_corruption(&self) -> bool {
        let membership = self.checker.membership();
        let confirmed_until = self.divergence().confirmed_until;
        let is_original = |&n: &u64| {
            !self.registers(n).is_corrupt()
                && !self.checker.has_installed_since(self.id(n), confirmed_until)
        };
        let originals = self.running_voters().into_iter().filter(is_original).count();
        let votes = membership.voters().count() + usize::from(membership.has_witness());
        originals > votes / 2 && self.checker.backup_count() == 0
    }

    /// Returns whether all members are compared with each other.
    fn has_one_release(&self) -> bool {
        let members = self.running_members();
        members.windows(2).all(|pair| self.release(pair[0]) == self.release(pair[1]))
    }
}

/// The time from a change to its comparison that the guide promises for a small state.
const MAX_DELAY: Duration = Duration::from_secs(120);
/// The pause between two comparisons of a large state, as a multiple of their duration.
const COSTS_PER_PAUSE: u32 = 100;
