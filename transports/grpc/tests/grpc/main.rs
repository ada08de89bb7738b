//! Tests of the gRPC transport. They are not in the package `kontiki-tests`, because its
//! dependencies would enable HTTP/2 in the build of the README's first command.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
// Some helpers have users only in the second tier.
#![cfg_attr(not(feature = "slow-tests"), allow(dead_code, unused_imports))]

mod authentication;
mod config;
#[path = "../../../../tests/api/logs.rs"]
mod logs;
#[path = "../../../../tests/conformance/transports/proxied.rs"]
mod proxied;
mod scenario;
#[path = "../../../../tests/api/secrets.rs"]
mod secrets;
mod simulated;
mod tonic_server;

const SECRET: &str = "a secret of the servers";
