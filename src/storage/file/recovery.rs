//! Recovers a log. Keeps all valid records, drops an incomplete last one, and reports any other
//! corruption as an error.

use std::sync::Arc;

use super::config::FileStoreConfig;
use super::index::{EntryLocation, Index};
use super::metadata::Metadata;
use super::reader::{LogFileReader, OpenSegments, read_each};
use super::scan::{
    self, LastSegment, NextRecord, Record, Repaired, SegmentEnd, SegmentScan, corrupt,
};
use super::segment::{CurrentSegment, Format, SegmentStart};
use super::usage::SegmentUse;
use super::writer::SegmentWriter;
use super::{record, renaming, segment};
use crate::runtime::Files;
use crate::storage::{Recovered, StorageError};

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
    usage: SegmentUse,
    /// The segments before `last`.
    closed: Vec<CurrentSegment>,
    /// The last segment that was read, and the end of its records.
    last: Option<LastSegment>,
    /// A segment whose creation was interrupted by a crash. It has no acknowledged records.
    unfinished: Option<u64>,
}

/// Recovers the log in a locked directory, or creates a new log if there is none.
pub(super) async fn open(
    files: Arc<dyn Files>,
    config: FileStoreConfig,
) -> Result<OpenedLog, StorageError> {
    // Check the whole log before the repair, so that corrupt segments stay as they are.
    let listed = list_files(&*files).await?;
    let log = LogScan::read(&*files, &listed).await?;

    // The watermark file names a record that was fsynced, so the log must not end before it.
    scan::check_watermark(&*files, log.next_record()).await?;

    let next_sequence = log.choose_next_sequence(&*files);
    log.check_entries()?;

    // A crash can leave a partly created (`unfinished`) segment or a torn write. Remove both. The
    // repaired `last` segment becomes the `current` one, to which the writer appends.
    let LogScan { metadata, index, usage, closed, last, unfinished } = log;
    let Repaired { current, dropped_bytes, leftover_files } =
        scan::repair(&*files, &listed, last, unfinished).await?;

    // Continue in the current segment, and register the `closed` segments that precede it.
    let reader = LogFileReader::new(OpenSegments::new(Arc::clone(&files)), index);
    let mut writer =
        SegmentWriter::open(files, Format::Single, config.segment_bytes, current, next_sequence)
            .await?;
    writer.leftover_files = leftover_files;
    for segment in closed {
        let records_end = segment.offset;
        writer.add_closed(segment.number, segment.len, Some(records_end));
    }

    // A new log needs its first segment, which begins with a record of the metadata.
    if current.is_none() {
        let first_record = record::encode(&metadata.batch());
        writer.create(&first_record).await?;
    }

    let recovered = summarize(&reader, &metadata, dropped_bytes).await?;

    Ok(OpenedLog { reader, metadata, recovered, writer, segments: usage })
}

/// Summarizes the log for the starting node. The summary includes all membership changes, which
/// must be read from the segments.
async fn summarize(
    reader: &LogFileReader,
    metadata: &Metadata,
    dropped_bytes: u64,
) -> Result<Recovered, StorageError> {
    let (mut recovered, change_indexes) = reader.lock().recovered(metadata);
    recovered.changes = read_each(reader, change_indexes).await?;
    recovered.dropped_bytes = dropped_bytes;
    Ok(recovered)
}

/// Completes an interrupted renaming of segments, and returns the names and lengths of all files.
async fn list_files(files: &dyn Files) -> Result<Vec<(String, u64)>, StorageError> {
    let listed = files.list().await.map_err(StorageError::io("listing the log"))?;
    let has_renamed = renaming::complete(files, &listed).await?;
    if has_renamed {
        return files.list().await.map_err(StorageError::io("listing the log"));
    }
    Ok(listed)
}

impl LogScan {
    /// Reads and checks all segments among the `listed` files, oldest first.
    async fn read(files: &dyn Files, listed: &[(String, u64)]) -> Result<Self, StorageError> {
        let mut numbers: Vec<u64> =
            listed.iter().filter_map(|(name, _)| segment::parse_name(name)).collect();
        numbers.sort_unstable();

        let mut log = Self::default();
        for (position, &number) in numbers.iter().enumerate() {
            let is_newest = position + 1 == numbers.len();
            let segment = SegmentScan::read(files, number, Format::Single).await?;
            match segment.start {
                Some(start) => log.add_segment(files, segment, start).await?,
                None => log.add_unfinished(files, segment, is_newest)?,
            }
        }

        log.check_end()?;
        Ok(log)
    }

    /// Replays the next segment file while the log is opened, and makes it `self.last`. Segments
    /// are added oldest first. `start` is the content of the segment's header.
    async fn add_segment(
        &mut self,
        files: &dyn Files,
        segment: SegmentScan,
        start: SegmentStart,
    ) -> Result<(), StorageError> {
        self.check_no_gap_before(start)?;

        // Only the last segment stays open.
        if let Some(previous) = self.last.take() {
            files.close(previous.segment.file);
            self.usage.close_current(previous.segment);
            self.closed.push(previous.segment);
        }

        let mut end = self.apply_records(&segment, start)?;

        // `check_end` reports a valid record after `end` as corruption. Exempt the bytes of an old
        // command in a recycled file, which may merely look like a record.
        end.ignore_lookalike(files).await?;
        self.last = Some(segment.into_last(end));
        Ok(())
    }

    /// Checks that a segment with the header `start` continues the previous one, if any. Records
    /// are numbered across segments, so a gap means that records were lost.
    fn check_no_gap_before(&self, start: SegmentStart) -> Result<(), StorageError> {
        let expected = self.next_record();
        if self.last.is_some() && start.sequence != expected.sequence {
            // If a corrupt record is the cause, report that record instead.
            self.check_end()?;
            let reason = "records before the next segment are missing";
            return Err(corrupt(expected.segment, expected.offset, reason));
        }
        Ok(())
    }

    /// Applies the valid records of `segment`, and returns where they end. All earlier segments
    /// must have been closed.
    ///
    /// The entries before the oldest segment were in deleted files, and are marked as missing. A
    /// later record may compact or replace them. `check_entries` reports those that remain.
    fn apply_records(
        &mut self,
        segment: &SegmentScan,
        start: SegmentStart,
    ) -> Result<SegmentEnd, StorageError> {
        let is_oldest = self.usage.older.is_empty();
        segment.replay(start, |record| {
            self.apply(&record, segment.number)?;
            // Only the first record tells at which index the log, and thus the gap, begins.
            if is_oldest && record.is_first {
                self.index.mark_missing_until(start.last_index);
            }
            Ok(())
        })
    }

    /// Notes a segment without a valid start for removal, if a crash has interrupted its creation.
    /// Returns an error if the segment is corrupt instead.
    fn add_unfinished(
        &mut self,
        files: &dyn Files,
        segment: SegmentScan,
        is_newest: bool,
    ) -> Result<(), StorageError> {
        self.check_end()?;
        let continues_log = is_newest && (segment.number == 1 || self.last.is_some());
        segment.check_unfinished(self.next_record().sequence, continues_log)?;

        self.unfinished = Some(segment.number);
        segment.close(files);
        Ok(())
    }

    /// Decodes the batch in a record of `segment`, and applies it to the state of the log.
    fn apply(&mut self, record: &Record, segment: u64) -> Result<(), StorageError> {
        let Some(batch) = record::decode(record.payload.clone()) else {
            return Err(record.undecodable(segment));
        };
        if batch.check(self.index.base(), self.index.last()).is_err() {
            return Err(record.out_of_place(segment));
        }

        self.metadata.apply(&batch);
        self.index.apply(&batch, record.payload_at(), segment);
        self.usage.apply(&batch);
        Ok(())
    }

    fn next_record(&self) -> NextRecord {
        NextRecord::after(self.last.as_ref())
    }

    /// Returns the sequence number for the next record (one write, with any number of entries). A
    /// new log begins at a random number, so that clients cannot forge records.
    fn choose_next_sequence(&self, files: &dyn Files) -> u64 {
        match &self.last {
            Some(last) => last.end.sequence,
            None => record::first_sequence(files.random()),
        }
    }

    /// Returns an error if the last segment has a valid record after an invalid one.
    fn check_end(&self) -> Result<(), StorageError> {
        let Some(last) = &self.last else { return Ok(()) };
        last.end.check(last.segment.number)
    }

    /// Checks that no entry is missing.
    fn check_entries(&self) -> Result<(), StorageError> {
        for (index, location) in self.index.iter() {
            if location.segment == MISSING_SEGMENT {
                let reason = format!("entry {index} was in a segment that is missing");
                return Err(corrupt(self.next_record().segment, 0, &reason));
            }
        }
        Ok(())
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
