//! Servers that have lost their disks.

mod conflicts;
pub(crate) mod directory;
pub(crate) mod foreign_database;
pub(super) mod replacements;
