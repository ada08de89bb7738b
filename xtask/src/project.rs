//! Projects outside of the workspace, as users have them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::steps::cargo_command;

/// Creates a program with these dependencies, which may be followed by other sections.
///
/// With the profile and the lock file of the repository, the project shares compiled crates with
/// the other steps.
pub(crate) fn create(folder: &Path, dependencies: &str, main: &str) -> Result<(), String> {
    // Remove the files of an earlier run.
    let _ = fs::remove_dir_all(folder);
    let workspace = read(Path::new("Cargo.toml"))?;
    let profile = workspace.split("\n[").filter(|section| section.starts_with("profile.dev"));
    let profile: String = profile.map(|section| format!("[{section}\n")).collect();
    let package = "[package]\nname = \"user-program\"\nedition = \"2024\"\n\n[workspace]\n";
    let manifest = format!("{package}\n{profile}\n[dependencies]\n{dependencies}");
    write(&folder.join("Cargo.toml"), &manifest)?;
    write(&folder.join("Cargo.lock"), &read(Path::new("Cargo.lock"))?)?;
    write(&folder.join("src/main.rs"), main)
}

/// Returns a command of Cargo for a project.
pub(crate) fn cargo(folder: &Path, line: &str) -> Result<Command, String> {
    let mut command = cargo_command(line);
    command.current_dir(folder).env("CARGO_TARGET_DIR", target()?);
    // All files of the project are new, so an incremental build would only take longer.
    command.env("CARGO_INCREMENTAL", "0");
    Ok(command)
}

/// Returns the target directory of the workspace.
pub(crate) fn target() -> Result<PathBuf, String> {
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    std::path::absolute(target).map_err(|error| error.to_string())
}

pub(crate) fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<(), String> {
    let folder = path.parent().unwrap_or(path);
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(path, text));
    written.map_err(|error| format!("{}: {error}", path.display()))
}
