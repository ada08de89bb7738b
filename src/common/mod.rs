//! Small types and functions that every module uses.

pub(crate) mod codec;
pub(crate) mod error_chain;
pub(crate) mod escape;
#[cfg(test)]
pub(crate) mod fixture;
#[cfg(any(feature = "http-server", feature = "storage-file"))]
pub(crate) mod flag;
pub(crate) mod gate;
pub(crate) mod id;
#[cfg(test)]
pub(crate) mod interleavings;
pub(crate) mod limits;
pub(crate) mod lock;
pub(crate) mod oneshot;
pub(crate) mod position;
pub(crate) mod skip_ahead;
pub(crate) mod text;
pub(crate) mod tick;
pub(crate) mod tree;
pub(crate) mod version;
