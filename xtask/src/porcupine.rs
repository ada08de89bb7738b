//! Checks histories with Porcupine, an independent checker. Requires Go.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::patches;
use crate::project::target;
use crate::steps::{chaos_command, run};

/// Checks a number of new seeds, and four times as many short ones.
pub(crate) fn run_command(options: &[&str]) -> Result<(), String> {
    let [count] = options else { return Err("expected porcupine SEEDS".to_owned()) };
    let count: u64 = count.parse().map_err(|_| "the number of seeds is invalid")?;
    let first: u64 = crate::sim::first_seed_of_today().parse().map_err(|_| "invalid seed")?;
    let checker = build()?;
    patches::build()?;
    // A checker that accepts everything would pass, too.
    let case = format!("tests/tools/sim/mutants/{DEFECT}.json");
    let (_, printed) = examine(&checker, patches::simulator(DEFECT)?.args(["histories", &case]))?;
    if !printed.contains("is not linearizable") {
        return Err(format!("the planted defect {DEFECT} was not found: {printed}"));
    }
    for (kind, count) in [(None, count), (Some("--quick"), 4 * count)] {
        let seeds = (first..first + count).map(|seed| seed.to_string());
        let mut simulator = patches::simulator("")?;
        let (is_good, printed) =
            examine(&checker, simulator.arg("histories").args(kind).args(seeds))?;
        print!("   {count} seeds {}: {printed}", kind.unwrap_or("in full"));
        if !is_good {
            return Err("Porcupine does not accept these histories".to_owned());
        }
    }
    Ok(())
}

/// Kills two real servers with a witness, and checks the histories of their clients.
pub(crate) fn witness(options: &[&str]) -> Result<(), String> {
    let (checker, histories) = (build()?, target()?.join("witness-histories.json"));
    run(chaos_command("witness --histories")?.arg(&histories).args(options))?;
    run(Command::new(checker).stdin(File::open(histories).map_err(|error| error.to_string())?))
}

/// Returns the path of the checker.
fn build() -> Result<PathBuf, String> {
    let checker = target()?.join(format!("porcupine{}", std::env::consts::EXE_SUFFIX));
    let mut build = Command::new("go");
    run(build.current_dir("tests/tools/sim/porcupine").args(["build", "-o"]).arg(&checker))?;
    Ok(checker)
}

/// Returns whether the checker accepts the histories that `simulator` prints, and its output.
fn examine(checker: &Path, simulator: &mut Command) -> Result<(bool, String), String> {
    let failed = |error: std::io::Error| error.to_string();
    let mut simulator = simulator.stdout(Stdio::piped()).spawn().map_err(failed)?;
    let histories = simulator.stdout.take().ok_or("the simulator has no output")?;
    let checked = Command::new(checker).stdin(histories).stderr(Stdio::inherit()).output();
    let (checked, simulated) = (checked.map_err(failed)?, simulator.wait().map_err(failed)?);
    let is_good = checked.status.success() && simulated.success();
    Ok((is_good, String::from_utf8_lossy(&checked.stdout).into_owned()))
}

/// A planted defect that lets a read return an old value.
const DEFECT: &str = "ReadBeforeApplied";
