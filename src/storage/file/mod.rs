//! The durable log: segments of records in a [`Files`] directory. Each batch is one record and one
//! sync.
//!
//! `docs/formats.md` describes the format. The checksum of a record makes its batch atomic.
//! Segments are filled with zeros before use, so that a sync does not have to write file metadata.
//! While batches are large, this would cost more than it saves, so segments are only extended.
//! Compacted segments are recycled. Each checksum includes the number of the segment, so records
//! from an earlier use of the file are never valid.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;

mod directory;
pub(super) mod index;
pub(super) mod reader;
pub(super) mod record;
mod recovery;
mod replacement;
mod reserve;
pub(super) mod scan;
pub(super) mod segment;
mod snapshot;
#[cfg(test)]
pub(super) mod tests;
mod tool;
mod unfinished;
pub(super) mod writer;

#[cfg(all(feature = "backup", feature = "typed"))]
pub(crate) use self::directory::OpenFile;
pub(crate) use self::directory::lock_directory;
use self::reader::LogFileReader;
use self::reserve::Reserve;
use self::segment::CurrentSegment;
pub use self::snapshot::FileSnapshotStore;
pub(crate) use self::tool::open_for_tool;
#[cfg(feature = "typed")]
pub(super) use self::unfinished::UnfinishedSnapshots;
use self::writer::{SegmentWriter, UnusedSegment, Written};
use super::{Base, HardState, Identity, LogReader, LogStore, Recovered, StorageError, WriteBatch};
use crate::common::lock::lock;
use crate::runtime::Files;

/// Configuration of a [`FileLogStore`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct FileStoreConfig {
    /// The size of a segment in bytes, from 4 KiB to 1 GiB. Defaults to 64 MiB. A larger batch gets
    /// a larger segment.
    pub segment_bytes: u64,
}

impl Default for FileStoreConfig {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20 }
    }
}

impl FileStoreConfig {
    /// Returns an error if a setting is out of range.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        if (4096..=1 << 30).contains(&self.segment_bytes) {
            return Ok(());
        }
        let reason = format!("segment_bytes is {}, not 4 KiB to 1 GiB", self.segment_bytes);
        let error = io::Error::new(io::ErrorKind::InvalidInput, reason);
        Err(StorageError::io("opening the log")(error))
    }
}

/// A durable log in files.
///
/// It keeps at most ten files open, regardless of the length of the log: the current and the next
/// segment, a few recently read segments, the watermark, the directory and its lock. If no new
/// segment can be created, for example because the process has no file descriptors left, the log
/// continues in the current one. If an old segment cannot be removed, for example because a virus
/// scanner has opened it, it stays with all later ones until the next compaction.
///
/// The space of a segment is reserved before its first use. If the disk is full, the log first
/// frees the space of [unfinished snapshots](Self::with_snapshots). If that is not enough, it
/// reports this ([`is_full`](LogStore::is_full)) as soon as half of the current segment is used.
///
/// Every write is synced, even if `WriteBatch::sync` is not set. A disk may persist a later write
/// and lose an earlier one, and this would be indistinguishable from damage. Almost every write
/// needs a sync anyway, because a new commit index alone causes no write.
pub struct FileLogStore {
    reader: Arc<LogFileReader>,
    metadata: Metadata,
    recovered: Option<Recovered>,
    writer: SegmentWriter,
    segments: SegmentUse,
    failed: bool,
}

/// The state that each new segment repeats at its start, so that older segments can be removed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Metadata {
    pub(super) identity: Option<Identity>,
    pub(super) base: Base,
    pub(super) hard_state: HardState,
}

/// The highest index of an entry in each segment. It decides when a segment can be removed.
#[derive(Debug, Default)]
struct SegmentUse {
    /// Segments before the current one, oldest first.
    older: VecDeque<ClosedSegment>,
    /// The highest index in the current segment. Zero after a reset of the log.
    last_index: u64,
}

/// A segment that is complete.
#[derive(Clone, Copy, Debug)]
struct ClosedSegment {
    number: u64,
    len: u64,
    /// The highest index of an entry in this segment. Zero after a reset of the log.
    last_index: u64,
}

impl FileLogStore {
    /// Opens the log in a directory and locks the directory for this process. Repairs an incomplete
    /// last write.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Busy`] if another process uses the directory, and
    /// [`StorageError::Corrupt`] if the log is damaged before its end or synced records are
    /// missing.
    pub async fn open(
        files: Arc<dyn Files>,
        config: FileStoreConfig,
    ) -> Result<Self, StorageError> {
        config.check()?;
        lock_directory(&*files, "opening the log's directory").await?;
        recovery::open(files, config).await
    }

    /// Lets the log use the space of unfinished snapshots if the disk is full. These snapshots then
    /// fail, and the node takes others later. Call this if the snapshots are on the same disk.
    ///
    /// The log then also keeps up to 16 compacted segments, because reusing a file is faster than
    /// replacing it. It removes those that are still unused when the next snapshot begins.
    #[must_use]
    pub fn with_snapshots(mut self, snapshots: &FileSnapshotStore) -> Self {
        self.writer.snapshots().add(snapshots);
        let files = Arc::clone(&self.writer.files);
        snapshots.set_log_directory(Arc::downgrade(&files));
        let reserve = self.writer.reserved.get_or_insert_with(|| Reserve::new(files));
        *lock(&snapshots.log_reserve) = Arc::downgrade(reserve);
        self
    }

    /// Writes one record and returns its length.
    async fn append(&mut self, batch: &WriteBatch) -> Result<u64, StorageError> {
        let payload = record::encode(batch);
        if !self.writer.fits(payload.len()) {
            self.rotate(payload.len()).await?;
        }
        let Written { segment, payload_at, len } = self.writer.append(&payload).await?;
        self.metadata.apply(batch);
        self.reader.lock().apply(batch, payload_at, segment);
        self.segments.apply(batch);
        Ok(len)
    }

    /// Begins the next segment, or extends the current one if no other one can be created.
    async fn rotate(&mut self, payload: usize) -> Result<(), StorageError> {
        let Some(spare) = self.writer.make_room(payload).await? else { return Ok(()) };
        let previous = self.writer.current;
        let last_index = self.reader.lock().last();
        let first = record::encode(&self.metadata.batch());
        self.writer.begin(spare, last_index, &first, payload).await?;
        self.segments.close_current(previous);
        Ok(())
    }

    async fn write_batch(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        self.reader.lock().check(&batch)?;
        // Every write is synced, so there is nothing to write for an empty batch.
        let len = if batch.is_empty() { 0 } else { self.append(&batch).await? };
        // On a full disk, no further compaction may follow.
        if batch.compact_to.is_some() || batch.reset_to.is_some() || self.writer.is_full() {
            let unused = self.segments.take_unused(self.metadata.base.log_id.index);
            unused.iter().for_each(|segment| self.reader.segments().release(segment.number));
            self.writer.release(unused).await?;
        }
        self.writer.prepare_next(len).await
    }
}

#[async_trait]
impl LogStore for FileLogStore {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.recovered.take().ok_or(StorageError::Poisoned)
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Poisoned);
        }
        // Stays set if this future is dropped before the write ends, because the content of the
        // disk is unknown then.
        self.failed = true;
        self.write_batch(batch).await?;
        self.failed = false;
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::clone(&self.reader) as _
    }

    fn is_full(&self) -> bool {
        self.writer.is_full()
    }

    fn directory(&self) -> Option<Arc<dyn Files>> {
        Some(Arc::clone(&self.writer.files))
    }
}

impl fmt::Debug for FileLogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileLogStore").field("files", &self.writer.files).finish_non_exhaustive()
    }
}

impl Metadata {
    pub(super) fn apply(&mut self, batch: &WriteBatch) {
        self.identity = batch.identity.or(self.identity);
        for base in [&batch.reset_to, &batch.compact_to].into_iter().flatten() {
            self.base = base.clone();
        }
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
    }

    pub(super) fn batch(&self) -> WriteBatch {
        WriteBatch {
            identity: self.identity,
            compact_to: Some(self.base.clone()),
            hard_state: Some(self.hard_state),
            sync: true,
            ..WriteBatch::default()
        }
    }
}

impl SegmentUse {
    /// Adds a batch in the current segment.
    fn apply(&mut self, batch: &WriteBatch) {
        if batch.reset_to.is_some() {
            self.last_index = 0;
            self.older.iter_mut().for_each(|segment| segment.last_index = 0);
        }
        if let Some(last) = batch.entries.last() {
            self.last_index = self.last_index.max(last.log_id.index);
        }
    }

    /// Records that the current segment was followed by a new one.
    fn close_current(&mut self, CurrentSegment { number, len, .. }: CurrentSegment) {
        let last_index = std::mem::take(&mut self.last_index);
        self.older.push_back(ClosedSegment { number, len, last_index });
    }

    /// Removes and returns the oldest segments if all their entries are compacted.
    fn take_unused(&mut self, base: u64) -> Vec<UnusedSegment> {
        let mut unused = Vec::new();
        while let Some(&ClosedSegment { number, len, last_index }) = self.older.front()
            && last_index <= base
        {
            self.older.pop_front();
            unused.push(UnusedSegment { number, len });
        }
        unused
    }
}
