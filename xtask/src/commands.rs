//! The table of all commands, from which both the help and the dispatch follow.

use std::time::Instant;

use self::Action::{Options, Plain};
use crate::{
    book, ci, deployments, first_program, fuzz, instructions, links, minimal_versions, nightly,
    package, patches, porcupine, protoc, released, sim, steps, systems, weak_tests,
};

/// Runs the command that the first word names.
pub(crate) fn run(words: &[&str]) -> Result<(), String> {
    let (name, options) = words.split_first().ok_or("no command")?;
    let mut commands = SECTIONS.iter().flat_map(|(_, commands)| *commands);
    match commands.find(|(known, ..)| known == name) {
        Some((.., Options(_, action))) => action(options),
        Some((.., Plain(action))) if options.is_empty() => action(),
        Some(_) => Err(format!("`{name}` takes no arguments")),
        None => Err(format!("there is no command `{name}`; `cargo xtask` lists the commands")),
    }
}

/// Runs a command as a step of a longer one, and prints its duration.
#[expect(clippy::disallowed_methods, reason = "measures real time for its user")]
pub(crate) fn run_step(line: &str) -> Result<(), String> {
    let began = Instant::now();
    println!("== {line}");
    run(&line.split(' ').collect::<Vec<_>>()).map_err(|reason| format!("{line}: {reason}"))?;
    println!("== {line}: ok after {} s", began.elapsed().as_secs());
    Ok(())
}

/// Returns the help: a row for each command, and its arguments below it.
pub(crate) fn table() -> String {
    let mut text = "Usage: cargo xtask COMMAND [ARGUMENTS]\n".to_owned();
    for (title, commands) in SECTIONS {
        text += &format!("\n{title}:\n");
        for (name, sentence, action) in commands {
            text += &format!("  {name:NAME_WIDTH$}{sentence}\n");
            if let Options(arguments, _) = action {
                text += &format!("  {:NAME_WIDTH$}  {arguments}\n", "");
            }
        }
    }
    text
}

/// The name of a command, one sentence about it, and what it does.
type Command = (&'static str, &'static str, Action);

enum Action {
    /// Takes the arguments that the text describes.
    Options(&'static str, WithOptions),
    Plain(WithoutOptions),
}

type WithOptions = fn(&[&str]) -> Result<(), String>;
type WithoutOptions = fn() -> Result<(), String>;

const NAME_WIDTH: usize = 20;

const SECTIONS: [(&str, &[Command]); 6] = [
    ("Suites", SUITES),
    ("Code and documentation", CODE),
    ("Simulation and fuzzing", SIMULATION),
    ("Real processes", PROCESSES),
    ("Compatibility", COMPATIBILITY),
    ("Performance", PERFORMANCE),
];

const SUITES: &[Command] = &[
    (
        "check",
        "Runs everything that must pass before a change is merged, or a quick part.",
        Options("[--quick]", ci::check),
    ),
    (
        "test",
        "Runs both tiers of tests in all packages, with an optimized library.",
        Options("[ARGUMENTS of `cargo test`, such as --test api witness::]", steps::test),
    ),
    (
        "nightly",
        "Runs the long test suite, which takes hours, and writes a report.",
        Options("[PART …] | --list", nightly::run),
    ),
    (
        "release-check",
        "Checks one commit for a release, and continues after an interruption.",
        Plain(nightly::release::check),
    ),
];

const CODE: &[Command] = &[
    ("book", "Builds the book, and fails on broken links (needs mdBook).", Plain(book::build)),
    ("clippy", "Lints all packages, targets and features.", Plain(steps::clippy)),
    (
        "deny",
        "Checks the licenses and sources of the dependencies.",
        Options("[advisories]", steps::deny),
    ),
    ("docs", "Runs rustdoc on all packages, and fails on broken links.", Plain(steps::docs)),
    ("features", "Compiles the library with each single feature.", Plain(steps::features)),
    ("fjall", "Lints and tests the example on fjall.", Plain(steps::fjall)),
    ("fmt", "Checks the formatting.", Plain(steps::fmt)),
    ("frameworks", "Tests the examples for actix-web, tide and S3.", Plain(steps::frameworks)),
    ("links", "Generates the links with which rustdoc shows the guide.", Plain(links::generate)),
    ("peers", "Lints the benchmarks, which are a separate workspace.", Plain(steps::peers)),
    ("tree", "Checks that the library needs no runtime by default.", Plain(steps::tree)),
];

const SIMULATION: &[Command] = &[
    ("formation", "Forms simulated clusters while servers crash.", Plain(steps::formation)),
    (
        "fuzz",
        "Runs the fuzz targets on their corpora and on mutations.",
        Options(
            "[--seconds N] [--target NAME] … | coverage SECONDS | replay TARGET FILE | seeds",
            fuzz::run_command,
        ),
    ),
    (
        "mutants",
        "Checks that the tests find each planted defect (mutation testing).",
        Options("[--fresh | --record] [--only NAME]", patches::find),
    ),
    (
        "patches",
        "Checks that the patches with planted defects apply, or adapts them.",
        Options("[--refresh]", patches::check),
    ),
    (
        "porcupine",
        "Checks simulated histories with an independent checker (needs Go).",
        Options("SEEDS", porcupine::run_command),
    ),
    (
        "sim",
        "Runs the deterministic simulator, by default with the seeds of CI.",
        Options("[seeds | replay | show | shrink | steps | dark …]", sim::run_command),
    ),
    (
        "weak-tests",
        "Lists changes to the code that no quick test notices.",
        Options("[--count N] [PATH …]", weak_tests::search),
    ),
];

const PROCESSES: &[Command] = &[
    (
        "chaos",
        "Injects faults of processes, networks, disks and clocks (needs Linux, root).",
        Options("[--seed N] [--only KIND,…] [--groups N] …, see tests/tools", steps::chaos),
    ),
    (
        "console",
        "Uses the web console while servers fail (Chromium, Node.js).",
        Plain(steps::console),
    ),
    (
        "crash",
        "Kills servers while clients write to them.",
        Options("[--cycles N] [--seed N] [--groups N]", steps::crash),
    ),
    (
        "databases",
        "Tests kontiki-sqlite under faults, or measures its throughput.",
        Options("faults [MIB] | rate", steps::databases),
    ),
    (
        "image",
        "Builds the image of an example, and runs three containers (needs buildah, root).",
        Plain(deployments::image::check),
    ),
    (
        "kubernetes",
        "Tries the manifest with a real control plane (needs micromamba, root).",
        Plain(deployments::kubernetes::check),
    ),
    ("monitoring", "Tests the metrics and alerts (needs Prometheus).", Plain(steps::monitoring)),
    ("nginx", "Tests the gRPC transport behind a proxy (needs nginx).", Plain(steps::nginx)),
    (
        "nomad-clients",
        "Uses the operator API with Nomad's clients (needs Go, Python, curl).",
        Options("[curl]", steps::nomad_clients),
    ),
    (
        "replace",
        "Replaces servers and their disks while clients write to them.",
        Options("[--rounds N] [--wait SECONDS]", steps::replace),
    ),
    (
        "s3",
        "Kills two servers whose witness is in SeaweedFS (needs micromamba, root).",
        Plain(deployments::s3::check),
    ),
    (
        "witness",
        "Kills two servers that have a witness (needs Linux, Go).",
        Options("[--kills N]", porcupine::witness),
    ),
];

const COMPATIBILITY: &[Command] = &[
    (
        "clone",
        "Runs the README's program with a path and with a git dependency.",
        Plain(first_program::with_clone),
    ),
    (
        "minimal-versions",
        "Compiles with the lowest permitted version of each dependency.",
        Plain(minimal_versions::check),
    ),
    ("package", "Packages the crates, and runs a program with them.", Plain(package::check)),
    ("protoc", "Compares the three ways to generate the engine's code.", Plain(protoc::check)),
    (
        "released",
        "Compiles the programs of the last release, and runs that of its README.",
        Plain(released::programs::check),
    ),
    (
        "systems",
        "Checks the oldest Rust and macOS, and runs tests under Wine and for ARM64.",
        Options("[PART …]", systems::check),
    ),
    ("upgrade", "Upgrades servers of the last release under load.", Plain(released::upgrade)),
];

const PERFORMANCE: &[Command] = &[
    (
        "bench",
        "Compares throughput and latency with other libraries, or draws the charts.",
        Options(
            "[ROUNDS [SECONDS]] [--row TEXT] … | charts | outage-chart | large-state | overload",
            steps::bench,
        ),
    ),
    (
        "breadth",
        "Times each feature with a small and a large input, on smol and tokio.",
        Options("[--runtime smol|tokio] [GROUP …]", steps::breadth),
    ),
    (
        "instructions",
        "Compares instruction counts with the baseline, or replaces it (needs valgrind).",
        Options("[--write]", instructions::run_command),
    ),
    (
        "soak",
        "Measures time and memory with large states and many connections.",
        Options("[SCENARIO …]", steps::soak),
    ),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{SECTIONS, run, table};

    #[test]
    fn each_command_has_its_own_name_and_one_sentence() {
        let mut names = BTreeSet::new();
        for (name, sentence, _) in SECTIONS.iter().flat_map(|(_, commands)| *commands) {
            assert!(names.insert(name), "{name} exists twice");
            assert!(sentence.ends_with('.') && !sentence.contains(". "), "{name}: {sentence}");
        }
        assert_eq!(table().lines().find(|line| line.chars().count() > 110), None);
    }

    #[test]
    fn unknown_commands_and_arguments_are_rejected() {
        assert!(run(&["tset"]).is_err_and(|error| error.contains("no command `tset`")));
        assert!(run(&["fmt", "--all"]).is_err_and(|error| error.contains("takes no arguments")));
    }
}
