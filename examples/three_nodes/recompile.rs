//! Compiles the crates for TLS and QUIC when they are needed.

use std::process::Command;
use std::{env, io};

use kontiki_examples::output::Failure;

/// Compiles this program with the feature `encryption`, and runs it with the same arguments.
/// Returns only if that fails.
pub(crate) fn run_with_encryption() -> Failure {
    let Some(cargo) = env::var_os("CARGO") else {
        return format!("compiled without encryption: use `cargo {ARGUMENTS}`").into();
    };
    let mut command = Command::new(cargo);
    command.args(ARGUMENTS.split(' ')).args(env::args_os().skip(1));
    replace_process(&mut command).into()
}

/// Runs another program as this process, so that Ctrl-C reaches only that program.
#[cfg(unix)]
fn replace_process(command: &mut Command) -> io::Error {
    std::os::unix::process::CommandExt::exec(command)
}

#[cfg(not(unix))]
fn replace_process(command: &mut Command) -> io::Error {
    match command.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}

const ARGUMENTS: &str = "run --features encryption --example three_nodes --";
