//! Checks that programs and servers of the releases keep working.
//!
//! `tests/tools/released` contains the data of the releases, which the tests open.

pub(crate) mod programs;
pub(crate) mod semver;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::steps::{cargo_command, chaos_command, output, packages, run};

/// Upgrades servers of each release one after another under load. If the release has witnesses,
/// also upgrades a pair with one.
pub(crate) fn upgrade(options: &[&str]) -> Result<(), String> {
    selected(options)?.iter().copied().try_for_each(|release| {
        let servers = build(release, "--example kv")?.join("debug/examples/kv");
        let same = SAME_VERSION.contains(&release).then_some("--same-version");
        run(chaos_command("upgrade")?.arg(&servers).args(same))?;
        if RELEASES[FIRST_WITH_WITNESS..].contains(&release) {
            run(chaos_command("upgrade-pair")?.arg(servers))?;
        }
        Ok(())
    })
}

/// Returns all releases, or with `--newest` the last one.
fn selected(options: &[&str]) -> Result<&'static [&'static str], String> {
    match options {
        [] => Ok(&RELEASES),
        ["--newest"] => Ok(&RELEASES[RELEASES.len() - 1..]),
        _ => Err("expected no argument, or --newest".to_owned()),
    }
}

/// Builds the example `kv` of the newest release that knows no witness, and returns its path.
pub(crate) fn server_without_witness() -> Result<PathBuf, String> {
    Ok(build(RELEASES[FIRST_WITH_WITNESS - 1], "--example kv")?.join("debug/examples/kv"))
}

/// Builds the benchmark of the first release, and prints its path. The current benchmark uses this
/// command, and runs the program.
pub(crate) fn benchmark() -> Result<(), String> {
    let program = build(RELEASES[0], "--profile bench --package bench-peers")?;
    println!("{}", program.join("release/bench-peers").display());
    Ok(())
}

/// Returns the dependencies of the released programs, with all features of the releases.
fn libraries_of_programs() -> Result<Vec<Value>, String> {
    let packages = packages()?;
    let users = packages.iter().find(|package| package["name"] == "released");
    let libraries = users.and_then(|package| package["dependencies"].as_array());
    Ok(libraries.ok_or("there is no package `released`")?.clone())
}

/// Extracts the files of a release from git's history, and returns their directory.
fn sources(release: &str) -> Result<PathBuf, String> {
    let root = std::env::current_dir().map_err(|error| error.to_string())?;
    let directory = root.join("target/released").join(release);
    let (archive, sources) = (directory.join("sources.tar"), directory.join("sources"));
    fs::create_dir_all(&sources).map_err(|error| error.to_string())?;
    // The files get the time of the commit, so cargo does not build them again.
    output(Command::new("git").args(["archive", release, "--output"]).arg(&archive)).map_err(
        |error| {
            format!("cannot read {release}; a shallow clone needs `git fetch --unshallow`: {error}")
        },
    )?;
    output(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&sources))?;
    Ok(sources)
}

/// Builds a part of a release, and returns the directory with the programs.
fn build(release: &str, part: &str) -> Result<PathBuf, String> {
    let sources = sources(release)?;
    let programs = sources.with_file_name("target");
    let mut build = cargo_command(&format!("build --quiet {part}"));
    run(build.current_dir(sources).env("CARGO_TARGET_DIR", &programs))?;
    Ok(programs)
}

/// The commits whose programs and data count as released, the oldest first.
const RELEASES: [&str; 5] = ["96d5771", "276ef79", "de1bf6b", "0b3a334", "3420978"];
/// The first release with a witness, as an index of [`RELEASES`].
const FIRST_WITH_WITNESS: usize = 2;
/// The releases with the current version of kontiki's data, which still start after an upgrade.
const SAME_VERSION: [&str; 3] = ["de1bf6b", "0b3a334", "3420978"];
