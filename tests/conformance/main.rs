//! Runs the conformance suites on the implementations of this repository, and on defective ones,
//! which must fail. The example `custom_log_store` and `kontiki-sqlite` have their own tests.

// Some helpers have users only in the second tier.
#![cfg_attr(not(feature = "slow-tests"), allow(dead_code, unused_imports))]

#[cfg(feature = "slow-tests")]
mod defects;
mod machines;
#[cfg(feature = "slow-tests")]
mod rehearsal;
mod runtimes;
mod stores;
mod tls;
mod transports;
mod typed_states;
mod witnesses;
mod wrappers;
