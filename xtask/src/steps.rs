//! The commands that only call Cargo or a test program, and the helpers for such calls.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

/// The comparisons with other libraries, which are a workspace of their own.
const BENCH_PEERS: &str = "tests/tools/bench-peers/Cargo.toml";

/// The browser test of the web console.
const CONSOLE_TEST: &str = "tests/tools/console";
/// The example on fjall, which is a workspace of its own.
const FJALL: &str = "examples/fjall/Cargo.toml";

/// The features of the library that need no check of their own.
const NO_OWN_CODE: [&str; 2] = ["default", "slow-tests"];

/// Selects the build of the second tier of tests. Commands that share it compile nothing twice.
pub(crate) const OPTIMIZED: &str = "--profile optimized --workspace --all-features";

/// Uses the web console in Chromium while servers fail.
pub(crate) fn console() -> Result<(), String> {
    cargo(&format!("build --quiet {OPTIMIZED} --example kv --bin chaos"))?;
    run(Command::new("npm").args(["ci", "--ignore-scripts"]).current_dir(CONSOLE_TEST))?;

    let target = crate::project::target()?;
    let mut test = Command::new("npm");
    test.arg("test").current_dir(CONSOLE_TEST);
    test.env("PROGRAMS", target.join("optimized")).env("SCREENSHOTS", target.join("console"));
    run(&mut test)
}

/// Monitors a cluster with Prometheus.
pub(crate) fn monitoring() -> Result<(), String> {
    run(&mut chaos_command("monitoring")?)
}

/// Uses the operator API with the clients of Nomad. Requires Go, Python and curl, or with the name
/// `curl` only that.
pub(crate) fn nomad_clients(names: &[&str]) -> Result<(), String> {
    run(chaos_command("nomad-clients")?.args(names))
}

/// Runs a cluster with the gRPC transport behind nginx.
pub(crate) fn nginx() -> Result<(), String> {
    cargo(&format!("build --quiet {OPTIMIZED} --example nginx"))?;
    run(&mut Command::new(crate::project::target()?.join("optimized/examples/nginx")))
}

/// Forms many clusters from lists of addresses, while servers crash and lose their disks.
pub(crate) fn formation() -> Result<(), String> {
    let mut tests = cargo_command("test --profile sim --all-features --test faults formation::");
    run(tests.env("FORMATION_SEEDS", "2000"))
}

/// Lints and tests the example on fjall.
pub(crate) fn fjall() -> Result<(), String> {
    lint_fjall()?;
    cargo(&format!("test --locked --target-dir target --manifest-path {FJALL}"))
}

pub(crate) fn lint_fjall() -> Result<(), String> {
    cargo(&format!("fmt --check --manifest-path {FJALL}"))?;
    let options = format!("--locked --target-dir target --manifest-path {FJALL}");
    cargo(&format!("clippy --all-targets {options} -- -D warnings"))
}

/// Tests the examples for other web frameworks, which are a separate workspace.
pub(crate) fn frameworks() -> Result<(), String> {
    ["frameworks", "s3_witness"].into_iter().try_for_each(|example| {
        let manifest = format!("--manifest-path examples/{example}/Cargo.toml");
        cargo(&format!("fmt --check {manifest}"))?;
        cargo(&format!("test --locked --target-dir target/frameworks {manifest}"))
    })
}

/// Runs real servers under all kinds of faults; see tests/tools.
pub(crate) fn chaos(options: &[&str]) -> Result<(), String> {
    run(chaos_command("chaos")?.args(options))
}

/// Kills real servers while clients write to them.
pub(crate) fn crash(options: &[&str]) -> Result<(), String> {
    run(chaos_command("crash")?.args(options))
}

/// Replaces real servers while clients write to them.
pub(crate) fn replace(options: &[&str]) -> Result<(), String> {
    run(chaos_command("replace")?.args(options))
}

/// Builds the program `chaos`, and returns a command that runs it with these arguments.
pub(crate) fn chaos_command(line: &str) -> Result<Command, String> {
    // With an example and all features, Cargo selects the features of the tests, and reuses their
    // crates. `cargo run` would compile the library and many dependencies again.
    cargo(&format!("build --quiet {OPTIMIZED} --example kv --bin chaos"))?;
    let program = format!("optimized/chaos{}", std::env::consts::EXE_SUFFIX);
    let mut command = outside_of_cargo(crate::project::target()?.join(program));
    command.args(line.split(' '));
    Ok(command)
}

pub(crate) fn fmt() -> Result<(), String> {
    cargo("fmt --all --check")?;
    cargo(&format!("fmt --check --manifest-path {BENCH_PEERS}"))
}

pub(crate) fn clippy() -> Result<(), String> {
    cargo("clippy --workspace --all-targets --test control_plane --all-features -- -D warnings")
}

/// Checks the benchmarks, which are a separate workspace with many more dependencies.
pub(crate) fn peers() -> Result<(), String> {
    cargo(&format!("clippy --manifest-path {BENCH_PEERS} --target-dir target -- -D warnings"))
}

/// Runs both tiers of tests, or those that the arguments of `cargo test` select.
///
/// A selection of targets, unlike one of packages, keeps the features of the dependencies, so
/// nothing is compiled a second time.
pub(crate) fn test(selection: &[&str]) -> Result<(), String> {
    let mut tests = cargo_command(&format!("test {OPTIMIZED}"));
    // Some tests wait, so the default for two cores would not use both.
    tests.env("RUST_TEST_THREADS", "3");
    run(tests.args(selection))
}

pub(crate) fn docs() -> Result<(), String> {
    let mut command =
        cargo_command("doc --workspace --all-features --no-deps --document-private-items");
    run(command.env("RUSTDOCFLAGS", "-D warnings"))
}

/// Runs the benchmarks; see tests/tools/bench-peers/README.md.
pub(crate) fn bench(options: &[&str]) -> Result<(), String> {
    let command = "run --profile bench --target-dir target --manifest-path";
    run(cargo_command(command).args([BENCH_PEERS, "--"]).args(options))
}

/// Times each feature; see tests/tools/bench-breadth/README.md.
pub(crate) fn breadth(options: &[&str]) -> Result<(), String> {
    // One build for both programs compiles the library only once.
    cargo("build --release --package bench-breadth --package kontiki-cli")?;
    let directory = crate::project::target()?.join("release");
    let program = |name| directory.join(format!("{name}{}", std::env::consts::EXE_SUFFIX));

    let mut command = Command::new(program("bench-breadth"));
    run(command.arg("--cli").arg(program("kontiki")).args(options))
}

/// Runs the long scenarios; see tests/tools.
pub(crate) fn soak(names: &[&str]) -> Result<(), String> {
    run(cargo_command("run --release --package soak --").args(names))
}

/// Runs `kontiki-sqlite` in real processes; see tests/tools.
pub(crate) fn databases(options: &[&str]) -> Result<(), String> {
    run(cargo_command("run --quiet --release --package databases --").args(options))
}

pub(crate) fn deny(options: &[&str]) -> Result<(), String> {
    if run(Command::new("cargo").args(["deny", "--version"])).is_err() {
        cargo("install --locked --debug cargo-deny")?;
    }
    match options {
        [] => cargo("deny check bans licenses sources"),
        ["advisories"] => {
            cargo("deny fetch db").map_err(|_| "not run: the advisories cannot be fetched")?;
            cargo("deny check advisories")
        }
        _ => Err("expected deny [advisories]".to_owned()),
    }
}

/// Returns the metadata of the workspace members.
pub(crate) fn packages() -> Result<Vec<serde_json::Value>, String> {
    Ok(metadata(Path::new("."))?["packages"].as_array().ok_or("no packages")?.clone())
}

/// Returns the metadata of the workspace in a directory.
pub(crate) fn metadata(root: &Path) -> Result<serde_json::Value, String> {
    let text = output(cargo_command("metadata --format-version 1 --no-deps").current_dir(root))?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

/// Checks that the library does not depend on a runtime without its features.
pub(crate) fn tree() -> Result<(), String> {
    let mut command =
        cargo_command("tree -p kontiki -e normal --no-default-features --prefix none");
    let output = command.output().map_err(|error| error.to_string())?;
    let tree = String::from_utf8_lossy(&output.stdout);
    let banned = [
        "tokio",
        "smol",
        "async-std",
        "async-executor",
        "async-io",
        "async-net",
        "mio",
        "polling",
        "hyper",
        "socket2",
    ];
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    let found: Vec<&str> = names.filter(|name| banned.contains(name)).collect();
    if !output.status.success() || !found.is_empty() {
        return Err(format!("found {found:?} in\n{tree}"));
    }
    Ok(())
}

/// Checks the library with each single feature, and with none. The other steps use all features.
pub(crate) fn features() -> Result<(), String> {
    let packages = packages()?;
    let library = packages.iter().find(|package| package["name"] == "kontiki");
    let features =
        library.and_then(|package| package["features"].as_object()).ok_or("no library")?;
    let single = features.keys().map(String::as_str).filter(|name| !NO_OWN_CODE.contains(name));
    for feature in single.chain([""]) {
        println!("   features: {}", if feature.is_empty() { "none" } else { feature });
        // `RUSTFLAGS` would compile all dependencies again.
        let mut command = cargo_command("rustc --quiet --profile check --package kontiki --lib");
        command.args(["--no-default-features", "--features", feature, "--", "-D", "warnings"]);
        run(&mut command)?;
    }
    Ok(())
}

pub(crate) fn cargo(line: &str) -> Result<(), String> {
    run(&mut cargo_command(line))
}

pub(crate) fn cargo_command(line: &str) -> Command {
    let mut command = outside_of_cargo("cargo");
    command.args(line.split(' '));
    command
}

/// Returns a command without the variables with which `cargo run` describes this package. The build
/// script of ring depends on them, so each change between `cargo test` and `cargo xtask test` would
/// compile the library and all tests again.
fn outside_of_cargo(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the output of a command, or an error if it fails.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(stdout) } else { Err(format!("{command:?}: {stdout}{stderr}")) }
}

pub(crate) fn run(command: &mut Command) -> Result<(), String> {
    let status = command.status().map_err(|error| error.to_string())?;
    if status.success() { Ok(()) } else { Err(format!("{command:?} failed with {status}")) }
}
