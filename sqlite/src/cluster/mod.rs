//! Coordination with the Raft node and its peers: migrations, divergence checks, and ambiguous
//! errors.

pub(crate) mod ambiguous;
pub(crate) mod companion;
pub(crate) mod migrations;
mod next_migration;
mod outcomes;
mod queries;
mod releases;
mod room;
pub(crate) mod tables;
