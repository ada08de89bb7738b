//! Reduces a failing run while it violates the same invariant: fewer and shorter faults, fewer
//! servers and clients, a shorter run, simpler options.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::checker::{Invariant, Violation};
use crate::options::Options;
use crate::plan::{Fault, Plan};
use crate::run::run;

/// A saved run, with everything that determines it.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "cases are edited by hand")]
pub struct Case {
    /// The options.
    pub options: Options,
    /// The faults.
    pub plan: Plan,
}

impl Case {
    /// Returns the run of a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let options = Options::from_seed(seed);
        let plan = Plan::from_options(&options);
        Self { options, plan }
    }

    fn find_violation(&self, invariant: Invariant) -> Option<Violation> {
        let violation = run(&self.options, &self.plan).violation;
        violation.filter(|violation| violation.invariant == invariant)
    }
}

/// Returns the smallest case that violates the same invariant, found in at most `max_runs` runs.
///
/// Most changes lead to a different history, so manual changes may lead to a smaller case.
#[must_use]
pub fn shrink(case: &Case, invariant: Invariant, max_runs: usize) -> Case {
    let mut search = Search { best: case.clone(), invariant, remaining_runs: max_runs };
    loop {
        let before = search.best.clone();
        search.end_at_violation();
        search.drop_faults();
        search.drop_servers();
        search.shorten();
        search.simplify_options();
        if search.best == before || search.remaining_runs == 0 {
            return search.best;
        }
    }
}

struct Search {
    best: Case,
    invariant: Invariant,
    remaining_runs: usize,
}

#[cfg(test)]
impl Case {
    /// Returns a short run that fails on purpose.
    pub(crate) fn canary() -> Self {
        use crate::random::{Stream, stream};
        let seed = (0..).find(|&seed| stream(seed, Stream::Canary).u8(..100) == 0);
        let seed = seed.expect("one seed in a hundred fails on purpose");
        let options =
            Options { seed, spares: 1, canary: true, faults_ms: 1_000, ..Options::default() };
        Self { options, plan: Plan::default() }
    }
}

impl Search {
    /// Accepts the candidate if it violates the same invariant.
    fn attempt(&mut self, candidate: Case) -> bool {
        if self.remaining_runs == 0 || candidate == self.best {
            return false;
        }
        self.remaining_runs -= 1;
        let fails = candidate.find_violation(self.invariant).is_some();
        if fails {
            self.best = candidate;
        }
        fails
    }

    /// Ends the run at the violation. Its history stays the same up to there.
    fn end_at_violation(&mut self) {
        if self.remaining_runs == 0 {
            return;
        }
        self.remaining_runs -= 1;
        let Some(violation) = self.best.find_violation(self.invariant) else { return };

        let end_ms = u64::try_from(violation.at.as_millis()).unwrap_or(u64::MAX) + 1;
        let mut candidate = self.best.clone();
        candidate.end_after(end_ms);
        self.attempt(candidate);
    }

    /// Removes faults: half of them, a quarter, and so on down to single ones.
    fn drop_faults(&mut self) {
        let mut part = self.best.plan.faults.len().div_ceil(2);
        while part > 0 {
            let mut from = 0;
            while from < self.best.plan.faults.len() {
                let mut candidate = self.best.clone();
                let to = (from + part).min(candidate.plan.faults.len());
                candidate.plan.faults.drain(from..to);
                if !self.attempt(candidate) {
                    from += part;
                }
            }
            part /= 2;
        }
    }

    /// Removes spare servers and then voters, together with the faults that name them.
    fn drop_servers(&mut self) {
        let reductions: [fn(&mut Options); 2] = [
            |options| options.spares = options.spares.saturating_sub(1),
            |options| options.voters = options.voters.saturating_sub(1).max(1),
        ];
        for reduce in reductions {
            loop {
                let mut candidate = self.best.clone();
                reduce(&mut candidate.options);
                let last = *candidate.options.servers().end();
                candidate.plan.faults.retain(|timed| timed.fault.servers_exist(last));
                if !self.attempt(candidate) {
                    break;
                }
            }
        }
    }

    /// Halves the duration of the run and of each fault.
    fn shorten(&mut self) {
        loop {
            let mut candidate = self.best.clone();
            candidate.end_after(candidate.options.faults_ms / 2);
            if !self.attempt(candidate) {
                break;
            }
        }

        for index in 0..self.best.plan.faults.len() {
            loop {
                let mut candidate = self.best.clone();
                let fault = &mut candidate.plan.faults[index].fault;
                *fault = fault.halved();
                if !self.attempt(candidate) {
                    break;
                }
            }
        }
    }

    /// Tries to switch off or simplify each option of a failing run, one at a time. A
    /// simplification is kept if the run still fails.
    fn simplify_options(&mut self) {
        // A value of 0 switches the feature or fault off.
        let simpler: [fn(&mut Options); 20] = [
            |options| options.companions = false,
            |options| options.database = false,
            |options| options.lease_every = 0,
            |options| options.lease_reads = false,
            |options| options.fast_elections = false,
            |options| options.drains = false,
            |options| options.sessions = None,
            |options| options.store_fault_percent = 0,
            |options| options.groups = options.groups.min(2),
            |options| {
                options.duplication_ppm = 0;
                options.echo_ppm = 0;
                options.misdelivery_ppm = 0;
                options.flips_ppm = 0;
            },
            |options| options.loss_ppm = 0,
            |options| options.http = false,
            |options| options.clients = 1,
            |options| options.keys = 1,
            |options| options.snapshot_by_cost = false,
            |options| {
                options.snapshot_after = 0;
                options.snapshot_after_ms = 0;
            },
            |options| options.appends_in_flight = Options::default().appends_in_flight,
            |options| options.append_bytes = Options::default().append_bytes,
            |options| options.batches = false,
            |options| options.unit_commands = 0,
        ];

        for simplify in simpler {
            let mut candidate = self.best.clone();
            simplify(&mut candidate.options);
            self.attempt(candidate);
        }
    }
}

impl Case {
    /// Ends the faults after `ms`, and removes those that would begin later.
    fn end_after(&mut self, ms: u64) {
        self.options.faults_ms = self.options.faults_ms.min(ms);
        self.plan.faults.retain(|timed| timed.at_ms < ms);
    }
}

impl Fault {
    /// Returns whether all servers of the fault have numbers up to `last`.
    fn servers_exist(&self, last: u64) -> bool {
        fn exist(value: &Value, last: u64) -> bool {
            let Value::Object(fields) = value else { return true };
            fields.iter().all(|(name, value)| match value.as_u64() {
                Some(number) if SERVERS.contains(&&**name) => number <= last,
                _ => exist(value, last),
            })
        }
        serde_json::to_value(self).is_ok_and(|value| exist(&value, last))
    }

    /// Returns the same fault with half of each duration.
    fn halved(&self) -> Self {
        fn halve(value: &mut Value) {
            let Value::Object(fields) = value else { return };
            for (name, value) in fields {
                match value.as_u64() {
                    Some(ms @ 2..) if name.ends_with("ms") => *value = (ms / 2).into(),
                    _ => halve(value),
                }
            }
        }
        let Ok(mut value) = serde_json::to_value(self) else { return self.clone() };
        halve(&mut value);
        serde_json::from_value(value).unwrap_or_else(|_| self.clone())
    }
}

/// The fields of faults that contain the number of a server.
const SERVERS: [&str; 10] = ["Server", "a", "b", "by", "c", "from", "old", "server", "to", "via"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Target, Timed};

    #[test]
    fn fault_with_a_missing_server_is_recognized() {
        let crash = |n| Fault::Crash { target: Target::Server(n), down_ms: 10 };
        assert!(crash(3).servers_exist(3) && !crash(4).servers_exist(3));
        assert!(!Fault::Clog { from: 1, to: 4, ms: 9 }.servers_exist(3));
        assert!(Fault::CrashAll { down_ms: 9 }.servers_exist(3));
    }

    #[test]
    fn durations_are_halved() {
        let flap = |period_ms, ms| Fault::Flap { a: 8, b: 6, period_ms, ms };
        assert_eq!(flap(100, 9).halved(), flap(50, 4));
        assert_eq!(flap(1, 1).halved(), flap(1, 1));
    }

    /// The canary fails with all options, so everything else must be removed.
    #[test]
    fn shrinking_removes_everything_unnecessary() {
        let mut case = Case::canary();
        let fault = Fault::Isolate { target: Target::Leader, ms: 500 };
        case.plan.faults = vec![Timed { at_ms: 10, fault }];
        let small = shrink(&case, Invariant::Canary, 200);
        assert_eq!(small.plan, Plan::default());
        assert_eq!((small.options.voters, small.options.spares), (1, 0));
    }
}
