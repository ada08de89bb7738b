//! Coordination with the Raft node and its peers: migrations, divergence checks, and ambiguous
//! errors.
//!
//! `migrations.rs` proposes the migrations that the schema lacks, and `next_migration.rs` reports
//! why one has not run. `releases.rs` compares the releases of the members, and `room.rs` holds a
//! migration back while a server lacks the disk space. `sqlite/src/writer/migration.rs` runs it.

pub(crate) mod ambiguous;
pub(crate) mod companion;
pub(crate) mod migrations;
mod next_migration;
mod outcomes;
mod queries;
mod releases;
mod room;
pub(crate) mod tables;
