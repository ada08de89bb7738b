//! Sequences of steps in the middle of a run, such as a procedure of an operator. The clients
//! continue.

use std::collections::BTreeMap;

use super::{Action, Run};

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

    pub(crate) fn is_in_scenario(&self) -> bool {
        self.is_in_scenario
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
