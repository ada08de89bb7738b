//! Fails if the simulator excuses its checks more often than it did. Otherwise, a regression could
//! turn a failure into a skipped check.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use crate::project::{read, write};

/// The number of excused runs for each preset of CI, and for each invariant with a reason.
#[derive(Default)]
pub(crate) struct Excuses(BTreeMap<String, BTreeMap<String, u64>>);

impl Excuses {
    /// Adds the report of the seeds that ran with these arguments.
    pub(crate) fn add(&mut self, arguments: &str, report: &Value) -> Result<(), String> {
        let invariants = report["leniency"].as_object().ok_or("the report has no excuses")?;
        let counts = self.0.entry(arguments.to_owned()).or_default();
        for (invariant, runs) in invariants {
            for (reason, count) in runs["reasons"].as_object().into_iter().flatten() {
                counts.insert(format!("{invariant}: {reason}"), count.as_u64().unwrap_or(0));
            }
        }
        Ok(())
    }

    /// Compares these numbers with the recorded ones.
    pub(crate) fn check(&self) -> Result<(), String> {
        let text = serde_json::to_string_pretty(&self.0).map_err(|error| error.to_string())?;
        write(Path::new(MEASURED), &format!("{text}\n"))?;

        let recorded = serde_json::from_str(&read(Path::new(RECORDED))?);
        let recorded = Self(recorded.map_err(|error| format!("{RECORDED}: {error}"))?);
        let rises = self.rises_over(&recorded);
        if rises.is_empty() {
            return Ok(());
        }
        Err(format!(
            "the simulator excuses more runs:\n{}\nFind the cause. If it is intended, copy \
             {MEASURED} to {RECORDED}.",
            rises.join("\n")
        ))
    }

    fn rises_over(&self, recorded: &Self) -> Vec<String> {
        let mut rises = Vec::new();
        for (arguments, counts) in &self.0 {
            for (excuse, &count) in counts {
                let before = recorded.0.get(arguments).and_then(|counts| counts.get(excuse));
                let before = before.copied().unwrap_or(0);
                if count > max_by_chance(before) {
                    rises.push(format!("{arguments}: {excuse}: {count} instead of {before}"));
                }
            }
        }
        rises
    }
}

/// Each change of the library changes the history of all seeds, so the counts vary like random
/// ones. This permits three standard deviations, and a few runs for a reason that is very rare.
fn max_by_chance(recorded: u64) -> u64 {
    recorded + 3 * recorded.isqrt() + 3
}

const RECORDED: &str = "tests/tools/sim/excuses.json";
const MEASURED: &str = "target/sim-excuses.json";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn excuses(reason: &str, count: u64) -> Result<Excuses, String> {
        let report = json!({ "leniency": { "Recovers": { "reasons": { reason: count } } } });
        let mut excuses = Excuses::default();
        excuses.add("--quick", &report)?;
        Ok(excuses)
    }

    #[test]
    fn only_a_rise_beyond_chance_fails() -> Result<(), String> {
        let recorded = excuses("slow", 25)?;
        assert!(excuses("slow", 43)?.rises_over(&recorded).is_empty());

        let rises = excuses("slow", 44)?.rises_over(&recorded);
        assert_eq!(rises, ["--quick: Recovers: slow: 44 instead of 25"]);
        assert_eq!(excuses("new", 4)?.rises_over(&recorded).len(), 1);
        Ok(())
    }
}
