//! Servers that crash and restart in the simulated runtime, at many points or with many seeds.
//!
//! These tests are not part of `tests/api`, because the long test suite builds them optimized.

mod crashes;
#[cfg(feature = "slow-tests")]
mod determinism;
mod formation;
#[path = "../tools/sim/src/stateless.rs"]
mod stateless;
