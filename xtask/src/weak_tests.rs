//! Searches for weak tests: lets `cargo-mutants` change the code in many places, and lists the
//! changes that no quick test notices.

use std::process::Command;

use crate::steps::{cargo, cargo_command, output, run};

/// Tries about `--count` changes, which are spread over all of them, in the given files and
/// folders.
pub(crate) fn search(options: &[&str]) -> Result<(), String> {
    let (count, paths) = match options {
        ["--count", count, paths @ ..] => (count.parse().or(Err("--count needs a number"))?, paths),
        paths => (20, paths),
    };
    if run(&mut cargo_command("mutants --version")).is_err() {
        cargo("install --locked cargo-mutants")?;
    }
    let paths = if paths.is_empty() { &FOLDERS[..] } else { paths };
    let changes = output(mutants(paths).arg("--list"))?.lines().count();
    let step = changes.checked_div(count).ok_or("--count must not be 0")?.max(1);
    let mut search = mutants(paths);
    search.args(["--sharding", "round-robin", "--shard", &format!("0/{step}")]);
    search.args(["--profile", "optimized"]);
    // The run without a change ignores `--test-package`.
    search.arg("--cargo-arg=--package=kontiki-tests");
    // CI turns this off, and each change would then cost a whole build of the library.
    search.env("CARGO_INCREMENTAL", "1");
    search.args(["--cargo-arg=--lib", "--cargo-arg=--test=api", "--", "--"]);
    search.args(SLOW_TESTS.iter().flat_map(|name| ["--skip", name])).env("RUST_BACKTRACE", "0");
    match search.status().map_err(|error| error.to_string())?.code() {
        // 2 and 3 report changes that no test notices, or with which a test does not end.
        Some(0 | 2 | 3) => Ok(()),
        code => Err(format!("cargo mutants has failed with the code {code:?}")),
    }
}

fn mutants(paths: &[&str]) -> Command {
    let mut command = cargo_command("mutants --package kontiki --all-features --output target");
    command.args(["--test-package", "kontiki", "--test-package", "kontiki-tests"]);
    for path in paths {
        let files = if path.ends_with(".rs") { "" } else { "/**/*.rs" };
        command.arg("--file").arg(path.trim_end_matches('/').to_owned() + files);
    }
    command
}

/// Where the changes are made unless paths are given.
const FOLDERS: [&str; 4] = ["src/driver", "src/core", "src/membership", "src/recovery"];
/// Parts of the names of tests that use real time, sockets or files.
const SLOW_TESTS: [&str; 8] = [
    "storage::",
    "tls::",
    "http::",
    "tcp::",
    "tokio::",
    "smol::",
    "async_std::",
    "custom_transport::",
];
