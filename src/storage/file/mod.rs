//! The durable log: segments of records in a [`Files`](crate::runtime::Files) directory. Each batch
//! is one record and one fsync.
//!
//! `docs/formats.md` describes the format. The checksum of a record makes its batch atomic.
//! Segments are filled with zeros before use, so that an fsync does not have to write file
//! metadata. While batches are large, this would cost more than it saves, so segments are only
//! extended. Compacted segments are recycled. Each checksum includes the number of the segment, so
//! records from an earlier use of the file are never valid.
//!
//! `maintenance.rs` is the work between the writes: `watermark.rs` proves where the log ends,
//! `space.rs` divides the disk, and `scrub.rs` finds corruption.

mod config;
mod directory;
pub(super) mod index;
pub(super) mod maintenance;
pub(super) mod metadata;
mod new_end;
pub(super) mod reader;
pub(super) mod record;
mod recovery;
mod recycled;
mod renaming;
pub(super) mod scan;
mod scrub;
pub(super) mod segment;
mod snapshot;
mod space;
mod store;
#[cfg(test)]
pub(super) mod tests;
mod tool;
mod unfinished;
mod usage;
mod watermark;
pub(super) mod writer;

pub use self::config::FileStoreConfig;
#[cfg(all(feature = "backup", feature = "typed"))]
pub(crate) use self::directory::OpenFile;
pub(crate) use self::directory::lock_directory;
pub use self::snapshot::FileSnapshotStore;
pub use self::store::FileLogStore;
pub(crate) use self::tool::open_for_tool;
#[cfg(feature = "typed")]
pub(super) use self::unfinished::UnfinishedSnapshots;
