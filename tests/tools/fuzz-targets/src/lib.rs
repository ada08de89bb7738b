//! Fuzz targets: functions of bytes that panic if an invariant is violated.
//!
//! `cargo fuzz` (`tests/tools/fuzz`) runs each target with coverage feedback. A plain test and
//! `cargo xtask fuzz` run the targets on the committed corpus (`tests/tools/fuzz/corpus`) and on
//! mutations generated from a seed. A target depends on its input alone: it uses no clock and no
//! randomness, and keeps no state between inputs. An input that fails therefore always fails.

mod corpus;
mod disk;
mod engine;
mod frame;
mod handshake;
mod http;
mod input;
mod log;
mod membership;
mod message;
mod meter;
mod mutate;
mod server;
mod sessions;
mod snapshot;
mod stub;
mod value;
mod wire;

pub use self::corpus::{corpus, seeds};
pub use self::mutate::Mutator;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Target {
    /// The name of the target and of its corpus.
    pub name: &'static str,
    /// Runs one input. Panics if an invariant is violated.
    pub run: fn(&[u8]),
    /// Returns the initial inputs of the corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Byte sequences that random mutations are unlikely to produce.
    pub words: &'static [&'static [u8]],
}

/// All targets.
pub const TARGETS: [Target; 10] = [
    frame::TARGET,
    message::TARGET,
    handshake::TARGET,
    log::TARGET,
    snapshot::TARGET,
    http::TARGET,
    engine::TARGET,
    membership::TARGET,
    sessions::TARGET,
    value::TARGET,
];

/// Returns the target with this name.
#[must_use]
pub fn target(name: &str) -> Option<Target> {
    TARGETS.into_iter().find(|target| target.name == name)
}

/// Runs one input of the target with this name.
///
/// # Panics
///
/// Panics if an invariant is violated, or if there is no such target.
pub fn run(name: &str, bytes: &[u8]) {
    let target = target(name).unwrap_or_else(|| panic!("no target {name:?}"));
    (target.run)(bytes);
}
