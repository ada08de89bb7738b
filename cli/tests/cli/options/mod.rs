//! Each option of the CLI has an effect.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

mod live;
mod offline;
mod proxies;
mod requests;

/// Returns a command that runs in `directory`.
fn command(directory: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    command.args(arguments.split_whitespace()).current_dir(directory);
    // If `--address` had no effect, the command must fail instead of using the default address.
    command.env("NOMAD_ADDR", "invalid").env_remove("NOMAD_REGION").env_remove("NOMAD_TOKEN");
    command
}

/// Returns the standard output of a command, or its standard error if it fails.
fn run(directory: &Path, arguments: &str) -> Result<String, String> {
    let output = command(directory, arguments).output().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

/// Returns up to `count` lines of the standard output of a command, and then kills it.
fn first_lines(directory: &Path, arguments: &str, count: usize) -> Vec<String> {
    let mut command = command(directory, arguments);
    let mut process = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let output = BufReader::new(process.stdout.take().unwrap());
    let lines = output.lines().map_while(Result::ok).take(count).collect();

    process.kill().unwrap();
    process.wait().unwrap();
    lines
}

#[test]
fn version_is_that_of_the_package() {
    let text = run(Path::new("."), "--version").unwrap();
    assert_eq!(text.trim(), concat!("kontiki ", env!("CARGO_PKG_VERSION")));
}
