//! Parses the command line.

use std::process::ExitCode;

use clap::Parser;

/// Parses the command line. If it is invalid, prints the error on one line and returns exit code 2.
pub(crate) fn parse<T: Parser>(program: &str) -> Result<T, ExitCode> {
    T::try_parse().map_err(|error| {
        if !error.use_stderr() {
            // This prints the help. If that fails, the error could not be printed either.
            let _ = error.print();
            return ExitCode::SUCCESS;
        }
        let text = error.to_string();
        // The error ends at the first empty line. Usage hints follow.
        let lines = text.lines().map(str::trim).take_while(|line| !line.is_empty());
        let line = lines.collect::<Vec<_>>().join(" ");
        let line = line.trim_start_matches("error: ");
        eprintln!("{program}: {line} (see --help)");
        ExitCode::from(2)
    })
}
