//! Runs the fuzz targets over the committed corpora and mutations of them.

use std::process::Command;

use crate::steps::{cargo_command, run};

/// Runs a command of the fuzzer: `run` (the default), `replay TARGET FILE` or `seeds`. Without
/// arguments, it runs the corpora and 30 seconds of mutations, which are the same each time.
pub(crate) fn run_command(arguments: &[&str]) -> Result<(), String> {
    let arguments = if arguments.is_empty() { &["--seconds", "30"] } else { arguments };
    let mut fuzzer = fuzzer();
    if arguments.first().is_some_and(|first| first.starts_with("--")) {
        fuzzer.arg("run");
    }
    run(fuzzer.args(arguments))
}

fn fuzzer() -> Command {
    // The profile of the simulator is optimized, with assertions and overflow checks.
    cargo_command("run --quiet --profile sim --package kontiki-fuzz-targets --")
}
