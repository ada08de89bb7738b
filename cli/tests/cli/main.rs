//! Runs the command-line tool as a separate process.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../../src/certificates.rs"]
mod certificates;
mod data;
#[cfg(unix)]
mod failures;
#[cfg(unix)]
mod fragile;
mod groups;
mod guide;
mod live;
mod output;
#[cfg(unix)]
#[path = "../../../tests/examples/ports.rs"]
mod ports;
#[cfg(unix)]
mod skip;
mod witness;
