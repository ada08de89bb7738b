//! Checks that the numbers in the README equal their sources.

use std::path::Path;

use crate::project::read;
use crate::sim::{FULL_RUNS, SHORT_RUNS};

const README: &str = include_str!("../../README.md");
const TESTING: &str = include_str!("../../docs/testing.md");

#[test]
fn numbers_about_ci_equal_the_code() -> Result<(), String> {
    let faults = variants(include_str!("../../tests/tools/sim/src/plan.rs"), "Fault");
    // `Canary` only tests the simulator itself.
    let invariants =
        variants(include_str!("../../tests/tools/sim/src/checker/mod.rs"), "Invariant") - 1;
    let runs: usize = FULL_RUNS.iter().chain(&SHORT_RUNS).map(|(_, count)| count).sum();
    let patches = patches()?;
    let in_ci = patches.iter().filter(|text| !text.contains("Found by: tests")).count();
    let pitfalls =
        include_str!("../../docs/pitfalls.md").lines().filter(|row| row.starts_with("| P"));
    // A third column has the reason why there is no test, which `tests/tidy.rs` checks.
    let tested = pitfalls.clone().filter(|row| cells(row).len() == 2).count();
    for claim in [
        format!(" {faults} kinds of faults"),
        format!(" {invariants} invariants"),
        format!(" {},{:03} simulations", runs / 1_000, runs % 1_000),
        format!(" {in_ci} deliberate defects"),
        format!(" {tested} of {} have a test", pitfalls.count()),
    ] {
        assert_states(README, &claim);
        assert_states(TESTING, &claim);
    }
    assert_states(TESTING, &format!(" {} deliberate defects", patches.len()));
    Ok(())
}

#[test]
fn number_of_passed_parts_equals_the_table() {
    let rows = table(TESTING, "| part |");
    let passed = rows.iter().filter(|row| row[2].starts_with("passed")).count();
    assert_states(README, &format!(" {passed} of {} parts have passed", rows.len()));
}

#[test]
fn ratios_and_peers_equal_the_page_on_performance() {
    let measured = table(include_str!("../../docs/performance.md"), "| workload | kontiki |");
    for row in table(README, "| workload |") {
        let is_source = |source: &Vec<&str>| row.iter().all(|cell| source.contains(cell));
        assert!(measured.iter().any(is_source), "{row:?} is not in docs/performance.md");
    }
}

#[test]
fn versions_equal_the_manifest() {
    let mut manifest = include_str!("../../Cargo.toml").lines();
    let version = manifest.find_map(|line| line.strip_prefix("version = ")).unwrap_or_default();
    let version = version.trim_matches('"');
    assert_states(README, &format!("Version {version}:"));
    assert_states(include_str!("../../CHANGELOG.md"), &format!("## {version} "));
    assert_states(README, concat!("Rust ", env!("CARGO_PKG_RUST_VERSION"), " or newer"));
}

#[track_caller]
fn assert_states(page: &str, claim: &str) {
    let text = Vec::from_iter(page.split_whitespace()).join(" ");
    assert!(text.contains(claim), "the page must say {claim:?}");
}

/// Returns the cells of each row of the table whose header begins with `header`.
fn table<'a>(page: &'a str, header: &str) -> Vec<Vec<&'a str>> {
    let lines = page.lines().skip_while(|line| !line.starts_with(header)).skip(2);
    let rows = Vec::from_iter(lines.take_while(|line| line.starts_with('|')).map(cells));
    assert!(!rows.is_empty(), "there is no table {header}");
    rows
}

fn cells(row: &str) -> Vec<&str> {
    row.trim_matches('|').split('|').map(str::trim).collect()
}

/// Returns the number of variants of a public enum.
fn variants(source: &str, name: &str) -> usize {
    let lines = source.lines().skip_while(|line| *line != format!("pub enum {name} {{"));
    let body = lines.take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
    body.filter(|line| line.starts_with(char::is_uppercase)).count()
}

fn patches() -> Result<Vec<String>, String> {
    let directory =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tools/sim/mutants/patches");
    let entries = std::fs::read_dir(directory).map_err(|error| error.to_string())?;
    entries.map(|entry| read(&entry.map_err(|error| error.to_string())?.path())).collect()
}
