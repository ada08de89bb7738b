//! Commands for developers and CI. `cargo xtask check` runs all steps of CI.

mod first_program;
mod fuzz;
mod instructions;
mod minimal_versions;
mod nightly;
mod package;
mod patches;
mod porcupine;
mod project;
mod protoc;
mod released;
mod sim;
mod steps;
mod weak_tests;

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match words[..] {
        ["check"] => steps::check(),
        ["bench", ref options @ ..] => steps::bench(options),
        ["chaos", ref options @ ..] => steps::chaos(options),
        ["clone"] => first_program::with_clone(),
        ["console"] => steps::console(),
        ["databases", ref options @ ..] => steps::databases(options),
        ["frameworks"] => steps::frameworks(),
        ["image"] => steps::image(),
        ["minimal-versions"] => minimal_versions::check(),
        ["nomad-clients", ref names @ ..] => steps::nomad_clients(names),
        ["monitoring"] => steps::monitoring(),
        ["crash", ref options @ ..] => steps::crash(options),
        ["fuzz", ref options @ ..] if !options.is_empty() => fuzz::forward(options),
        ["mutants", ref options @ ..] if !options.is_empty() => patches::find(options),
        ["nightly", ref names @ ..] => nightly::run(names),
        ["porcupine", count] => porcupine::check(count),
        ["released-benchmark"] => released::benchmark(),
        ["replace", ref options @ ..] => steps::replace(options),
        ["semver"] => released::semver(),
        ["sim", ref options @ ..] if !options.is_empty() => sim::forward(options),
        ["soak", ref names @ ..] => steps::soak(names),
        ["upgrade"] => released::upgrade(),
        ["weak-tests", ref options @ ..] => weak_tests::search(options),
        ["witness", ref options @ ..] => porcupine::witness(options),
        ["instructions", "--write"] => instructions::write(),
        [step] if steps::STEPS.iter().any(|(name, _)| *name == step) => steps::run_step(step),
        _ => Err(usage()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("xtask: {reason}");
            ExitCode::FAILURE
        }
    }
}

fn usage() -> String {
    let steps: Vec<&str> = steps::STEPS.iter().map(|(name, _)| *name).collect();
    let others = "check | nightly [PART …] | chaos [--seed N] … (Linux) | console | frameworks \
                  | clone | image | minimal-versions | monitoring | nomad-clients [curl] \
                  | bench [ROUNDS [SECONDS]] [--row TEXT] [--tmpfs DIR] | bench charts \
                  | crash [--cycles N] [--seed N] [--groups N] \
                  | replace [--rounds N] [--wait SECONDS] \
                  | databases faults [MIB] | databases rate \
                  | porcupine SEEDS | released-benchmark | semver \
                  | soak [SCENARIO …] | upgrade | weak-tests [--count N] [PATH …] \
                  | witness [--kills N] (Linux)";
    let sim = "sim seeds|replay|show|shrink … | mutants [--fresh|--record] [--only NAME]";
    let fuzz = "fuzz [--seconds N] [--inputs N] [--seed N] [--target NAME] | fuzz replay|seeds …";
    format!("cargo xtask {others} | {fuzz} | {sim} | instructions --write | {}", steps.join(" | "))
}
