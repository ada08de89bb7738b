//! Tests the code of the pages that `src/guide.rs` leaves out of the library's documentation tests.

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/changes.md")]
mod changes {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/databases.md")]
mod databases {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/simulator.md")]
mod simulator {}

#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/testing.md")]
mod testing {}
