//! The main thread has only 1 MiB of stack on Windows, an eighth of the default of Linux. All
//! examples in these tests run with that limit. This file adds those that no other test starts.

use std::path::Path;

use smol::process::Command;

use crate::{Program, with_timeout};

/// Returns a command that runs a program with the stack of Windows. The program replaces the shell,
/// so signals reach it.
pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -s 1024 && exec "$0" "$@""#]).arg(program);
    command
}

#[test]
fn programs_get_the_stack_of_windows() {
    let output = smol::block_on(command(Path::new("sh")).args(["-c", "ulimit -s"]).output());
    assert_eq!(output.unwrap().stdout, b"1024\n");
}

#[cfg(feature = "slow-tests")]
#[test]
fn kv_serves_with_a_small_stack_on_each_runtime() {
    use crate::{kv, repeat};

    let serve = async |runtime| {
        let data = tempfile::tempdir().unwrap();
        let server = kv::start("n1", data.path(), &["--bootstrap", "--runtime", runtime]).await;
        repeat(&server.http, "PUT", "/kv/key", b"value").await;
        server.program.terminate().await;
    };
    with_timeout(async {
        futures::future::join_all(["async-std", "smol", "tokio"].map(serve)).await;
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn examples_with_databases_run_with_a_small_stack() {
    let run = async |(name, expected): (&str, &str)| {
        let directory = tempfile::tempdir().unwrap();
        let exit = Program::start_in(directory.path(), name, &[]).wait().await;
        assert_eq!((exit.code, &*exit.out), (Some(0), expected), "{}", exit.errors);
    };
    let examples = [("custom_log_store", "this is run 1\n"), ("sqlite", "order 1 of 1\n")];
    with_timeout(async {
        futures::future::join_all(examples.map(run)).await;
    });
}
