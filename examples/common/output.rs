//! What a server prints.

use std::error::Error;
use std::fmt::Display;
use std::io::{Write as _, stdout};
use std::process::ExitCode;

use kontiki::Chain;

/// Any error that ends an example.
pub type Failure = Box<dyn Error + Send + Sync>;

/// Prints a line. Unlike `println!`, does not stop the server if the output is closed.
pub fn say(line: impl Display) {
    let _ = writeln!(stdout(), "{line}");
}

/// Prints an error and its causes on one line. Returns the exit code.
pub fn fail(program: &str, error: &(dyn Error + 'static)) -> ExitCode {
    eprintln!("{program}: {}", Chain(error));
    ExitCode::FAILURE
}
