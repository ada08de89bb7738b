//! The command line of the simulator.

mod causes;
mod failures;
mod leniency;
mod processor;
mod seeds;
mod steps;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use kontiki_sim::{
    Case, Options, Plan, Report, run, run_traced, run_with_events, run_with_histories, shrink,
};

use crate::seeds::{Overrides, Seeds};
use crate::steps::Steps;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs kontiki clusters in virtual time and injects faults.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run all saved cases in a folder. None may violate an invariant.
    Cases {
        /// The folder.
        folder: PathBuf,
    },
    /// Switch off the cause of each known situation, and check that it does not occur.
    Dark {
        /// The number of seeds for each cause.
        #[arg(long, default_value_t = 30)]
        count: u64,
    },
    /// Print the hash of all events for each of these seeds.
    Hashes {
        /// The seeds.
        seeds: Vec<u64>,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Print the histories of the clients of these runs, one in each line, for another checker.
    Histories {
        /// Seeds, or files.
        runs: Vec<String>,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Run many seeds. Stop at the first violation.
    Seeds(Seeds),
    /// Disturb each message and each file operation of each operation.
    Steps(Steps),
    /// Run one seed or a saved case, and print the result.
    Replay {
        /// A seed, or a file that was written by `shrink` or `show`.
        what: String,
        #[command(flatten)]
        overrides: Overrides,
        /// Write the trace to this file: the actions of clients, operators, faults and servers.
        #[arg(long)]
        trace: Option<PathBuf>,
        /// Write every event of the runtime to this file, to compare two processes.
        #[arg(long, conflicts_with = "trace")]
        events: Option<PathBuf>,
    },
    /// Print the options and faults of a seed, which can be saved and edited.
    Show {
        /// The seed.
        seed: u64,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Reduce a failing seed or case, and print it.
    Shrink {
        /// A seed, or a file.
        what: String,
        #[command(flatten)]
        overrides: Overrides,
        /// The maximum number of runs.
        #[arg(long, default_value_t = 300)]
        runs: usize,
    },
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Cases { folder } => cases(&folder),
        // Checks that no situation of the coverage report occurs while its cause is switched off.
        Command::Dark { count } => causes::check(count),
        Command::Hashes { seeds, overrides } => {
            for seed in seeds {
                println!("{seed} {:016x}", overrides.hash(seed));
            }
            Ok(())
        }
        Command::Histories { runs, overrides } => {
            runs.iter().try_for_each(|run| print_histories(run, &overrides))
        }
        Command::Seeds(seeds) => seeds.run(),
        Command::Steps(steps) => steps.run(),
        Command::Replay { what: case, overrides, trace, events } => {
            // Pair the output file with the function that runs the case and produces that output.
            let trace_output = match (trace, events) {
                (Some(path), _) => Some((path, run_traced as Traced)),
                (None, Some(path)) => Some((path, run_with_events as Traced)),
                (None, None) => None,
            };
            replay(&case, &overrides, trace_output)
        }
        Command::Show { seed, overrides } => {
            print_json(&overrides.case(seed)).map_err(Failed::from)
        }
        Command::Shrink { what: case, overrides, runs } => shrink_case(&case, &overrides, runs),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failed) => {
            eprintln!("kontiki-sim: {failed}");
            failed.code()
        }
    }
}

/// The reason why a command fails.
#[derive(Debug)]
enum Failed {
    /// An invariant was violated. The exit code is 1.
    Violation(String),
    /// The tool cannot continue. The exit code is 2.
    Tool(String),
    /// An expected situation did not occur, or an unexpected one did. The exit code is 3.
    Coverage(String),
}

impl Failed {
    fn code(&self) -> ExitCode {
        ExitCode::from(match self {
            Self::Violation(_) => 1,
            Self::Tool(_) => 2,
            Self::Coverage(_) => 3,
        })
    }
}

impl From<String> for Failed {
    fn from(reason: String) -> Self {
        Self::Tool(reason)
    }
}

impl From<&str> for Failed {
    fn from(reason: &str) -> Self {
        Self::Tool(reason.to_owned())
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Violation(reason) | Self::Tool(reason) | Self::Coverage(reason)) = self;
        f.write_str(reason)
    }
}

/// Returns the run of a seed or of a saved file, with the options from the command line.
fn case(what: &str, overrides: &Overrides) -> Result<Case, String> {
    if let Ok(seed) = what.parse() {
        return Ok(overrides.case(seed));
    }
    let text = std::fs::read_to_string(what).map_err(|error| format!("{what}: {error}"))?;
    let case = serde_json::from_str(&text);
    let mut case: Case = case.map_err(|error| format!("{what}: {error}"))?;
    overrides.change(&mut case.options);
    Ok(case)
}

fn cases(folder: &Path) -> Result<(), Failed> {
    let listed = std::fs::read_dir(folder);
    let listed = listed.map_err(|error| format!("{}: {error}", folder.display()))?;
    let mut paths: Vec<PathBuf> = listed.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.retain(|path| path.extension().is_some_and(|ending| ending == "json"));
    paths.sort();
    if paths.is_empty() {
        return Err(format!("there is no case in {}", folder.display()).into());
    }

    for path in &paths {
        let name = path.display().to_string();
        let case = case(&name, &Overrides::default())?;
        if let Some(violation) = run(&case.options, &case.plan).violation {
            return Err(Failed::Violation(format!("{name}: {violation}")));
        }
    }
    println!("{} cases in {} violate no invariant", paths.len(), folder.display());
    Ok(())
}

fn print_histories(what: &str, overrides: &Overrides) -> Result<(), Failed> {
    let case = case(what, overrides)?;
    let (_, histories) = run_with_histories(&case.options, &case.plan);
    for (number, history) in histories.iter().enumerate() {
        let name = format!("history {number} of {what}");
        println!("{}", serde_json::json!({ "name": name, "operations": history }));
    }
    Ok(())
}

/// Runs a case and returns its trace.
type Traced = fn(&Options, &Plan) -> (Report, Vec<String>);

fn replay(
    what: &str,
    overrides: &Overrides,
    output: Option<(PathBuf, Traced)>,
) -> Result<(), Failed> {
    let case = case(what, overrides)?;
    let report = match output {
        None => run(&case.options, &case.plan),
        Some((path, run)) => {
            let (report, lines) = run(&case.options, &case.plan);
            std::fs::write(path, lines.join("\n")).map_err(|error| error.to_string())?;
            report
        }
    };

    println!("trace {:016x}", report.trace);
    print_json(&report)?;
    match report.violation {
        Some(violation) => Err(Failed::Violation(violation.to_string())),
        None => Ok(()),
    }
}

fn shrink_case(what: &str, overrides: &Overrides, runs: usize) -> Result<(), Failed> {
    let case = case(what, overrides)?;
    let report = run(&case.options, &case.plan);
    let violation = report.violation.ok_or("this case violates no invariant")?;
    eprintln!("{violation}");
    Ok(print_json(&shrink(&case, violation.invariant, runs))?)
}

fn print_json(value: &impl serde::Serialize) -> Result<(), String> {
    let text = serde_json::to_string_pretty(value).map_err(|error| error.to_string())?;
    println!("{text}");
    Ok(())
}
