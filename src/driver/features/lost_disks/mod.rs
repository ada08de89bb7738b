//! Servers that have lost their disks.

pub(crate) mod directory;
pub(crate) mod foreign_database;
