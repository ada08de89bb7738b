//! Runs the program as the files in `deploy` do.

// The files are for Linux, and the tests send signals.
#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../../../cli/src/certificates.rs"]
pub(crate) mod certificates;
pub(crate) mod cluster;
mod descriptors;
pub(crate) mod docker;
pub(crate) mod kubernetes;
pub(crate) mod machine;
mod missing_volumes;
mod new_authority;
#[path = "../../../../tests/examples/ports.rs"]
pub(crate) mod ports;
pub(crate) mod process;
mod settings;
mod shutdown;
mod systemd;
mod witness;

use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// Returns the content of a file in `deploy`.
pub(crate) fn deployed(name: &str) -> String {
    std::fs::read_to_string(repository().join("examples/flags/deploy").join(name)).unwrap()
}

/// Runs a test in real time, and fails it if it does not end within ten minutes.
pub(crate) fn with_timeout(test: impl Future<Output = ()>) {
    smol::block_on(smol::future::or(test, async {
        smol::Timer::after(Duration::from_secs(600)).await;
        panic!("the test timed out");
    }));
}

#[test]
fn guide_names_each_file() {
    let page = std::fs::read_to_string(repository().join("docs/guide/deployment.md")).unwrap();
    for file in std::fs::read_dir(repository().join("examples/flags/deploy")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        assert!(page.contains(&format!("deploy/{name}")), "{name} is not in the guide");
    }
}

#[test]
fn each_deployment_requires_a_mounted_disk() {
    assert!(deployed("flags.service").contains("--data=/var/lib/flags --require-mount "));
    assert!(deployed("Dockerfile").contains(" FLAGS_REQUIRE_MOUNT=true "));
    assert!(deployed("kubernetes.yaml").contains("- --require-mount\n"));
    let directory = tempfile::tempdir().unwrap();
    let mut flags = std::process::Command::new(env!("CARGO_BIN_EXE_flags"));
    flags.args(["--single-server", "--require-mount", "--listen=127.0.0.1:0", "--data"]);
    let ended = flags.arg(directory.path()).output().unwrap();
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && error.contains("no disk is mounted there"), "{error}");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}
