//! Runs the simulator, compiled with optimizations and assertions.

use std::process::Command;

use serde_json::Value;

use crate::excuses::Excuses;
use crate::patches;
use crate::steps::{cargo_command, output, run};

/// Passes arguments to the command line of the simulator. Without any, it runs the seeds of CI.
pub(crate) fn run_command(arguments: &[&str]) -> Result<(), String> {
    if arguments.is_empty() { check() } else { run(simulator().args(arguments)) }
}

/// Runs fixed seeds of each preset, and some of the long ones again in another process. Also checks
/// that a failure is reported, and that no excuse is more frequent. Only the long test suite uses
/// new seeds, so that the result of CI is deterministic.
///
/// This uses the simulator with the planted defects, none of which is active. It thus shows that
/// the patches compile, and shares a build of several minutes with `mutants`.
fn check() -> Result<(), String> {
    patches::build()?;
    let simulator = || patches::simulator("");
    canary()?;

    let mut excuses = Excuses::default();
    let mut run_seeds = |arguments: String| {
        let arguments = arguments.trim_end();
        run(simulator()?.args(["seeds", "--report", REPORT]).args(arguments.split(' ')))?;
        let report = read(REPORT)?;
        excuses.add(arguments, &report).map(|()| report)
    };
    for (preset, count) in FULL_RUNS {
        let first = REPEATED_SEED + 1 - count;
        let report = run_seeds(format!("--first {first} --count {count} {preset}"))?;
        let preset = Some(preset).filter(|preset| !preset.is_empty());
        check_in_other_process(preset, &report)?;
    }
    for (options, count) in SHORT_RUNS {
        run_seeds(format!("--count {count} {options}"))?;
    }

    excuses.check()?;
    run(simulator()?.args(["steps", "--every", "48"]))
}

/// Returns the first seed of the long test suite, which is different each day.
#[expect(clippy::disallowed_methods, reason = "the day is printed, so the run can be repeated")]
pub(crate) fn first_seed_of_today() -> String {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let day = since.map_or(0, |since| since.as_secs() / 86_400);
    println!("   seeds of day {day}");
    (day * 100_000).to_string()
}

/// Makes 1 % of the seeds fail intentionally. The failure must be reported and saved to a file.
fn canary() -> Result<(), String> {
    let folder = "target/sim-canary";
    let arguments = ["--count", "1000", "--jobs", "1", "--quick", "--canary"];
    let output = patches::simulator("")?
        .args(["seeds", "--failures", folder])
        .args(arguments)
        .output()
        .map_err(|error| error.to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let seed = stderr.split_once("seed ").and_then(|(_, rest)| rest.split(':').next());
    let saved = seed.map(|seed| format!("{folder}/{seed}.json"));
    let is_reported = output.status.code() == Some(1) && stderr.contains("Canary");
    let mut again = patches::simulator("")?;
    let can_replay = saved.is_some_and(|saved| {
        let again = again.args(["replay", &saved]).output();
        again.is_ok_and(|again| again.status.code() == Some(1))
    });
    if is_reported && can_replay {
        Ok(())
    } else {
        Err(format!("an intentional failure was not reported: {stderr}"))
    }
}

/// Runs the seeds with a hash again in another process, environment and directory.
fn check_in_other_process(preset: Option<&str>, report: &Value) -> Result<(), String> {
    let hashes = report["hashes"].as_object().filter(|all| !all.is_empty());
    let hashes = hashes.ok_or("the report has no hashes")?;
    let mut other_process = patches::simulator("")?;
    other_process.env_clear().env("LANG", "C").current_dir(std::env::temp_dir());
    other_process.arg("hashes").args(preset).args(hashes.keys());
    let again = output(&mut other_process)?;
    let expected: Vec<String> = hashes
        .iter()
        .map(|(seed, hash)| format!("{seed} {}", hash.as_str().unwrap_or_default()))
        .collect();
    for line in again.lines() {
        if !expected.iter().any(|one| one == line) {
            return Err(format!("the history differs in another process: {line}"));
        }
    }
    println!("   {} seeds have the same history in two processes", again.lines().count());
    if again.lines().count() == expected.len() {
        Ok(())
    } else {
        Err("some seeds are missing in the second process".into())
    }
}

fn read(path: &str) -> Result<Value, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
    serde_json::from_str(&text).map_err(|error| format!("{path}: {error}"))
}

/// Returns the path of the compiled simulator.
pub(crate) fn program() -> Result<std::path::PathBuf, String> {
    let folder = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let path = std::path::Path::new(&folder).join("sim/kontiki-sim");
    std::path::absolute(&path).map_err(|error| format!("{}: {error}", path.display()))
}

fn simulator() -> Command {
    cargo_command("run --quiet --profile sim -p kontiki-sim --features cli --")
}

const REPORT: &str = "target/sim-report.json";
/// The presets of CI, each with its number of seeds. The first one lets the seed select everything.
/// The release check runs more seeds, and requires that they reach all situations.
const FULL_RUNS: [(&str, usize); 3] = [("", 40), ("--bytes", 8), ("--groups", 8)];
/// A report has the hash of every hundredth seed, so the seeds of each preset end with this one.
const REPEATED_SEED: usize = 100;
/// The options of the short runs of CI, each with its number of seeds.
const SHORT_RUNS: [(&str, usize); 9] = [
    ("--quick", 300),
    ("--short AimedCrash", 50),
    ("--short Membership", 50),
    ("--short Partition", 50),
    ("--short Wipe --set database=true --set batches=true", 100),
    ("--lost-disks Minority", 150),
    ("--lost-disks OnlyHidden", 50),
    ("--outgrown", 40),
    ("--witness", 250),
];
