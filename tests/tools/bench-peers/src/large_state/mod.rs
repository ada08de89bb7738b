//! The README's program with a state of real size, beside hashicorp/raft. The `README.md` of this
//! package explains the workloads.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kontiki::BoxError;

mod case;
mod chart;
mod clients;
mod cluster;
mod report;
mod restart;
mod results;
mod run;
mod states;

use self::case::{CLIENTS, Case, Load, System};
use self::results::Measured;
use self::run::Run;
use crate::go;

/// Executes the command line after [`ARGUMENT`].
pub(crate) fn main(words: &[String]) -> Result<(), BoxError> {
    if let [first, name, rate, directory, step @ ..] = words
        && first == RUN
    {
        let case = Case::all().into_iter().find(|case| case.to_string() == *name);
        let (case, directory) = (case.ok_or("there is no such workload")?, Path::new(directory));
        return Run { case, rate: rate.parse()?, directory, step }.execute();
    }
    let Options { rounds, rate, row, results, draws_chart } = Options::parse(words)?;
    let is_selected = |case: &Case| row.split('|').any(|part| case.to_string().contains(part));
    for round in 1..=rounds {
        for case in Case::all().into_iter().filter(is_selected) {
            eprintln!("round {round} of {rounds}: {case}");
            measure(case, rate)?.save(&results, case)?;
        }
    }
    report::print(&results);
    if draws_chart {
        chart::draw(&results).map_err(|error| error.to_string())?;
    }
    Ok(())
}

struct Options {
    /// With 0, only the stored results are printed.
    rounds: usize,
    /// The commands per second of an open loop.
    rate: u32,
    /// Selects the workloads whose name contains this text. `|` separates alternatives.
    row: String,
    /// The directory to which the results are added.
    results: PathBuf,
    draws_chart: bool,
}

impl Options {
    fn parse(words: &[String]) -> Result<Self, BoxError> {
        let (mut rounds, mut rate, mut row, mut results) = (1, 2_000, String::new(), None);
        let (mut words, mut draws_chart) = (words.iter(), false);
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} requires a value"));
            match word.as_str() {
                "--chart" => draws_chart = true,
                "--rate" => rate = value()?.parse::<std::num::NonZero<u32>>()?.get(),
                "--results" => results = Some(PathBuf::from(value()?)),
                "--rounds" => rounds = value()?.parse()?,
                "--row" => row = value()?.clone(),
                _ => return Err(format!("unknown option {word}; {USAGE}").into()),
            }
        }
        let results = results.unwrap_or_else(|| format!("target/large-state-{rate}").into());
        Ok(Self { rounds, rate, row, results, draws_chart })
    }
}

/// Runs a workload in a new process.
fn measure(case: Case, rate: u32) -> Result<Measured, BoxError> {
    let directory = tempfile::tempdir()?;
    let mut command = if case.system == System::Hashicorp {
        let mut command = Command::new(go::build("hashicorp").ok_or("Go is required")?);
        let rate = if case.load == Load::OpenLoop { rate } else { 0 };
        command.arg(format!("-keys={}", case.keys)).arg(format!("-rate={rate}"));
        command.arg(format!("-clients={CLIENTS}")).arg(format!("-snapshots={}", case.snapshots()));
        command
    } else {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([ARGUMENT, RUN, &case.to_string(), &rate.to_string()]);
        command
    };
    let before = cpu_ticks();
    let output = command.arg(directory.path()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("`{case}` has failed").into());
    }
    // A restart has no latencies.
    let latencies = fs::read(directory.path().join("latencies")).unwrap_or_default();
    let mut values = String::from_utf8(output.stdout)?;
    if let Some((before, after)) = before.zip(cpu_ticks()) {
        let percent = 100.0 * (after.stolen - before.stolen) / (after.all - before.all);
        writeln!(values, "steal_percent {percent}")?;
    }
    Ok(Measured::new(&values, &latencies, rate))
}

struct CpuTicks {
    all: f64,
    /// The time in which the hypervisor ran other virtual machines. It shows that a run was
    /// disturbed although this machine was idle.
    stolen: f64,
}

/// Returns the time of all cores since the machine has started, or `None` except on Linux.
fn cpu_ticks() -> Option<CpuTicks> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<f64> = text.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    Some(CpuTicks { all: ticks.iter().sum(), stolen: *ticks.get(7)? })
}

pub(crate) const ARGUMENT: &str = "large-state";
/// The argument of the process for one run.
const RUN: &str = "run";
const USAGE: &str = "use --row TEXT, --rounds N, --rate N, --results DIRECTORY or --chart";
