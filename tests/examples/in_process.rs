//! The examples that run a cluster in one process, and then exit.

use crate::{Program, with_timeout};

#[test]
fn custom_transport_applies_a_command() {
    with_timeout(async {
        let exit = Program::start("custom_transport", &[]).wait().await;
        assert_eq!(
            (exit.code, &*exit.out),
            (Some(0), "1 command was applied\n"),
            "{}",
            exit.errors
        );
    });
}

#[test]
fn cluster_runs_on_each_runtime_and_on_all_together() {
    with_timeout(async {
        let exit = Program::start("runtimes", &[]).wait().await;
        assert_eq!(exit.code, Some(0), "{}", exit.errors);
        assert_eq!(exit.out.matches("the count is 42\n").count(), 4, "{}", exit.out);
    });
}
