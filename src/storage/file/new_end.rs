//! Replaces the end of a log in one step, although it may be larger than the memory.
//!
//! The new end consists of further segments. While they are written, they have the names of spare
//! segments, which the next start removes. When all of them are durable, they get their final
//! names, the last one first. Until the first one is renamed, segments are missing in the middle of
//! the log, so no release starts with a part of the new end. Recovery
//! [completes](super::renaming::complete) an interrupted renaming.

use std::ops::Range;

use super::directory::remove_file;
use super::record;
use super::renaming::rename;
use super::segment::{self, Format, SegmentStart};
use super::store::FileLogStore;
use crate::runtime::{FileId, FileOp, OpenMode};
use crate::storage::{StorageError, WriteBatch};

/// Writes a new end of a log. It has no effect before [`commit`](Self::commit).
///
/// The log stays readable and locked in the meantime.
pub(crate) struct EndWriter {
    store: FileLogStore,
    /// The numbers of the new segments.
    numbers: Range<u64>,
    current: Option<NewSegment>,
    /// The number of the next record.
    sequence: u64,
    /// The index of the last entry.
    last: u64,
}

/// The segment that is being written.
#[derive(Clone, Copy)]
struct NewSegment {
    number: u64,
    file: FileId,
    offset: u64,
}

impl FileLogStore {
    pub(crate) fn replace_end(self) -> EndWriter {
        let first = self.writer.current.number + 1;
        let sequence = self.writer.sequence;
        let last = self.reader.lock().last();
        EndWriter { store: self, numbers: first..first, current: None, sequence, last }
    }
}

impl EndWriter {
    /// Writes the next batch. The entries of the first one replace those of the log.
    pub(crate) async fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        batch.check(self.store.metadata.base.log_id.index, self.last)?;
        let payload = record::encode(batch);
        let len = record::framed_len(payload.len());

        let max_len = self.store.writer.segment_bytes;
        let segment = match self.current {
            Some(segment) if segment.offset + len <= max_len => segment,
            _ => self.start_segment().await?,
        };
        let parts = record::frame(&payload, segment.number, self.sequence);
        let write = FileOp::Write { file: segment.file, at: segment.offset, parts };
        self.run(vec![write]).await?;

        self.current = Some(NewSegment { offset: segment.offset + len, ..segment });
        self.sequence += 1;
        self.store.metadata.apply(batch);
        if let Some(entry) = batch.entries.last() {
            self.last = entry.log_id.index;
        }
        Ok(())
    }

    /// Puts everything that was written into force.
    ///
    /// After an error, the next start of the store either removes or completes the new end.
    pub(crate) async fn commit(mut self) -> Result<(), StorageError> {
        self.finish_segment().await?;

        // The start may have left an unfinished segment, which would hide the gap.
        let removed = remove_file(&*self.store.writer.files, segment::name(self.numbers.start));
        removed.await.map_err(StorageError::io("replacing the end of the log"))?;

        // Without this, a crash could lose a segment whose successor has its final name already.
        self.run(vec![FileOp::SyncDir]).await?;
        rename(&*self.store.writer.files, self.numbers.rev()).await
    }

    /// Removes everything that was written, for example to free a full disk. If this fails, the
    /// next start of the store does it.
    pub(crate) async fn discard(self) {
        let files = &self.store.writer.files;
        if let Some(segment) = self.current {
            files.close(segment.file);
        }
        for number in self.numbers {
            let _ = files.run(vec![FileOp::Remove { name: segment::spare_name(number) }]).await;
        }
    }

    /// Finishes the current new segment, and begins the next one under the name of a spare segment.
    async fn start_segment(&mut self) -> Result<NewSegment, StorageError> {
        self.finish_segment().await?;

        let number = self.numbers.end;
        // Counted first, so that `discard` also removes a file that cannot be written.
        self.numbers.end += 1;
        let name = segment::spare_name(number);
        let opened = self.store.writer.files.open(&name, OpenMode::Create).await;
        let file = opened.map_err(StorageError::io("creating a segment"))?;

        let start =
            SegmentStart { format: Format::Single, sequence: self.sequence, last_index: self.last };
        let first = record::encode(&self.store.metadata.batch());
        let (parts, offset) = segment::first_parts(number, start, &first);
        let segment = NewSegment { number, file, offset };
        self.current = Some(segment);
        self.run(vec![FileOp::Write { file, at: 0, parts }]).await?;
        self.sequence += 1;
        Ok(segment)
    }

    async fn finish_segment(&mut self) -> Result<(), StorageError> {
        let Some(NewSegment { file, .. }) = self.current else { return Ok(()) };
        self.run(vec![FileOp::SyncData { file }]).await?;
        self.current = None;
        self.store.writer.files.close(file);
        Ok(())
    }

    async fn run(&self, ops: Vec<FileOp>) -> Result<(), StorageError> {
        let files = &self.store.writer.files;
        files.run(ops).await.map_err(StorageError::io("replacing the end of the log"))
    }
}
