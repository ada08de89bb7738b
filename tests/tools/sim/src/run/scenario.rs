//! Sequences of steps in the middle of a run, such as a procedure of an operator. The clients
//! continue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Action, Run};
use crate::checker::Invariant;
use crate::cluster::Cluster;

impl Run {
    /// Runs `steps` while the plan continues, and lets the faults last that much longer. Does
    /// nothing during another sequence.
    pub(crate) fn with_other_faults(&mut self, steps: impl FnOnce(&mut Self)) {
        if self.is_in_scenario {
            return;
        }
        self.is_in_scenario = true;

        let began = self.now_ms();
        steps(self);
        self.end_ms += self.now_ms() - began;
        self.is_in_scenario = false;
    }

    /// Runs `steps` with the cluster or one of its groups, as soon as all servers are healthy. The
    /// operators and the usual clients of this group pause, because `steps` has its own. If the
    /// servers do not become healthy, `invariant` is excused.
    pub(super) fn with_healthy_group(
        &mut self,
        invariant: Invariant,
        steps: impl FnOnce(&mut Self, Arc<Cluster>),
    ) {
        let cluster = Arc::clone(&self.cluster);
        cluster.holds_changes.store(true, Ordering::Relaxed);
        cluster.holds_clients.store(true, Ordering::Relaxed);

        let is_healthy = |run: &Self| {
            let are_groups_placed = cluster.options.groups == 0 || cluster.agreed_groups().is_ok();
            run.is_all_ready() && !run.has_loss() && cluster.agrees() && are_groups_placed
        };
        if !self.has_loss()
            && self.until(20 * cluster.options.election_timeout(), is_healthy)
            && !self.is_over()
            && let Some(group) = cluster.any_group()
        {
            group.holds_clients.store(true, Ordering::Relaxed);
            steps(self, Arc::clone(&group));
            group.holds_clients.store(false, Ordering::Relaxed);
        } else {
            self.excuse(invariant, "no group is healthy");
        }

        cluster.holds_clients.store(false, Ordering::Relaxed);
        cluster.holds_changes.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_in_scenario(&self) -> bool {
        self.is_in_scenario
    }

    /// Returns whether any fault may occur now.
    pub(crate) fn has_random_faults(&self) -> bool {
        !self.is_in_scenario && self.now_ms() < self.end_ms
    }

    /// Ends all faults, runs `steps`, ends their faults, and continues with the plan. Does nothing
    /// during another sequence.
    pub(crate) fn without_other_faults(&mut self, steps: impl FnOnce(&mut Self)) {
        if self.is_in_scenario {
            return;
        }
        self.is_in_scenario = true;

        // Set the planned faults aside, because `end_faults` clears the schedule.
        let began = self.now_ms();
        let is_planned = |(_, action): &(_, Action)| matches!(action, Action::Fault(_));
        let (planned, others): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.schedule).into_iter().partition(is_planned);
        self.schedule = others;

        self.end_faults();
        steps(self);
        self.end_faults();

        // Continue with the plan, delayed by the time that the steps have taken.
        self.cluster.set_faulty(true);
        let pause = self.now_ms() - began;
        for ((at_ms, _), action) in planned {
            self.schedule_at(at_ms + pause, action);
        }
        self.end_ms += pause;
        self.is_in_scenario = false;
    }
}
