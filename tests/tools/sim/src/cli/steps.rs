//! Runs the systematic search.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use kontiki_sim::{Step, run, steps};

use crate::{Failed, failures};

#[derive(clap::Args)]
pub(crate) struct Steps {
    /// The seed of the random numbers in all runs.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of messages that are disturbed in each operation.
    #[arg(long, default_value_t = 60)]
    messages: u64,
    /// Run only one in this many.
    #[arg(long, default_value_t = 1)]
    every: usize,
    /// Run only those whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Print the first run instead, which can be saved and edited.
    #[arg(long)]
    show: bool,
    /// Continue after a violation.
    #[arg(long)]
    all: bool,
    /// The number of runs in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// The folder for failing cases and the end of their traces.
    #[arg(long, default_value = "target/sim-failures")]
    failures: PathBuf,
}

impl Steps {
    /// Runs the selected steps in parallel, and fails if any violates an invariant. A step is a
    /// short run in which one particular message or file operation is disturbed.
    #[expect(clippy::disallowed_methods, reason = "the runs are in virtual time, the tool is not")]
    pub(crate) fn run(&self) -> Result<(), Failed> {
        let mut steps = steps(self.seed, self.messages);
        steps.retain(|step| step.name.contains(&self.only));
        let steps: Vec<_> = steps.into_iter().step_by(self.every.max(1)).collect();
        if let Some(first) = steps.first()
            && self.show
        {
            return Ok(crate::print_json(&first.case)?);
        }

        let next = AtomicUsize::new(0);
        let violations = Mutex::new(BTreeMap::new());
        let began = Instant::now();
        std::thread::scope(|scope| {
            for _ in 0..self.jobs {
                scope.spawn(|| self.work(&steps, &next, &violations));
            }
        });
        println!("{} steps in {} s", steps.len(), began.elapsed().as_secs());

        let violations = violations.into_inner().map_err(|error| error.to_string())?;
        if violations.is_empty() {
            return Ok(());
        }
        Err(Failed::Violation(violations.into_values().collect::<Vec<_>>().join("\n")))
    }

    /// Runs steps on this thread until none is left. `next` is shared by all threads.
    fn work(
        &self,
        steps: &[Step],
        next: &AtomicUsize,
        violations: &Mutex<BTreeMap<usize, String>>,
    ) {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(step) = steps.get(number) else { return };
            let report = run(&step.case.options, &step.case.plan);
            let Some(violation) = report.violation else { continue };

            failures::save(&self.failures, &format!("step-{number}"), &step.case);
            if !self.all {
                next.store(steps.len(), Ordering::Relaxed);
            }
            if let Ok(mut violations) = violations.lock() {
                violations.insert(number, format!("{}: {violation}", step.name));
            }
        }
    }
}
