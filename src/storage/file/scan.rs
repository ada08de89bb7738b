//! Reads segments when a log is opened, and repairs its end.

use std::io;

use bytes::Bytes;

use super::directory::remove_file;
use super::record::{self, RecordPosition};
use super::segment::{self, CurrentSegment, Format, Header, SegmentStart};
use super::watermark::WATERMARK_NAME;
use crate::runtime::{FileId, FileOp, Files, OpenMode, is_disk_full};
use crate::storage::{StorageError, log_dropped_write};

/// The content of a segment.
pub(crate) struct SegmentScan {
    pub(crate) number: u64,
    file: FileId,
    bytes: Bytes,
    /// `None` if the header or the first record is missing. Both are written at once. Without the
    /// first record, the metadata is missing and the segment must not be used.
    pub(crate) start: Option<SegmentStart>,
}

/// A valid record.
pub(crate) struct Record {
    /// The offset in the segment.
    pub(crate) at: u64,
    pub(crate) is_first: bool,
    pub(crate) payload: Bytes,
}

/// The end of the records in a segment.
pub(crate) struct SegmentEnd {
    pub(crate) offset: u64,
    /// The number of the next record.
    pub(crate) sequence: u64,
    /// The last record. If it is also the first one, this includes the header of the segment.
    last_write: Bytes,
    /// The offset of `last_write`.
    last_write_offset: u64,
    /// The length of an incomplete record at the end.
    dropped_bytes: u64,
    /// The number of a valid record after the end.
    later: Option<u64>,
    /// Whether the `later` record may be a part of a command whose own record has lost its header.
    later_may_be_lookalike: bool,
    /// Whether bytes follow the end that a client may have chosen to look like later records.
    rest_may_have_lookalikes: bool,
}

/// The newest segment with a valid start that was read. Its file is still open.
pub(crate) struct LastSegment {
    pub(crate) segment: CurrentSegment,
    pub(crate) end: SegmentEnd,
}

/// The location and the number of the record that would continue a log.
#[derive(Clone, Copy)]
pub(crate) struct NextRecord {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) sequence: u64,
}

/// The result of [`repair`].
pub(crate) struct Repaired {
    /// The segment in which the log continues, or `None` for a new log.
    pub(crate) current: Option<CurrentSegment>,
    /// The length of an incomplete record at the end.
    pub(crate) dropped_bytes: u64,
    /// The spare segments that cannot be removed now.
    pub(crate) leftover_files: Vec<String>,
}

impl NextRecord {
    /// Returns the end of the `last` segment, or the beginning of the log if there is none.
    pub(crate) fn after(last: Option<&LastSegment>) -> Self {
        match last {
            Some(LastSegment { segment, end }) => {
                Self { segment: segment.number, offset: end.offset, sequence: end.sequence }
            }
            None => Self { segment: 1, offset: 0, sequence: 1 },
        }
    }
}

impl SegmentEnd {
    /// Ignores a valid record after the end if it may be a lookalike (a part of an old command),
    /// and if the watermark confirms that the last fsynced record is the one before this end.
    ///
    /// Releases up to 0.1.3 recycle segments without clearing them, so their logs usually end
    /// within an old record. A real later record would have moved the watermark, unless the power
    /// has failed since.
    pub(crate) async fn ignore_lookalike(&mut self, files: &dyn Files) -> Result<(), StorageError> {
        if !self.later_may_be_lookalike {
            return Ok(());
        }

        let last_synced = read_watermark(files).await?;
        if last_synced == Some(self.sequence - 1) {
            self.later = None;
        }
        Ok(())
    }

    /// Returns an error if a valid record follows the end. A crash can leave only the last record
    /// incomplete, so the record at the end must then be corrupt.
    pub(crate) fn check(&self, segment: u64) -> Result<(), StorageError> {
        let Some(later) = self.later else { return Ok(()) };
        let reason =
            format!("record {} is corrupt, but the later record {later} is valid", self.sequence);
        Err(corrupt(segment, self.offset, &reason))
    }
}

impl SegmentScan {
    /// Opens the segment `number`, reads the whole file, and checks its header and first record.
    pub(crate) async fn read(
        files: &dyn Files,
        number: u64,
        format: Format,
    ) -> Result<Self, StorageError> {
        let file = files.open(&segment::name(number), OpenMode::Write).await;
        let file = file.map_err(StorageError::io("opening a segment"))?;
        let bytes = read_all(files, file).await.map_err(StorageError::io("reading a segment"))?;

        let start = match segment::read_header(&bytes, number, format) {
            Header::Valid(start) => Some(start),
            Header::Torn => None,
            Header::Version(version) => return Err(version_error(&bytes, number, version)),
        };
        let has_first_record = |start: &SegmentStart| {
            let first = record::read(&bytes, number, segment::HEADER_LEN);
            first.is_some_and(|(sequence, _)| sequence == start.sequence)
        };
        let start = start.filter(has_first_record);

        Ok(Self { number, file, bytes, start })
    }

    /// Accepts a segment without a valid start if its creation was interrupted. `expected` is the
    /// number of the next record after the previous segment. `continues_log` states whether this is
    /// the newest file, and is either segment 1 or follows a segment that was read.
    ///
    /// The start is fsynced before any other record is written and before older segments are
    /// removed. Such a segment is therefore either the last one and has no acknowledged records, or
    /// it is corrupt. The first segment is new and not recycled, so it then contains only zeros
    /// after its start.
    pub(crate) fn check_unfinished(
        &self,
        expected: u64,
        continues_log: bool,
    ) -> Result<(), StorageError> {
        let has_records = if self.number == 1 {
            let start_len = segment::HEADER_LEN + record::LEN_MIN;
            self.bytes.iter().skip(start_len).any(|byte| *byte != 0)
        } else {
            // The previous segment may be corrupt too, so any number of its records may be missing.
            let first = RecordPosition { offset: segment::HEADER_LEN, sequence: expected };
            record::find(&self.bytes, self.number, first, MAX_RECORDS_LOST).is_some()
        };

        if has_records || !continues_log {
            return Err(corrupt(self.number, 0, "the start of the segment is corrupt"));
        }
        Ok(())
    }

    /// Passes the consecutive valid records of this segment file to `apply`, and returns where they
    /// end. `start` is the content of the segment's header.
    ///
    /// A corrupt record also ends the replay. The caller must therefore [check](SegmentEnd::check)
    /// the result, unless the next segment continues with the next sequence number.
    pub(crate) fn replay(
        &self,
        start: SegmentStart,
        mut apply: impl FnMut(Record) -> Result<(), StorageError>,
    ) -> Result<SegmentEnd, StorageError> {
        let mut next = RecordPosition { offset: segment::HEADER_LEN, sequence: start.sequence };

        // Track where the last write began, because recovery repeats that write to make it durable.
        let mut last_write_offset = 0;

        while let Some((sequence, payload)) = record::read(&self.bytes, self.number, next.offset) {
            // Records are numbered consecutively. Anything else is older content of the file.
            if sequence != next.sequence {
                break;
            }

            let record_len =
                usize::try_from(record::framed_len(payload.len())).expect("a segment fits memory");
            let is_first = sequence == start.sequence;
            apply(Record { at: next.offset as u64, is_first, payload })?;

            // The first record was written together with the header, so its write began at 0.
            if !is_first {
                last_write_offset = next.offset;
            }
            next.sequence += 1;
            next.offset += record_len;
        }

        Ok(self.classify_end(next, last_write_offset))
    }

    /// Classifies the bytes after the last valid record, so that recovery can tell a torn write
    /// from corruption. `end` is where the next record was expected. `last_write_offset` is where
    /// the write of the last valid record began.
    fn classify_end(&self, end: RecordPosition, last_write_offset: usize) -> SegmentEnd {
        // A crash can leave a torn record at the end, which is dropped. It cannot leave a valid
        // record after that, so a `later` record indicates corruption.
        let max_lost = 0;
        let later = record::find(&self.bytes, self.number, end, max_lost);
        let dropped_bytes = record::incomplete_len(&self.bytes, self.number, end).unwrap_or(0);

        // The exception is a lookalike: a part of an old command that only looks like a record.
        let rest_may_have_lookalikes = self.may_have_lookalikes_after(end);

        // `later` is real if a torn record precedes it, or if only records and zeros follow it.
        let has_torn_record = dropped_bytes > 0;
        let later_may_be_lookalike = rest_may_have_lookalikes
            && !has_torn_record
            && later.is_some_and(|record| !self.ends_with_records(record));

        // The file may end within the padding of the last record.
        let last_write_end = end.offset.min(self.bytes.len());
        SegmentEnd {
            offset: end.offset as u64,
            sequence: end.sequence,
            last_write: self.bytes.slice(last_write_offset..last_write_end),
            last_write_offset: last_write_offset as u64,
            dropped_bytes,
            later: later.map(|record| record.sequence),
            later_may_be_lookalike,
            rest_may_have_lookalikes,
        }
    }

    /// Returns whether bytes after `end` could be mistaken for records. A recycled file may still
    /// contain old commands, and a client that can guess sequence numbers can make a command look
    /// like a record.
    fn may_have_lookalikes_after(&self, end: RecordPosition) -> bool {
        let rest = self.bytes.get(end.offset..).unwrap_or_default();
        record::is_guessable(end.sequence) && !segment::is_zeros(rest)
    }

    /// Returns whether only consecutive records, perhaps an incomplete one, and zeros follow from
    /// `position` on.
    fn ends_with_records(&self, mut position: RecordPosition) -> bool {
        while let Some(len) = record::incomplete_len(&self.bytes, self.number, position) {
            position.offset += len as usize;
            position.sequence += 1;
        }
        segment::is_zeros(&self.bytes[position.offset..])
    }

    /// Keeps the file open, so that the log can continue at `end`.
    pub(crate) fn into_last(self, end: SegmentEnd) -> LastSegment {
        let len = self.bytes.len() as u64;
        let segment =
            CurrentSegment { number: self.number, file: self.file, offset: end.offset, len };
        LastSegment { segment, end }
    }

    pub(crate) fn close(self, files: &dyn Files) {
        files.close(self.file);
    }
}

impl Record {
    pub(crate) fn payload_at(&self) -> u64 {
        self.at + record::RECORD_HEAD as u64
    }

    /// Returns the error for a record with a valid checksum that cannot be decoded.
    pub(crate) fn undecodable(&self, segment: u64) -> StorageError {
        corrupt(segment, self.at, "a record with a valid checksum cannot be decoded")
    }

    pub(crate) fn out_of_place(&self, segment: u64) -> StorageError {
        corrupt(segment, self.at, "a record does not follow the previous ones")
    }
}

/// Returns an error if the log ends before a record that was certainly fsynced.
pub(crate) async fn check_watermark(
    files: &dyn Files,
    next: NextRecord,
) -> Result<(), StorageError> {
    let last_synced = read_watermark(files).await?;
    if last_synced.is_some_and(|sequence| sequence >= next.sequence) {
        let reason = "synced records are missing at the end of the log";
        return Err(corrupt(next.segment, next.offset, reason));
    }
    Ok(())
}

/// Cleans up after the previous process, and makes the recovered log durable before it is used.
///
/// Erases a torn write at the end of the `last` segment. Removes the spare files (preallocated or
/// recycled, but not part of the log) among the `listed` ones, and the segment `unfinished`, whose
/// creation a crash has interrupted.
pub(crate) async fn repair(
    files: &dyn Files,
    listed: &[(String, u64)],
    last: Option<LastSegment>,
    unfinished: Option<u64>,
) -> Result<Repaired, StorageError> {
    let dropped_bytes = last.as_ref().map_or(0, |last| last.end.dropped_bytes);
    log_dropped_write(dropped_bytes);

    let mut current = None;
    if let Some(LastSegment { mut segment, end }) = last {
        repair_end(files, &mut segment, end)
            .await
            .map_err(StorageError::io("repairing the log"))?;
        current = Some(segment);
    }

    let leftover_files = remove_unused_files(files, listed, unfinished).await;

    files.run(vec![FileOp::SyncDir]).await.map_err(StorageError::io("repairing the log"))?;
    Ok(Repaired { current, dropped_bytes, leftover_files })
}

/// Removes the spare files among the `listed` ones, and the segment `unfinished`. Returns the names
/// of the spare files that remain.
///
/// A failed removal is harmless: the file is replaced when the log needs its name, or removed at
/// the next start. The writer also retries the spare files if space gets tight.
async fn remove_unused_files(
    files: &dyn Files,
    listed: &[(String, u64)],
    unfinished: Option<u64>,
) -> Vec<String> {
    let spares = listed.iter().map(|(name, _)| name).filter(|name| segment::is_spare_name(name));
    let mut leftover_files = Vec::new();
    for file in spares.cloned().chain(unfinished.map(segment::name)) {
        if let Err(error) = remove_file(files, file.clone()).await {
            tracing::warn!(file, %error, "an unfinished segment cannot be removed");
            if segment::is_spare_name(&file) {
                leftover_files.push(file);
            }
        }
    }
    leftover_files
}

/// Writes the last record again, and erases an incomplete record after it.
///
/// The previous process may have ended or failed between the write and the fsync of the last
/// record. This record is readable, but possibly not on the disk, and after a failed fsync another
/// fsync would not write it. All earlier records were fsynced.
async fn repair_end(
    files: &dyn Files,
    current: &mut CurrentSegment,
    end: SegmentEnd,
) -> io::Result<()> {
    let file = current.file;

    // Usually, it is enough to overwrite the incomplete record with zeros.
    let zeros_len = if end.rest_may_have_lookalikes { 0 } else { end.dropped_bytes };
    let zeros = vec![0; usize::try_from(zeros_len).expect("a segment fits memory")];
    let parts = vec![end.last_write, zeros.into()];
    let rewrite = FileOp::Write { file, at: end.last_write_offset, parts };
    if !end.rest_may_have_lookalikes {
        return files.run(vec![rewrite, FileOp::SyncData { file }]).await;
    }

    // The rest of the file may contain commands that a client has made to look like records.
    // Recovery skips such a command only while the header of the record around it is intact. A
    // crash while zeros are written could erase just that header, so truncate instead, which is
    // atomic.
    let truncate = FileOp::SetLen { file, len: current.offset };
    files.run(vec![rewrite, truncate, FileOp::SyncData { file }]).await?;

    restore_length(files, current).await
}

/// Durably extends a segment that was truncated after its last record to its former length. On a
/// full disk, the segment stays short.
async fn restore_length(files: &dyn Files, current: &mut CurrentSegment) -> io::Result<()> {
    let file = current.file;
    match files.run(vec![FileOp::SetLen { file, len: current.len }]).await {
        Ok(()) => {}
        Err(error) if is_disk_full(&error) => current.len = current.offset,
        Err(error) => return Err(error),
    }
    files.run(vec![FileOp::SyncData { file }]).await
}

/// Returns the number of the last record that is known to be fsynced, or `None` if the watermark is
/// missing or invalid.
async fn read_watermark(files: &dyn Files) -> Result<Option<u64>, StorageError> {
    let file = match files.open(WATERMARK_NAME, OpenMode::Read).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(StorageError::io("opening the watermark"))?,
    };
    let read = files.read(file, 0, record::WATERMARK_LEN).await;
    files.close(file);

    let bytes = read.map_err(StorageError::io("reading the watermark"))?;
    Ok(record::read_watermark(bytes))
}

async fn read_all(files: &dyn Files, file: FileId) -> io::Result<Bytes> {
    let mut content = Vec::new();
    loop {
        let chunk = files.read(file, content.len() as u64, READ_BYTES).await?;
        if chunk.is_empty() {
            return Ok(content.into());
        }
        content.extend_from_slice(&chunk);
    }
}

/// Returns the error for a segment with another format version than the expected one.
fn version_error(segment: &Bytes, number: u64, version: u32) -> StorageError {
    let is_valid_as =
        |format| matches!(segment::read_header(segment, number, format), Header::Valid(_));
    match version {
        1 if is_valid_as(Format::Single) => StorageError::DataOfNode,
        2 if is_valid_as(Format::Shared) => StorageError::DataOfHost,
        1 | 2 => corrupt(number, 0, "the start of the segment is corrupt"),
        _ => corrupt(number, 0, &format!("unknown format version {version}")),
    }
}

pub(crate) fn corrupt(segment: u64, offset: u64, reason: &str) -> StorageError {
    StorageError::Corrupt { location: segment::name(segment), offset, reason: reason.to_owned() }
}

const READ_BYTES: usize = 4 << 20;
/// The maximum number of records that a corrupt segment can have lost, which is more than fit in 1
/// GiB. A record with a higher number is not part of this log.
const MAX_RECORDS_LOST: u64 = 1 << 26;
