//! Commands for developers and CI. `cargo xtask` lists them, and `cargo xtask check` runs CI.

mod book;
mod ci;
mod commands;
mod deployments;
mod excuses;
mod first_program;
mod fuzz;
mod instructions;
mod links;
mod minimal_versions;
mod nightly;
mod package;
mod patches;
mod porcupine;
#[path = "../../tests/examples/ports.rs"]
mod ports;
mod project;
mod protoc;
mod released;
mod sim;
mod steps;
mod systems;
mod weak_tests;

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match words[..] {
        [] | ["help" | "--help" | "-h"] => {
            print!("{}", commands::table());
            Ok(())
        }
        _ => commands::run(&words),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("xtask: {reason}");
            ExitCode::FAILURE
        }
    }
}
