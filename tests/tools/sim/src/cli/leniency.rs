//! Counts the runs in which each invariant was checked and excused.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_sim::{Invariant, Leniency};

#[derive(Default, serde::Serialize)]
#[serde(transparent)]
pub(crate) struct LeniencyTotals(BTreeMap<Invariant, Runs>);

/// Numbers of runs. One run can both check and excuse an invariant, also for several reasons.
#[derive(Default, serde::Serialize)]
struct Runs {
    checked: u64,
    excused: u64,
    reasons: BTreeMap<&'static str, u64>,
}

impl LeniencyTotals {
    pub(crate) fn add(&mut self, run: &Leniency) {
        for &invariant in &run.checked {
            self.0.entry(invariant).or_default().checked += 1;
        }

        let mut excused = BTreeSet::new();
        for &(invariant, reason) in &run.excused {
            let runs = self.0.entry(invariant).or_default();
            runs.excused += u64::from(excused.insert(invariant));
            *runs.reasons.entry(reason).or_default() += 1;
        }
    }

    pub(crate) fn print(&self, seeds: u64) {
        let percent = |runs: u64| format!("{:.1} %", 100.0 * runs as f64 / seeds.max(1) as f64);

        println!("checked  excused  (shares of the runs)");
        for (invariant, runs) in &self.0 {
            println!("{:>7}  {:>7}  {invariant:?}", percent(runs.checked), percent(runs.excused));
            for (reason, count) in &runs.reasons {
                println!("{:>16}    {reason}", percent(*count));
            }
        }
    }
}
