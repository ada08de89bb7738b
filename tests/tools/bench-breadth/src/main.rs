//! Times each feature of kontiki with a small and a large input, and prints one row for each.
//!
//! Three durable servers and their clients run in one process, so CPU time includes all of them.
//! The README of this package describes the rows and their columns.

mod closed_loop;
mod cluster;
mod cpu;
mod failures;
mod groups;
mod http_connection;
mod options;
mod restart;
mod runtime;
mod server;
mod store;
mod timed;

use std::process::{Command, ExitCode};

use kontiki::{BoxError, Chain};

use self::options::Options;
use self::runtime::RuntimeKind;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", Chain(&*error));
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let options = Options::parse(&arguments)?;
    let Some(kind) = options.runtime else {
        return run_on_each_runtime(&arguments);
    };

    println!("== {}", kind.name());
    runtime::block_on(kind, run_groups(&options))
}

/// Runs the selected groups. An error ends the run, because the servers of the failed group may
/// still use the CPU, which would distort later rows.
async fn run_groups(options: &Options) -> Result<(), BoxError> {
    for group in &options.groups {
        group.run(options.cli.as_deref()).await?;
    }
    Ok(())
}

/// Runs this program once for each runtime. A shared process would favour the second runtime,
/// because the first use of a page of memory is slow.
fn run_on_each_runtime(arguments: &[String]) -> Result<(), BoxError> {
    let mut failed = Vec::new();
    for kind in RuntimeKind::ALL {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--runtime", kind.name()]).args(arguments);
        if !command.status()?.success() {
            failed.push(kind.name());
        }
    }

    if !failed.is_empty() {
        return Err(format!("the benchmark failed on {}", failed.join(" and ")).into());
    }
    Ok(())
}

/// The width of the first column of the output, which has the name of the row.
const NAME_WIDTH: usize = 52;
