//! The output of the command-line tool.

use std::process::{Command, Stdio};

/// As in `kontiki completions bash | head -1`.
#[test]
fn closed_output_is_no_error() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    command.args(["completions", "bash"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    drop(child.stdout.take());
    let ended = child.wait_with_output().unwrap();
    assert!(ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
}
