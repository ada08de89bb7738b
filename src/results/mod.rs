//! What callers learn: the results of operations, the status of a node, and its events.

pub(crate) mod comparison;
pub(crate) mod database;
pub(crate) mod event;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) mod group;
pub(crate) mod may_stop;
pub(crate) mod operations;
pub(crate) mod status;
#[cfg(feature = "typed")]
pub(crate) mod subscription;
pub(crate) mod wire;
