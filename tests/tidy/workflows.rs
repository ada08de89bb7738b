//! Checks that the workflows for GitHub Actions agree with the rest of the repository.

const CI: &str = include_str!("../../.github/workflows/ci.yml");
const NIGHTLY: &str = include_str!("../../.github/workflows/nightly.yml");

#[test]
fn workflows_use_the_test_command_and_the_rust_of_the_project() {
    let command = "cargo test --profile optimized --workspace --all-features";
    assert!(CI.contains(&format!("run: {command}\n")));
    let version = env!("CARGO_PKG_RUST_VERSION");
    for workflow in [CI, NIGHTLY] {
        assert!(workflow.contains(&format!("RUSTUP_TOOLCHAIN: {version}.")));
    }
}
