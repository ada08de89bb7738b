//! The command-line tool of kontiki. This library is not part of the API: it only lets the tests of
//! other packages build the tool.

#[macro_use]
mod output;

mod allow_cleanup;
mod autopilot;
mod backup_source;
mod certificates;
mod compare;
mod data;
mod dev_certs;
mod go_flags;
mod groups;
mod may_stop;
mod new_file;
mod nomad;
mod operator;
mod progress;
mod server;
mod skip;
mod status;
#[cfg(test)]
mod tests;
mod versions;
mod witness;

use std::error::Error;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;
use kontiki::Chain;

/// Tools for kontiki clusters.
#[derive(Parser)]
#[command(name = "kontiki", version)]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    AllowCleanup(allow_cleanup::Options),
    Compare(compare::Options),
    /// Print a script with which a shell completes commands and options.
    Completions {
        /// The shell.
        shell: Shell,
    },
    #[command(subcommand)]
    Data(data::Command),
    DevCerts(dev_certs::Options),
    Groups(groups::Options),
    MayStop(may_stop::Options),
    #[command(subcommand)]
    Operator(operator::Command),
    #[command(subcommand)]
    Server(server::Command),
    Status(status::Options),
    Versions(versions::Options),
    Witness(witness::Options),
}

/// Runs the tool with the arguments of the process.
pub fn main() -> ExitCode {
    let arguments = go_flags::convert(std::env::args_os(), &Options::command());
    let options = match Options::try_parse_from(&arguments) {
        Ok(options) => options,
        Err(error) if error.use_stderr() => {
            output::print_error_lines(&without_logins(error.to_string(), &arguments));
            return ExitCode::FAILURE;
        }
        // The help or the version.
        Err(text) => text.exit(),
    };

    match run(options.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kontiki: {}", Chain(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Removes the logins of URLs from an error, which may quote a misplaced argument.
fn without_logins(mut error: String, arguments: &[OsString]) -> String {
    for argument in arguments.iter().filter_map(|argument| argument.to_str()) {
        if argument.contains("://")
            && let (_, Some(login)) = nomad::split_login(argument)
        {
            error = error.replace(&format!("{login}@"), "");
        }
    }
    error
}

fn run(command: Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::AllowCleanup(options) => smol::block_on(allow_cleanup::run(&options)),
        Command::Compare(options) => smol::block_on(compare::run(&options)),
        Command::Completions { shell } => {
            let mut command = Options::command();
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command, "kontiki", &mut script);
            output::write(&script).map_err(Into::into)
        }
        Command::Data(command) => smol::block_on(data::run(&command)),
        Command::DevCerts(options) => dev_certs::run(&options),
        Command::Groups(options) => smol::block_on(groups::run(&options)),
        Command::MayStop(options) => smol::block_on(may_stop::run(&options)),
        Command::Operator(command) => smol::block_on(operator::run(&command)),
        Command::Server(command) => smol::block_on(server::run(&command)),
        Command::Status(options) => smol::block_on(status::run(&options)),
        Command::Versions(options) => smol::block_on(versions::run(&options)),
        Command::Witness(options) => smol::block_on(witness::run(&options)),
    }
}
