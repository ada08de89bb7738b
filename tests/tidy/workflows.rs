//! Checks that the workflows for GitHub Actions agree with the rest of the repository.

use std::collections::BTreeSet;

const CI: &str = include_str!("../../.github/workflows/ci.yml");
const NIGHTLY: &str = include_str!("../../.github/workflows/nightly.yml");

#[test]
fn each_part_of_the_long_test_suite_has_a_job() {
    let source = include_str!("../../xtask/src/nightly.rs");
    let table = source.split_once("const PARTS").unwrap().1.split_once("\n];").unwrap().0;
    let rows = table.lines().filter_map(|line| line.strip_prefix("    (\""));
    let parts: BTreeSet<&str> = rows.map(|row| row.split_once('"').unwrap().0).collect();
    let list = NIGHTLY.lines().skip_while(|line| line.trim() != "part:").skip(1);
    let jobs: BTreeSet<&str> = list.map_while(|line| line.trim().strip_prefix("- ")).collect();
    assert!(parts.contains("sim"), "the table of parts was not recognized");
    assert_eq!(jobs, parts);
}

#[test]
fn workflows_use_the_test_command_and_the_oldest_rust_of_the_project() {
    let command = "cargo test --workspace --all-features";
    assert!(include_str!("../../README.md").contains(command));
    assert!(CI.contains(&format!("run: {command}\n")));
    let version = env!("CARGO_PKG_RUST_VERSION");
    assert!(CI.contains(&format!("RUSTUP_TOOLCHAIN: \"{version}\"")));
    assert!(NIGHTLY.contains(&format!("rustup toolchain install {version} ")));
}
