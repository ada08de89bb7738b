//! What several examples share: a replicated key-value store, its HTTP interface, and helpers for
//! output and signals.

#![expect(
    clippy::exhaustive_enums,
    clippy::exhaustive_structs,
    reason = "this library is not published"
)]

pub mod front;
pub mod output;
pub mod service;
pub mod signals;
pub mod store;
