//! Checks that the programs and servers of the last release keep working.
//!
//! `tests/tools/released` contains the data of all releases, which the tests open.

pub(crate) mod programs;
mod upgrade_steps;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::steps::{cargo_command, chaos_command, output, packages, run};

/// Upgrades the servers of the last release one after another under load, and then a pair with a
/// witness.
pub(crate) fn upgrade() -> Result<(), String> {
    let servers = build(LAST_RELEASE, "--example kv")?.join("debug/examples/kv");
    run(chaos_command("upgrade")?.arg(&servers))?;
    run(chaos_command("upgrade-pair")?.arg(servers))
}

/// Returns the dependencies of the released programs, with all features of the release.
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

/// The commit of 0.1.5, whose programs must keep working, and from which rolling upgrades work.
const LAST_RELEASE: &str = "882b85ef";
