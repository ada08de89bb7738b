//! Runs the conformance suites on the implementations of this repository, and on defective ones,
//! which must fail. The example `custom_log_store` and `kontiki-sqlite` have their own tests.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod defects;
mod machines;
mod rehearsal;
mod runtimes;
mod stores;
mod tls;
mod transports;
mod typed_states;
mod witnesses;
mod wrappers;
