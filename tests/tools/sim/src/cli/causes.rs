//! Checks that each situation depends on its cause: if the cause is switched off, the situation
//! must not occur.

use std::collections::BTreeMap;

use kontiki_sim::{Cause, Options, Plan, Report, Sometimes, run};

use crate::Failed;
use crate::seeds::Overrides;

/// Checks that each situation of the coverage report (a `Sometimes`) counts what it claims.
///
/// Each situation names a cause, a feature or fault without which it cannot occur. This runs
/// `seed_count` seeds with each cause switched off in turn, and fails if the situation occurs.
pub(crate) fn check(seed_count: u64) -> Result<(), Failed> {
    // Every run has the load of its clients, so that cause cannot be switched off.
    let mut by_cause: BTreeMap<Cause, Vec<&'static str>> = BTreeMap::new();
    for situation in Sometimes::all().into_iter().filter(|situation| situation.cause != Cause::Load)
    {
        by_cause.entry(situation.cause).or_default().push(situation.name);
    }

    let mut violations = 0;
    let mut without_cause = 0;
    for seed in 1..=seed_count {
        // Every fourth seed is forced to use simulated files, connections and HTTP.
        let overrides =
            if seed.is_multiple_of(4) { Overrides::BYTES } else { Overrides::default() };
        // Causes that the seed lacks anyway can yield equal options, which run only once.
        let mut cache = ReportCache::default();
        for (cause, situation_names) in &by_cause {
            let mut options = overrides.case(seed).options;
            cause.switch_off(&mut options);
            let report = cache.report(options);

            if let Some(violation) = &report.violation {
                println!("seed {seed}, without {cause:?}: {violation}");
                violations += 1;
            }
            for name in situation_names.iter().filter(|name| report.sometimes.contains_key(*name)) {
                println!("seed {seed}, without {cause:?}: {name}");
                without_cause += 1;
            }
        }
    }

    let situations: usize = by_cause.values().map(Vec::len).sum();
    println!("{seed_count} seeds, {} causes, {situations} situations checked", by_cause.len());
    match (violations, without_cause) {
        (0, 0) => Ok(()),
        (0, _) => Err(Failed::Coverage(format!("{without_cause} situations lacked their cause"))),
        _ => Err(Failed::Violation(format!("{violations} runs violated an invariant"))),
    }
}

/// The runs of one seed. A seed lacks about half of the causes anyway, and these share one run.
#[derive(Default)]
struct ReportCache(Vec<(Options, Report)>);

impl ReportCache {
    fn report(&mut self, options: Options) -> &Report {
        let known = self.0.iter().position(|(known, _)| *known == options);
        let index = known.unwrap_or(self.0.len());
        if known.is_none() {
            let report = run(&options, &Plan::from_options(&options));
            self.0.push((options, report));
        }
        let (_, report) = &self.0[index];
        report
    }
}
