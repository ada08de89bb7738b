//! Runs the fuzz targets over the committed corpora and mutations of them.

use std::fs;
use std::process::Command;

use crate::project::target;
use crate::steps::{cargo_command, output, run};

/// Runs a command of the fuzzer: `run` (the default), `replay TARGET FILE` or `seeds`. Without
/// arguments, it runs the corpora and 30 seconds of mutations, which are the same each time.
pub(crate) fn run_command(arguments: &[&str]) -> Result<(), String> {
    if let ["coverage", seconds] = arguments {
        return with_coverage(seconds);
    }
    let arguments = if arguments.is_empty() { &["--seconds", "30"] } else { arguments };
    let mut fuzzer = fuzzer();
    if arguments.first().is_some_and(|first| first.starts_with("--")) {
        fuzzer.arg("run");
    }
    run(fuzzer.args(arguments))
}

/// Runs each target with libFuzzer for so many seconds. Its files go to `target/fuzz`.
fn with_coverage(seconds: &str) -> Result<(), String> {
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]))?;
    let (host, directory) = (host.trim(), target()?.join("fuzz"));
    // With an explicit target, build scripts are not instrumented.
    let mut build = cargo_command("build --quiet --manifest-path tests/tools/fuzz/Cargo.toml");
    run(build
        .args(["--target", host, "--target-dir"])
        .arg(&directory)
        .env("RUSTFLAGS", COVERAGE)
        .env("CARGO_INCREMENTAL", "0"))?;
    for corpus in
        fs::read_dir("tests/tools/fuzz/corpus").map_err(|error| error.to_string())?.flatten()
    {
        let (name, found) = (corpus.file_name(), directory.join("inputs").join(corpus.file_name()));
        fs::create_dir_all(&found).map_err(|error| error.to_string())?;
        println!("   {}", name.display());
        let mut fuzzer = Command::new(directory.join(host).join("debug").join(name));
        fuzzer.args([
            "-verbosity=0",
            "-print_funcs=0",
            "-print_final_stats=1",
            &format!("-max_total_time={seconds}"),
        ]);
        run(fuzzer
            .arg(format!("-artifact_prefix={}-", found.display()))
            .arg(found)
            .arg(corpus.path()))?;
    }
    Ok(())
}

fn fuzzer() -> Command {
    // The profile of the simulator is optimized, with assertions and overflow checks.
    cargo_command("run --quiet --profile sim --package kontiki-fuzz-targets --")
}

/// The instrumentation of `cargo fuzz`, without the sanitizer, which safe Rust does not need.
const COVERAGE: &str = "-Copt-level=1 -Cdebug-assertions -Cdebuginfo=0 -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=4 -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares";
