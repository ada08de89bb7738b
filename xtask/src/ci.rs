//! Runs the steps of CI, and reports where the time went.

mod compilations;
mod second_tier;

use std::process::Command;
use std::time::{Duration, Instant};

use self::compilations::{Compilations, Kind};
use crate::commands;
use crate::steps::{self, cargo, cargo_command, chaos_command, output};

/// Runs everything that must pass before a change is merged, or a quick part of it.
pub(crate) fn check(options: &[&str]) -> Result<(), String> {
    let steps = match options {
        [] => all_steps,
        ["--quick"] => quick_steps,
        _ => return Err("expected check [--quick]".to_owned()),
    };

    let mut report = Report { steps: Vec::new(), compilations: Compilations::from_now()? };
    let result = steps(&mut report);
    report.print();
    result
}

fn quick_steps(report: &mut Report) -> Result<(), String> {
    report.run_commands(&["fmt", "patches", "tree", "clippy"])?;
    report.run("cargo test", || cargo("test"))
}

fn all_steps(report: &mut Report) -> Result<(), String> {
    commands_of_the_readme(report)?;
    report.run_commands(&["fmt", "patches", "tree"])?;

    std::thread::scope(|scope| {
        let simulation = scope.spawn(simulate_in_background);
        let tested = test_everything(report);
        let simulated = report.run("the rest of sim", || {
            let log = simulation.join().map_err(|_| "the simulation has panicked")??;
            print!("{log}");
            Ok(())
        });
        tested.and(simulated)
    })
}

/// These commands run first and alone, so that their times are those of a newcomer.
fn commands_of_the_readme(report: &mut Report) -> Result<(), String> {
    let demo = "run --example three_nodes -- --demo";
    report.run(&format!("cargo {demo}"), || {
        // No other step compiles the library with the features of the demo and denies warnings.
        steps::run(cargo_command(demo).env("CARGO_BUILD_WARNINGS", "deny"))
    })?;

    let builds_for_demo = report.compilations.count(Kind::Build);
    report.run("cargo test", || cargo("test"))?;
    if report.compilations.count(Kind::Build) > builds_for_demo {
        return Err("`cargo test` must use the library that was built for the demo".to_owned());
    }
    Ok(())
}

fn test_everything(report: &mut Report) -> Result<(), String> {
    report.run_commands(&["clippy"])?;
    report.run("lints of the example on fjall", steps::lint_fjall)?;
    report.run("build of the second tier", || second_tier::test(&["--no-run"]))?;
    report.run("second tier", || second_tier::test(&[]))?;

    // Real processes.
    report.run_commands(&["crash --cycles 10", "replace --rounds 1 --wait 5"])?;
    if cfg!(target_os = "linux") {
        // The command `witness` would also need Go.
        report.run("a pair with a witness", || {
            steps::run(&mut chaos_command("witness --kills 3")?)
        })?;
    }
    report.run_commands(&["nomad-clients curl"])?;

    report.run_commands(&["features", "docs", "released"])
}

/// Runs the simulator in the time that the other steps leave idle. Returns its output.
fn simulate_in_background() -> Result<String, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(&program);
    if cfg!(unix) {
        // With equal priority, it would delay the tests that use real sockets.
        command = Command::new("nice");
        command.args(["-n", "19"]).arg(&program);
    }
    output(command.arg("sim"))
}

struct Report {
    /// The name and the duration of each step that has run.
    steps: Vec<(String, Duration)>,
    compilations: Compilations,
}

impl Report {
    /// Runs commands of `cargo xtask`, until one fails.
    fn run_commands(&mut self, lines: &[&str]) -> Result<(), String> {
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            self.run(line, || commands::run(&words))?;
        }
        Ok(())
    }

    fn run(&mut self, name: &str, step: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        println!("== {name}");
        let (result, duration) = timed(step);
        self.steps.push((name.to_owned(), duration));
        self.compilations.update();

        result.map_err(|reason| format!("{name}: {reason}"))?;
        println!("== {name}: ok after {} s", duration.as_secs());
        Ok(())
    }

    fn print(&self) {
        println!("\nseconds  step");
        for (name, duration) in &self.steps {
            println!("{:7}  {name}", duration.as_secs());
        }
        let total: Duration = self.steps.iter().map(|(_, duration)| duration).sum();
        println!("{:7}  in total", total.as_secs());

        println!(
            "\ncompilations of the library: {} builds, {} builds with unit tests, {} type checks",
            self.compilations.count(Kind::Build),
            self.compilations.count(Kind::UnitTests),
            self.compilations.count(Kind::TypeCheck),
        );
    }
}

#[expect(clippy::disallowed_methods, reason = "measures real time for its user")]
fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    let result = work();
    (result, began.elapsed())
}
