//! The log store of a single group.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use super::config::FileStoreConfig;
use super::directory::lock_directory;
use super::metadata::Metadata;
use super::reader::LogFileReader;
use super::record;
use super::recovery::{self, OpenedLog};
use super::snapshot::FileSnapshotStore;
use super::usage::SegmentUse;
use super::writer::{SegmentWriter, Written};
use crate::common::lock::lock;
use crate::runtime::Files;
use crate::storage::{LogReader, LogStore, Maintenance, Recovered, StorageError, WriteBatch};

/// A durable log in files.
///
/// It keeps at most ten files open, regardless of the length of the log: the current and the next
/// segment, a few recently read segments, the watermark, the directory and its lock. If no new
/// segment can be created, for example because the process has no file descriptors left, the log
/// continues in the current one. If an old segment cannot be removed, for example because a virus
/// scanner has opened it, it stays with all later ones until the next compaction.
///
/// The space of a segment is reserved before its first use. Segments become shorter when the disk
/// fills, and the log [is full](LogStore::is_full) while a small reserve is still left.
///
/// Every write is fsynced, even if `WriteBatch::sync` is not set. A disk may persist a later write
/// and lose an earlier one, and this would be indistinguishable from corruption. Almost every write
/// needs an fsync anyway, because a new commit index alone causes no write.
pub struct FileLogStore {
    pub(super) reader: Arc<LogFileReader>,
    pub(super) metadata: Metadata,
    recovered: Option<Recovered>,
    pub(super) writer: SegmentWriter,
    pub(super) segments: SegmentUse,
    failed: bool,
}

impl FileLogStore {
    /// Opens the log in a directory and locks the directory for this process. Repairs an incomplete
    /// last write.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Busy`] if another process uses the directory, and
    /// [`StorageError::Corrupt`] if the log is corrupt before its end or fsynced records are
    /// missing.
    pub async fn open(
        files: Arc<dyn Files>,
        config: FileStoreConfig,
    ) -> Result<Self, StorageError> {
        config.check()?;
        lock_directory(&*files, "opening the log's directory").await?;

        let OpenedLog { reader, metadata, recovered, writer, segments } =
            recovery::open(files, config).await?;
        Ok(Self {
            reader: Arc::new(reader),
            metadata,
            recovered: Some(recovered),
            writer,
            segments,
            failed: false,
        })
    }

    /// Lets the log leave space for the next snapshot. Call this if the snapshots are on the same
    /// disk. If a write does not fit otherwise, it takes the space of unfinished snapshots, which
    /// then fail.
    ///
    /// The log then also keeps up to 16 compacted segments, because reusing a file is faster than
    /// replacing it. It removes those that are still unused when the next snapshot begins.
    #[must_use]
    pub fn with_snapshots(mut self, snapshots: &FileSnapshotStore) -> Self {
        let maintenance = &self.writer.maintenance;
        snapshots.attach_log(Arc::downgrade(&self.writer.files), &maintenance.snapshots);
        *lock(&snapshots.recycled_segments) = Arc::downgrade(&maintenance.recycled);
        self.writer.keeps_segments = true;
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

    /// Writes a batch, releases the segments that it has compacted, and prepares the next segment.
    async fn write_batch(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        self.reader.lock().check(&batch)?;

        // Every write is fsynced, so there is nothing to write for an empty batch.
        let len = if batch.is_empty() { 0 } else { self.append(&batch).await? };
        if self.writer.should_end_segment() {
            self.rotate(0).await?;
        }

        let unused = self.segments.take_unused(self.metadata.base.log_id.index);
        for segment in &unused {
            self.reader.segments.release(segment.number);
        }
        let compacts = batch.compact_to.is_some() || batch.reset_to.is_some();
        let has_backlog = self.writer.release(unused, compacts).await?;
        self.writer.maintenance.set_backlog(has_backlog);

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

    fn maintenance(&self) -> Option<Maintenance> {
        Some(self.writer.maintenance.for_node(Arc::clone(&self.reader), self.writer.keeps_segments))
    }
}

impl fmt::Debug for FileLogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileLogStore").field("files", &self.writer.files).finish_non_exhaustive()
    }
}
