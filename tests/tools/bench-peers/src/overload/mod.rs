//! A spike of commands that the state machine cannot keep up with, beside hashicorp/raft. The
//! `README.md` of this package explains the workload.

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use kontiki::BoxError;

mod case;
mod chart;
mod cluster;
mod machines;
mod results;
mod run;
mod tally;

use self::case::{
    CAPACITY_LOOPS, CAPACITY_TIME, Case, DEADLINE, GOAL_LOAD, NORMAL_LOAD, SPIKE, System,
};
use self::results::Measured;
use crate::go;

/// Executes the command line after [`ARGUMENT`].
pub(crate) fn main(words: &[String]) -> Result<(), BoxError> {
    if let [first, name, directory] = words
        && first == RUN
    {
        let case = Case::all().into_iter().find(|case| case.to_string() == *name);
        return run::execute(case.ok_or("there is no such point")?, Path::new(directory));
    }

    let options = Options::parse(words)?;
    let mut cases = Case::all();
    cases.retain(|case| options.selects(*case));
    if cases.is_empty() {
        return Err(format!("the options select no point; {USAGE}").into());
    }

    let (idle, busy): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| case.is_mostly_idle());
    for _ in 0..options.rounds {
        for cases in idle.chunks(MAX_CONCURRENT_RUNS).chain(busy.chunks(1)) {
            measure_concurrently(cases, &options.results)?;
        }
    }

    results::print(&options.results);
    if options.draws_chart {
        chart::draw(&options.results).map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The command-line options. The lists select points, unless they are empty.
#[derive(Default)]
struct Options {
    systems: Vec<System>,
    apply_ms: Vec<f64>,
    loads: Vec<f64>,
    /// With 0, only the stored results are printed.
    rounds: usize,
    /// The directory to which the results are added.
    results: PathBuf,
    draws_chart: bool,
}

impl Options {
    fn parse(words: &[String]) -> Result<Self, BoxError> {
        let mut options = Self { rounds: 1, results: "target/overload".into(), ..Self::default() };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} requires a value"));
            match word.as_str() {
                "--apply" => options.apply_ms = parse_list(value()?, &case::APPLY_MS)?,
                "--chart" => options.draws_chart = true,
                "--load" => options.loads = parse_list(value()?, &case::LOADS)?,
                "--results" => options.results = value()?.into(),
                "--rounds" => options.rounds = value()?.parse()?,
                "--system" => options.systems = parse_list(value()?, &System::ALL)?,
                _ => return Err(format!("unknown option {word}; {USAGE}").into()),
            }
        }
        Ok(options)
    }

    fn selects(&self, case: Case) -> bool {
        let has_system = self.systems.is_empty() || self.systems.contains(&case.system);
        let has_apply = self.apply_ms.is_empty() || self.apply_ms.contains(&case.apply_ms);
        let has_load = if self.loads.is_empty() {
            // Only the chart needs the other loads.
            matches!(case.system, System::Hashicorp | System::Kontiki) || case.load == GOAL_LOAD
        } else {
            self.loads.contains(&case.load)
        };
        has_system && has_apply && has_load
    }
}

/// Parses a comma-separated list of some of the `choices`.
fn parse_list<T: Copy + ToString>(list: &str, choices: &[T]) -> Result<Vec<T>, String> {
    let names: Vec<String> = choices.iter().map(T::to_string).collect();
    let parse = |word| match names.iter().position(|name| name == word) {
        Some(index) => Ok(choices[index]),
        None => Err(format!("unknown value {word}; use {}", names.join(", "))),
    };
    list.split(',').map(parse).collect()
}

fn measure_concurrently(cases: &[Case], results: &Path) -> Result<(), BoxError> {
    // The compiler must not disturb the other runs.
    if cases.iter().any(|case| case.system == System::Hashicorp) {
        go::build("hashicorp").ok_or("Go is required")?;
    }

    thread::scope(|scope| {
        let runs: Vec<_> = cases.iter().map(|case| scope.spawn(|| measure(*case))).collect();
        for (case, run) in cases.iter().zip(runs) {
            let measured = run.join().expect("no run panics")?;
            measured.save(results, *case)?;
        }
        Ok(())
    })
}

/// Runs a point in a new process, and kills the process as soon as the result is known.
fn measure(case: Case) -> Result<Measured, BoxError> {
    eprintln!("{case}");
    let directory = tempfile::tempdir()?;
    let mut process = command(case)?.arg(directory.path()).stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(process.stdout.take().expect("the output is a pipe"));

    let measured = tally::read(&mut output);
    process.kill()?;
    process.wait()?;
    measured.map_err(|error| format!("`{case}` has failed: {error}").into())
}

fn command(case: Case) -> Result<Command, BoxError> {
    if case.system != System::Hashicorp {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([ARGUMENT, RUN, &case.to_string()]);
        return Ok(command);
    }

    let mut command = Command::new(go::build("hashicorp").ok_or("Go is required")?);
    command.args([
        format!("-apply={}ms", case.apply_ms),
        format!("-clients={}", case.clients()),
        format!("-capacity-loops={CAPACITY_LOOPS}"),
        format!("-capacity-time={}s", CAPACITY_TIME.as_secs()),
        format!("-spike={}s", SPIKE.as_secs()),
        format!("-spike-load={}", case.load),
        format!("-normal-load={NORMAL_LOAD}"),
        format!("-deadline={}s", DEADLINE.as_secs()),
    ]);
    Ok(command)
}

pub(crate) const ARGUMENT: &str = "overload";
/// The argument of the process for one run.
const RUN: &str = "run";
/// The number of mostly idle clusters that share the machine.
const MAX_CONCURRENT_RUNS: usize = 6;
const USAGE: &str = "use --system NAMES, --apply MILLISECONDS, --load FACTORS, --rounds N, \
    --results DIRECTORY or --chart";
