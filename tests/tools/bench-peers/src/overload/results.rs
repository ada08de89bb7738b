//! The results of runs. They are kept in files, so that points can be measured separately.

use std::fs;
use std::path::{Path, PathBuf};

use kontiki::BoxError;
use serde::{Deserialize, Serialize};

use super::case::{Case, DEADLINE, GOAL_LOAD, MAX_RECOVERY, System};

/// The values of one run.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Measured {
    /// The commands per second of a closed loop.
    pub(super) capacity: f64,
    /// The successful responses per second during the spike, divided by the capacity.
    pub(super) goodput: f64,
    /// The latency of these responses, if there are any.
    pub(super) median_ms: Option<f64>,
    pub(super) refused: u64,
    pub(super) unknown: u64,
    /// The refused commands and unknown outcomes that belong to the normal load.
    pub(super) failed_after_spike: u64,
    /// The time after the spike until latency is normal, or `None` if the run gave up.
    pub(super) recovery_seconds: Option<f64>,
    /// The CPU time of all servers and clients during the spike.
    pub(super) cpu_seconds: f64,
    pub(super) elections: u64,
}

impl Measured {
    /// Returns the stored runs of a point, oldest first.
    pub(super) fn load(directory: &Path, case: Case) -> Vec<Self> {
        let files = (1..).map_while(|round| fs::read(path(directory, case, round)).ok());
        files.map(|file| serde_json::from_slice(&file).expect("`save` wrote the file")).collect()
    }

    /// Stores this run after the others of its point.
    pub(super) fn save(&self, directory: &Path, case: Case) -> Result<(), BoxError> {
        fs::create_dir_all(directory)?;
        let round = Self::load(directory, case).len() + 1;
        Ok(fs::write(path(directory, case, round), serde_json::to_vec_pretty(self)?)?)
    }

    fn meets_goals(&self) -> bool {
        let recovers = self.recovery_seconds.is_some_and(|time| time <= DEADLINE.as_secs_f64());
        self.goodput >= MIN_GOODPUT && self.unknown == 0 && recovers
    }
}

/// Prints a table with a row for each stored run.
pub(super) fn print(directory: &Path) {
    println!("| {} |", COLUMNS.join(" | "));
    println!("|{}", "---|".repeat(COLUMNS.len()));
    for case in Case::all() {
        for run in Measured::load(directory, case) {
            println!("| {} |", row(case, &run).join(" | "));
        }
    }
}

fn row(case: Case, run: &Measured) -> [String; COLUMNS.len()] {
    let recovery = match run.recovery_seconds {
        Some(seconds) => format!("{seconds:.1}"),
        None => format!("> {}", MAX_RECOVERY.as_secs()),
    };
    let goals = if run.goodput > MAX_PLAUSIBLE_GOODPUT {
        "disturbed"
    } else if case.load != GOAL_LOAD || case.system == System::Hashicorp {
        "–"
    } else if run.meets_goals() {
        "met"
    } else {
        "missed"
    };

    [
        case.to_string(),
        format!("{:.0}", run.capacity),
        format!("{:.2}", run.goodput),
        run.median_ms.map_or("–".into(), |latency| format!("{latency:.0}")),
        run.refused.to_string(),
        run.unknown.to_string(),
        run.failed_after_spike.to_string(),
        recovery,
        format!("{:.1}", run.cpu_seconds),
        run.elections.to_string(),
        goals.into(),
    ]
}

fn path(directory: &Path, case: Case, round: usize) -> PathBuf {
    let name = case.to_string().replace(", ", "_");
    directory.join(format!("{name}_{round}.json"))
}

const MIN_GOODPUT: f64 = 0.9;
/// A higher value shows that the capacity was measured too low.
const MAX_PLAUSIBLE_GOODPUT: f64 = 1.1;
const COLUMNS: [&str; 11] = [
    "apply, load, system",
    "capacity per s",
    "successful ÷ capacity",
    "median ms",
    "refused",
    "unknown",
    "failed after the spike",
    "s until normal",
    "CPU s",
    "elections",
    "goals",
];
