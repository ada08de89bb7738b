//! Runs the command-line tool as a separate process.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../src/certificates.rs"]
mod certificates;
mod compare;
mod data;
#[cfg(unix)]
mod failures;
#[cfg(unix)]
mod fragile;
#[cfg(target_os = "linux")]
#[cfg(feature = "slow-tests")]
mod full_disk;
mod groups;
mod guide;
mod hostile_text;
mod live;
mod options;
mod output;
#[cfg(unix)]
#[path = "../../../tests/examples/ports.rs"]
mod ports;
#[cfg(unix)]
mod skip;
#[cfg(feature = "slow-tests")]
mod undo_migration;
mod witness;

use kontiki::runtime::Smol;
use kontiki_conformance::TestRuntime;

/// Runs a test whose servers are in this process.
fn with_runtime(test: impl AsyncFnOnce(&TestRuntime)) {
    let runtime = TestRuntime::new(Smol::new());
    smol::block_on(runtime.run(test(&runtime)));
}
