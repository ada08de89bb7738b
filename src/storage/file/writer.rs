//! Writes records to the current segment of a log. `writer/allocation.rs` provides the space for
//! them, and `writer/release.rs` recycles or removes compacted segments.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

mod allocation;
mod release;

use super::maintenance::LogMaintenance;
use super::record::{self, Payload};
use super::segment::{self, CurrentSegment, FillMode, Format, SegmentStart, SpareSegment};
use super::watermark::Watermark;
use crate::runtime::{FileId, FileOp, Files};
use crate::storage::StorageError;

/// The end of a log in files. Its owner knows which entries the segments contain.
///
/// After an error, the content of the disk is unknown, and the writer must not be used any more.
pub(crate) struct SegmentWriter {
    pub(super) files: Arc<dyn Files>,
    format: Format,
    /// The usual length of a segment.
    pub(crate) segment_bytes: u64,
    pub(crate) current: CurrentSegment,
    /// The preallocated file that will become the next segment.
    pub(super) spare: Option<SpareSegment>,
    pub(crate) maintenance: Arc<LogMaintenance>,
    /// Whether compacted segment files are kept for reuse, in addition to `spare`. Only a log that
    /// knows its snapshot store does so, because a new snapshot must be able to delete them.
    pub(super) keeps_segments: bool,
    /// The length of the segments before the current one.
    closed_bytes: u64,
    /// The length of the header and the first record of the current segment, if it is known.
    pub(crate) first_record_bytes: u64,
    /// `true` if a large batch was written since the last release.
    has_large_batches: bool,
    /// Segments that nothing needs, but that still exist, oldest first.
    unused: VecDeque<UnusedSegment>,
    /// `true` if the first `unused` segment could not be removed.
    release_failed: bool,
    /// Spare segments of an earlier process that the start could not remove.
    pub(crate) leftover_files: Vec<String>,
    /// The number of the next record.
    pub(crate) sequence: u64,
    /// `true` if the last attempt to prepare a segment failed.
    spare_failed: bool,
    /// `true` if that attempt failed because the disk is full.
    hit_disk_full: bool,
    /// `true` if the last attempt to give the next segment its final name failed.
    rename_failed: bool,
}

/// The location of a payload that was written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Written {
    pub(crate) segment: u64,
    pub(crate) payload_at: u64,
    /// The length of the whole record.
    pub(crate) len: u64,
}

impl SegmentWriter {
    /// Continues a log in its `current` segment. `next_sequence` is the number of the next record.
    ///
    /// For a new log, `current` is `None`, and the caller must then call [`create`](Self::create).
    pub(crate) async fn open(
        files: Arc<dyn Files>,
        format: Format,
        segment_bytes: u64,
        current: Option<CurrentSegment>,
        next_sequence: u64,
    ) -> Result<Self, StorageError> {
        // The watermark is a file with the number of the last record that is known to be fsynced.
        // Recovery has just made all existing records durable.
        let last_synced = if current.is_some() { Some(next_sequence - 1) } else { None };
        let watermark = Watermark::open(Arc::clone(&files), last_synced)
            .await
            .map_err(StorageError::io("opening the watermark"))?;

        // A new log has a placeholder, until `create` begins segment 1.
        let placeholder = CurrentSegment { number: 0, file: FileId(0), offset: 0, len: 0 };
        let writer = Self {
            maintenance: LogMaintenance::new(Arc::clone(&files), format, segment_bytes, watermark),
            files,
            format,
            segment_bytes,
            current: current.unwrap_or(placeholder),
            spare: None,
            keeps_segments: false,
            closed_bytes: 0,
            first_record_bytes: 0,
            release_failed: false,
            has_large_batches: false,
            unused: VecDeque::new(),
            leftover_files: Vec::new(),
            sequence: next_sequence,
            spare_failed: false,
            hit_disk_full: false,
            rename_failed: false,
        };

        // Tell the scrubber which records to verify in the background, and measure the free space.
        if let Some(current) = current {
            writer.maintenance.scrubber.set_end(current.number, current.offset);
        }
        writer.measure().await;
        Ok(writer)
    }

    /// Adds a segment before the current one. `end` is the offset at which its records end, or
    /// `None` if a start does not read this segment.
    pub(crate) fn add_closed(&mut self, number: u64, len: u64, end: Option<u64>) {
        self.closed_bytes += len;
        if let Some(end) = end {
            self.maintenance.scrubber.set_end(number, end);
        }
        self.publish_usage();
    }

    /// Creates the first segment of a new log.
    pub(crate) async fn create(&mut self, first: &Payload) -> Result<(), StorageError> {
        let len = self.space().segment_len();
        let mut spare = segment::new_spare(&*self.files, 1, len).await?;
        segment::fill(&*self.files, &mut spare, u64::MAX, FillMode::Zeros).await?;
        segment::rename(&*self.files, &spare, 1).await?;

        self.start_segment(spare, 0, first).await?;
        self.measure().await;
        Ok(())
    }

    /// Writes and fsyncs one record. It must fit in the current segment.
    pub(crate) async fn append(&mut self, payload: &Payload) -> Result<Written, StorageError> {
        let CurrentSegment { number, file, offset: at, .. } = self.current;
        let framed = record::frame(payload, number, self.sequence);
        let len = framed.iter().map(Bytes::len).sum::<usize>() as u64;
        let ops = vec![FileOp::Write { file, at, parts: framed }, FileOp::SyncData { file }];

        // The watermark is written only after a successful fsync. It may be out of date after a
        // crash, or if this write follows one of the next owner of the directory, but it is never
        // ahead of the log.
        let watermark = &self.maintenance.watermark;
        let mark = record::watermark(self.sequence);
        let written = self.files.run_then_write(ops, watermark.file, mark).await;
        written.map_err(StorageError::io("writing the log"))?;
        watermark.advanced(self.sequence).await?;

        self.maintenance.scrubber.set_end(number, at + len);
        self.current.offset = at + len;
        self.sequence += 1;
        Ok(Written { segment: number, payload_at: at + record::RECORD_HEAD as u64, len })
    }

    /// Closes the current segment, and continues the log in the preallocated file `spare`.
    ///
    /// Writes `first_record`, the metadata with which each segment begins, and ensures room for a
    /// payload of `payload_len` bytes after it. `last_index` is the index of the last entry before
    /// the new segment.
    pub(crate) async fn begin(
        &mut self,
        mut spare: SpareSegment,
        last_index: u64,
        first_record: &Payload,
        payload_len: usize,
    ) -> Result<(), StorageError> {
        let previous = self.current;

        // A large payload needs a longer segment.
        let records_len = record::framed_len(first_record.len()) + record::framed_len(payload_len);
        let min_len = segment::HEADER_LEN as u64 + records_len;
        if min_len > spare.len {
            self.extend_spare(&mut spare, min_len).await?;
        }

        self.start_segment(spare, last_index, first_record).await?;
        self.closed_bytes += previous.len;
        self.files.close(previous.file);
        self.measure().await;

        // An oversized previous segment may have grown until the disk was full. Only a snapshot or
        // checkpoint can free it, and needs space itself. In that case, shrink the new segment, but
        // keep room for a few records like these.
        if previous.len > self.segment_bytes {
            self.leave_space_for_checkpoint(3 * records_len).await;
        }
        Ok(())
    }

    /// Extends the file of `spare` to `len` bytes. On a full disk, retries for as long as space can
    /// be freed or awaited.
    async fn extend_spare(
        &mut self,
        spare: &mut SpareSegment,
        len: u64,
    ) -> Result<(), StorageError> {
        let extra_bytes = 0;
        loop {
            match self.extend(spare.file, len, extra_bytes).await? {
                Extension::Done { .. } => break,
                Extension::Retry => {}
            }
        }
        spare.filled = len;
        Ok(())
    }

    pub(crate) fn fits(&self, payload: usize) -> bool {
        self.current.offset + record::framed_len(payload) <= self.current.len
    }

    /// Returns the number of unused bytes in the current segment.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.current.len.saturating_sub(self.current.offset)
    }

    async fn start_segment(
        &mut self,
        spare: SpareSegment,
        last_index: u64,
        first: &Payload,
    ) -> Result<(), StorageError> {
        let start = SegmentStart { format: self.format, sequence: self.sequence, last_index };
        let number = self.current.number + 1;
        self.current = segment::begin(&*self.files, spare, number, start, first).await?;
        self.sequence += 1;
        self.first_record_bytes = self.current.offset;
        self.maintenance.scrubber.set_end(number, self.current.offset);
        Ok(())
    }
}

/// The result of an attempt to extend a segment.
#[derive(Clone, Copy, PartialEq)]
enum Extension {
    /// The segment has this length now.
    Done { len: u64 },
    /// The disk was full, but another attempt may succeed now.
    Retry,
}

/// Whether the file of a released segment may become a later segment.
#[derive(Clone, Copy, PartialEq)]
enum Reuse {
    Allowed,
    Forbidden,
}

/// A segment that can be removed or recycled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnusedSegment {
    pub(crate) number: u64,
    pub(crate) len: u64,
}
