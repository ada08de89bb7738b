//! The interfaces for the state of an application, and what they share.

pub(crate) mod applying;
pub(crate) mod batch;
pub mod blocking;
pub(crate) mod companion;
pub(crate) mod loss;
pub(crate) mod machine;
pub(crate) mod offload;
mod pairs;
pub(crate) mod sessions;
pub(crate) mod stragglers;
pub(crate) mod threads;
pub(crate) mod time;
pub mod wrapper;
