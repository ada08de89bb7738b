//! Checks the workspace for Windows and for Apple silicon, and runs the demo and tests under Wine
//! and qemu-user. All files are below `target/systems`.

mod skipped;
mod toolchain;
mod wine;

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

use self::toolchain::Toolchain;
use self::wine::Wine;
use crate::steps::OPTIMIZED;

type Part = fn() -> Result<(), String>;

const PARTS: [(&str, Part); 3] = [("arm64", arm64), ("windows", windows), ("macos", macos)];

/// Runs all parts, or the named ones, even if some fail. A part that lacks a tool fails.
pub(crate) fn check(names: &[&str]) -> Result<(), String> {
    let known = PARTS.map(|(name, _)| name);
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("no part has the name {name}; the parts are {}", known.join(", ")));
    }
    let mut failures = Vec::new();
    for (name, part) in PARTS.iter().filter(|(name, _)| names.is_empty() || names.contains(name)) {
        println!("== systems {name}");
        match part() {
            Ok(()) => println!("== systems {name}: ok"),
            Err(reason) => failures.push(format!("{name}: {reason}")),
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Builds all targets with MinGW, and runs them under Wine.
fn windows() -> Result<(), String> {
    if cfg!(windows) {
        return Err("not run: on Windows, use `cargo xtask test`".into());
    }
    require(MINGW, "apt-get install gcc-mingw-w64-x86-64-win32")?;
    let toolchain = Toolchain::for_target(WINDOWS)?;
    // Without an optimized library, the second tier of tests would take five times as long.
    let options = format!("--locked {OPTIMIZED} --target {WINDOWS}");
    let cargo = |line: &str| toolchain.cargo(&format!("{line} {options}"));
    let build = Build::run(cargo("build --all-targets")?)?;
    let tested = Wine::start().and_then(|wine| {
        let mut results = vec![wine.run_demo(&build.programs)];
        let tests = build.programs.iter().filter(|program| program.is_test);
        results.extend(tests.map(|program| wine.run_tests(program)));
        results.push(wine.run_doctests(cargo("test --doc --no-fail-fast")?));
        all(results)
    });
    all(vec![build.deny_warnings(), tested])
}

/// Runs the demo and the tests of the stores for Linux on ARM64, under qemu-user.
fn arm64() -> Result<(), String> {
    require("aarch64-linux-gnu-gcc", "apt-get install gcc-aarch64-linux-gnu")?;
    require("qemu-aarch64", "apt-get install qemu-user")?;
    let toolchain = Toolchain::for_target(ARM64)?;
    let lines = [
        "run --locked --example three_nodes -- --demo --port 0",
        "test --locked --package kontiki --features slow-tests --lib -- storage::",
    ];
    lines.into_iter().try_for_each(|line| {
        let (mut cargo, target) =
            (toolchain.cargo(line)?, "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU");
        cargo.env(format!("{target}_LINKER"), "aarch64-linux-gnu-gcc");
        cargo.env(format!("{target}_RUNNER"), "qemu-aarch64 -L /usr/aarch64-linux-gnu");
        crate::steps::run(cargo.env("CARGO_BUILD_TARGET", ARM64))
    })
}

/// Checks the Rust code for Apple silicon. Linking would need Apple's SDK.
fn macos() -> Result<(), String> {
    let line = format!("check --all-targets {EVERYTHING} --target {APPLE}");
    let mut check = Toolchain::for_target(APPLE)?.cargo(&line)?;
    if cfg!(not(target_os = "macos")) {
        // The C code of dependencies needs the SDK too, and a check does not use the result.
        check.env("CC_aarch64_apple_darwin", "true").env("AR_aarch64_apple_darwin", "true");
    }
    Build::run(check)?.deny_warnings()
}

/// What Cargo has reported about a build without errors.
struct Build {
    programs: Vec<Program>,
    warnings: usize,
}

/// An executable file of a build.
struct Program {
    /// The name of the target in its manifest.
    name: String,
    path: PathBuf,
    /// The directory of its package.
    directory: PathBuf,
    is_test: bool,
}

impl Build {
    /// Runs Cargo, and prints the messages of the compiler. Warnings are only counted, because
    /// `-D warnings` would hide the results of all crates that depend on the one with a warning.
    fn run(mut cargo: Command) -> Result<Self, String> {
        cargo.args(["--keep-going", "--message-format", "json"]).stdout(Stdio::piped());
        let mut child = cargo.spawn().map_err(|error| format!("starting cargo: {error}"))?;
        let lines = BufReader::new(child.stdout.take().ok_or("cargo has no output")?).lines();
        let mut build = Self { programs: Vec::new(), warnings: 0 };
        for line in lines.map_while(Result::ok) {
            let Ok(message) = serde_json::from_str::<Value>(&line) else { continue };
            eprint!("{}", message["message"]["rendered"].as_str().unwrap_or_default());
            build.warnings += usize::from(message["message"]["level"] == "warning");
            build.programs.extend(Program::of(&message));
        }
        build.programs.sort_by(|a, b| a.path.cmp(&b.path));
        match child.wait().map_err(|error| error.to_string())?.success() {
            true => Ok(build),
            false => Err("the workspace does not compile".into()),
        }
    }

    fn deny_warnings(&self) -> Result<(), String> {
        if self.warnings == 0 { Ok(()) } else { Err(format!("{} warnings", self.warnings)) }
    }
}

impl Program {
    fn of(message: &Value) -> Option<Self> {
        Some(Self {
            name: message["target"]["name"].as_str()?.to_owned(),
            path: message["executable"].as_str()?.into(),
            directory: PathBuf::from(message["manifest_path"].as_str()?).parent()?.to_owned(),
            is_test: message["profile"]["test"] == true,
        })
    }
}

/// Returns an error with the command that installs a program, if the program cannot be started.
fn require(program: &str, installation: &str) -> Result<(), String> {
    let started = Command::new(program).arg("--version").output();
    started.map(drop).map_err(|_| format!("not run: {program} is missing (Debian: {installation})"))
}

/// Joins all errors.
fn all(results: Vec<Result<(), String>>) -> Result<(), String> {
    let errors: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
}

fn directory() -> Result<PathBuf, String> {
    Ok(crate::project::target()?.join("systems"))
}

const APPLE: &str = "aarch64-apple-darwin";
const ARM64: &str = "aarch64-unknown-linux-gnu";
const WINDOWS: &str = "x86_64-pc-windows-gnu";
const MINGW: &str = "x86_64-w64-mingw32-gcc";
const EVERYTHING: &str = "--locked --workspace --all-features";
