//! Tests the code of the pages that `src/guide.rs` leaves out of the library's documentation tests.

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/sqlite.md")]
mod sqlite {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/subscriptions.md")]
mod subscriptions {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/testing.md")]
mod testing {}
