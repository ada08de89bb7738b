//! Recovers a log. Keeps all valid records, drops an incomplete last one, and reports any other
//! damage as an error.

use std::sync::Arc;

use super::config::FileStoreConfig;
use super::index::{EntryLocation, Index};
use super::metadata::Metadata;
use super::reader::{LogFileReader, OpenSegments, read_each};
use super::scan::{self, Record, SegmentEnd, SegmentScan, corrupt};
use super::segment::{CurrentSegment, Format};
use super::usage::SegmentUse;
use super::writer::SegmentWriter;
use super::{record, renaming, segment};
use crate::runtime::Files;
use crate::storage::{Recovered, StorageError, WriteBatch, log_dropped_write};

/// The parts of a log that was recovered and is ready for writes.
pub(super) struct OpenedLog {
    pub(super) reader: LogFileReader,
    pub(super) metadata: Metadata,
    pub(super) recovered: Recovered,
    pub(super) writer: SegmentWriter,
    pub(super) segments: SegmentUse,
}

/// The result of reading the segments, oldest first. Nothing is changed on the disk until all
/// segments were checked.
#[derive(Default)]
struct LogScan {
    metadata: Metadata,
    index: Index,
    segments: SegmentUse,
    closed: Vec<CurrentSegment>,
    /// The last segment that was read, and the end of its records.
    last: Option<(CurrentSegment, SegmentEnd)>,
    /// A segment whose creation was interrupted by a crash. It has no acknowledged records.
    unfinished: Option<u64>,
}

pub(super) async fn open(
    files: Arc<dyn Files>,
    config: FileStoreConfig,
) -> Result<OpenedLog, StorageError> {
    let mut listed = files.list().await.map_err(StorageError::io("listing the log"))?;
    if renaming::complete(&*files, &listed).await? {
        listed = files.list().await.map_err(StorageError::io("listing the log"))?;
    }
    let mut numbers: Vec<u64> =
        listed.iter().filter_map(|(name, _)| segment::parse_name(name)).collect();
    numbers.sort_unstable();
    let mut log = LogScan::default();
    for (at, &number) in numbers.iter().enumerate() {
        let last = at + 1 == numbers.len();
        log.read(&*files, number, last).await?;
    }
    log.check_end()?;
    scan::check_watermark(&*files, log.sequence().unwrap_or(1), log.end()).await?;
    let sequence = log.sequence().unwrap_or_else(|| record::first_sequence(files.random()));
    log.check_entries()?;
    let LogScan { metadata, index, segments, closed, last, unfinished } = log;
    let (mut current, end) = last.unzip();
    let dropped_bytes = end.as_ref().map_or(0, |end| end.dropped_bytes);
    log_dropped_write(dropped_bytes);
    let leftovers = scan::repair(&*files, &listed, current.as_mut().zip(end), unfinished).await?;
    let reader = LogFileReader::new(OpenSegments::new(Arc::clone(&files)), index);
    let (format, len) = (Format::Single, config.segment_bytes);
    let mut writer = SegmentWriter::open(files, format, len, current, sequence).await?;
    writer.leftovers = leftovers;
    closed.into_iter().for_each(|old| writer.add_closed(old.number, old.len, Some(old.offset)));
    if current.is_none() {
        writer.create(&record::encode(&metadata.batch())).await?;
    }
    let (mut recovered, changes) = reader.lock().recovered(&metadata);
    recovered.changes = read_each(&reader, changes).await?;
    recovered.dropped_bytes = dropped_bytes;
    Ok(OpenedLog { reader, metadata, recovered, writer, segments })
}

impl LogScan {
    async fn read(
        &mut self,
        files: &dyn Files,
        number: u64,
        last: bool,
    ) -> Result<(), StorageError> {
        let segment = SegmentScan::read(files, number, Format::Single).await?;
        let Some(start) = segment.start else {
            self.check_end()?;
            let follows = last && (number == 1 || self.last.is_some());
            segment.check_unfinished(self.sequence().unwrap_or(1), follows)?;
            segment.close(files);
            self.unfinished = Some(number);
            return Ok(());
        };
        if self.sequence().is_some_and(|expected| expected != start.sequence) {
            self.check_end()?;
            let (before, offset) = self.end();
            return Err(corrupt(before, offset, "records before the next segment are missing"));
        }
        if let Some((before, _)) = self.last.take() {
            files.close(before.file);
            self.segments.close_current(before);
            self.closed.push(before);
        }
        let mut end = segment.replay(start, |record| {
            self.apply(&record, number)?;
            if record.is_first && self.segments.older.is_empty() {
                self.index.mark_missing_until(start.last_index);
            }
            Ok(())
        })?;
        end.ignore_content(files).await?;
        self.last = Some((segment.into_current(&end), end));
        Ok(())
    }

    fn apply(&mut self, record: &Record, number: u64) -> Result<(), StorageError> {
        let decoded = record::decode(record.payload.clone());
        let batch: WriteBatch = decoded.ok_or_else(|| record.undecodable(number))?;
        let fits = batch.check(self.index.base(), self.index.last());
        fits.map_err(|_| record.out_of_place(number))?;
        self.metadata.apply(&batch);
        self.index.apply(&batch, record.payload_at(), number);
        self.segments.apply(&batch);
        Ok(())
    }

    /// Returns the number of the next record, or `None` before the first segment was read.
    fn sequence(&self) -> Option<u64> {
        self.last.as_ref().map(|(_, end)| end.sequence)
    }

    /// Returns the segment and the offset at which the log ends.
    fn end(&self) -> (u64, u64) {
        self.last.as_ref().map_or((1, 0), |(current, _)| (current.number, current.offset))
    }

    fn check_end(&self) -> Result<(), StorageError> {
        self.last.as_ref().map_or(Ok(()), |(current, end)| end.check(current.number))
    }

    /// Checks that no entry is missing.
    fn check_entries(&self) -> Result<(), StorageError> {
        match self.index.iter().find(|(_, location)| location.segment == MISSING_SEGMENT) {
            None => Ok(()),
            Some((index, _)) => {
                let reason = format!("entry {index} was in a segment that is missing");
                Err(corrupt(self.end().0, 0, &reason))
            }
        }
    }
}

impl Index {
    /// Marks the entries up to `last` as missing. They were in segments that no longer exist. A
    /// later compaction or reset must remove the mark.
    fn mark_missing_until(&mut self, last: u64) {
        let missing = EntryLocation::unknown(MISSING_SEGMENT);
        let count = (last + 1).saturating_sub(self.start);
        self.locations.extend((0..count).map(|_| missing));
    }
}

/// The segment number of an entry whose segment is missing. Real numbers begin at 1.
const MISSING_SEGMENT: u64 = 0;
