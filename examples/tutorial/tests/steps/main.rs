//! Follows the tutorial as a reader does: edits the files, starts the servers, and runs the
//! commands. The code must be that of this package, and the output must be that of the page.
//!
//! The commands need `sh`, `curl` and `openssl`.

#![cfg(unix)]

mod page;
#[path = "../../../../tests/examples/ports.rs"]
mod ports;
mod terminals;

use std::collections::BTreeMap;
use std::time::Duration;

use self::page::{Block, Step, apply_diff, blocks, steps};
use self::terminals::Terminals;

#[test]
fn tutorial_works_as_written() {
    with_timeout(async {
        let mut files = Files::new();
        let mut terminals = Terminals::new();
        for Block { language, file, prose, text } in blocks(TUTORIAL) {
            if prose.contains("Stop the server") || prose.contains("Stop all servers") {
                terminals.stop_all().await;
            }
            match language {
                "rs" | "sh" => _ = files.insert(file, text.to_owned()),
                "diff" => _ = files.insert(file, apply_diff(&files[file], text)),
                "console" => follow(text, &files, &mut terminals).await,
                _ => {}
            }
        }
        assert_eq!(program(&files), env!("CARGO_BIN_EXE_leases"), "the program is unfinished");
    });
}

#[test]
fn axum_serves_the_requests_of_its_page() {
    with_timeout(async {
        let mut terminals = Terminals::new();
        let consoles = blocks(RUNTIMES).into_iter().filter(|block| block.language == "console");
        let steps: Vec<_> = consoles.flat_map(|block| steps(block.text)).collect();
        assert!(!steps.is_empty());
        let script = blocks(TUTORIAL).into_iter().find(|block| block.file == SCRIPT).unwrap();
        for step in steps {
            if step.command.starts_with("sh server.sh") {
                let step = expand_script(script.text, step);
                terminals.start(env!("CARGO_BIN_EXE_leases-axum"), &step).await;
            } else {
                terminals.run(&step).await;
            }
        }
    });
}

#[test]
fn tutorial_lists_the_dependencies_of_this_package() {
    let manifest = include_str!("../../Cargo.toml").replace("\"../..", "\"../kontiki");
    let manifests = blocks(TUTORIAL).into_iter().filter(|block| block.language == "toml");
    let lines: Vec<&str> = manifests.flat_map(|block| block.text.lines()).collect();
    assert!(lines.contains(&"[dependencies]"));

    // This package gets the patch from its workspace.
    let is_patch = |line: &str| line.starts_with("[patch") || line.starts_with("protobuf-build");
    for line in lines.into_iter().filter(|line| !is_patch(line)) {
        assert!(manifest.contains(line), "Cargo.toml lacks {line}");
    }
}

/// Runs the commands of a block, and waits for their output.
async fn follow(block: &str, files: &Files, terminals: &mut Terminals) {
    for step in steps(block) {
        match step.command.as_str() {
            "" => terminals.wait_for_log(&step.output).await,
            "cargo test" => check_test(files, &step.output),
            "cargo install --path ../kontiki/cli" => {
                terminals.install("kontiki", env!("CARGO_BIN_EXE_leases-cli"));
            }
            command if command.starts_with("cargo run --package leases --") => {
                terminals.start(env!("CARGO_BIN_EXE_leases"), &step).await;
            }
            command if command.starts_with("cargo run --") => {
                terminals.start(program(files), &step).await;
            }
            command if command.starts_with("sh server.sh") => {
                terminals.start(program(files), &expand_script(&files[SCRIPT], step)).await;
            }
            command if command.starts_with("export ") => terminals.export(&step),
            command if command.starts_with("kill -9") => terminals.kill(&step).await,
            // The next command is repeated until it prints what the page shows.
            command if command.starts_with("sleep") => {}
            _ => terminals.run(&step).await,
        }
    }
}

/// Replaces `sh server.sh NUMBER` by the command in that script.
fn expand_script(script: &str, step: Step) -> Step {
    let number = step.command.rsplit(' ').next().unwrap();
    let command = script.trim().replace("\\\n", "").replace("$1", number);
    Step { command, output: step.output }
}

/// Checks that the page shows the unit test of this package, which Cargo runs.
fn check_test(files: &Files, output: &str) {
    let test = include_str!("../../src/tests.rs");
    assert_eq!(files["src/tests.rs"], test);
    assert_eq!(files["src/main.rs"], include_str!("../../src/main.rs"));

    let name = output.split("test tests::").nth(1).and_then(|rest| rest.split(' ').next());
    assert!(test.contains(&format!("fn {}()", name.expect("the output names the test"))));
}

/// Returns the executable that was built from exactly these files.
fn program(files: &Files) -> &'static str {
    let sources = ["src/main.rs", "src/routes.rs", "src/state.rs"].map(|name| &*files[name]);
    let stage = STAGES.iter().find(|(_, stage)| *stage == sources);
    stage.unwrap_or_else(|| panic!("no stage in this package has these files: {sources:#?}")).0
}

/// Runs a test in real time, and fails it if it does not end within ten minutes.
fn with_timeout(test: impl Future<Output = ()>) {
    smol::block_on(smol::future::or(test, async {
        smol::Timer::after(Duration::from_secs(600)).await;
        panic!("the test timed out; its output shows what it was waiting for");
    }));
}

/// The reader's files, by path.
type Files = BTreeMap<&'static str, String>;

const SCRIPT: &str = "server.sh";

const TUTORIAL: &str = include_str!("../../../../docs/guide/tutorial.md");
const RUNTIMES: &str = include_str!("../../../../docs/guide/runtimes_and_http.md");

const EARLIER_ROUTES: &str = include_str!("../../earlier/routes.rs");
const EARLIER_STATE: &str = include_str!("../../earlier/state.rs");

/// Each executable with its `main.rs`, `routes.rs` and `state.rs`.
const STAGES: [(&str, [&str; 3]); 4] = [
    (
        env!("CARGO_BIN_EXE_leases-first"),
        [
            include_str!("../../earlier/first/main.rs"),
            include_str!("../../earlier/first/routes.rs"),
            include_str!("../../earlier/first/state.rs"),
        ],
    ),
    (
        env!("CARGO_BIN_EXE_leases-step-1"),
        [include_str!("../../earlier/step_1.rs"), EARLIER_ROUTES, EARLIER_STATE],
    ),
    (
        env!("CARGO_BIN_EXE_leases-step-2"),
        [include_str!("../../earlier/step_2.rs"), EARLIER_ROUTES, EARLIER_STATE],
    ),
    (
        env!("CARGO_BIN_EXE_leases"),
        [
            include_str!("../../src/main.rs"),
            include_str!("../../src/routes.rs"),
            include_str!("../../src/state.rs"),
        ],
    ),
];
