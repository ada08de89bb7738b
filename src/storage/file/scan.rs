//! Reads segments when a log is opened, and repairs its end.

use std::io;

use bytes::Bytes;

use super::directory::remove_file;
use super::record;
use super::segment::{self, CurrentSegment, Format, Header, SegmentStart};
use super::watermark::WATERMARK_NAME;
use crate::runtime::{FileId, FileOp, Files, OpenMode, is_disk_full};
use crate::storage::StorageError;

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
    /// The offset and the bytes of the last record.
    last_record: (u64, Bytes),
    /// The length of an incomplete record at the end.
    pub(crate) dropped_bytes: u64,
    /// The number of a valid record after the end.
    later: Option<u64>,
    /// Whether that record may be a part of a command whose own record has lost its header.
    may_be_content: bool,
    /// Whether bytes follow the end that a client may have chosen to look like later records.
    has_unsafe_rest: bool,
}

impl SegmentEnd {
    /// Ignores a later record that may be a part of a command, if the watermark confirms this end.
    ///
    /// Releases up to 0.1.3 recycle segments without clearing them, so their logs usually end
    /// within an old record. A real later record would have moved the watermark, unless the power
    /// has failed since.
    pub(crate) async fn ignore_content(&mut self, files: &dyn Files) -> Result<(), StorageError> {
        if self.may_be_content && read_watermark(files).await? == Some(self.sequence - 1) {
            self.later = None;
        }
        Ok(())
    }

    /// Returns an error if a record is corrupt instead of incomplete, because a later one exists.
    pub(crate) fn check(&self, segment: u64) -> Result<(), StorageError> {
        let Some(later) = self.later else { return Ok(()) };
        let reason =
            format!("record {} is corrupt, but the later record {later} is valid", self.sequence);
        Err(corrupt(segment, self.offset, &reason))
    }
}

impl SegmentScan {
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
    /// number of the next record after the previous segment.
    ///
    /// The start is synced before any other record is written and before older segments are
    /// removed. Such a segment is therefore either the last one and has no acknowledged records,
    /// or it is damaged. The first segment is new and not recycled, so it then contains only zeros
    /// after its start.
    pub(crate) fn check_unfinished(
        &self,
        expected: u64,
        follows: bool,
    ) -> Result<(), StorageError> {
        let (from, lost) = (segment::HEADER_LEN, MAX_RECORDS_LOST);
        let written = match self.number {
            1 => self.bytes.iter().skip(from + record::LEN_MIN).any(|byte| *byte != 0),
            // The previous segment may be damaged too, so any number of its records may be missing.
            _ => record::find(&self.bytes, self.number, from, expected, lost).is_some(),
        };
        if written || !follows {
            return Err(corrupt(self.number, 0, "the start of the segment is corrupt"));
        }
        Ok(())
    }

    /// Passes all records to `apply`, and returns their end. The caller must
    /// [check](SegmentEnd::check) it, unless the next segment continues there.
    pub(crate) fn replay(
        &self,
        start: SegmentStart,
        mut apply: impl FnMut(Record) -> Result<(), StorageError>,
    ) -> Result<SegmentEnd, StorageError> {
        let (bytes, number) = (&self.bytes, self.number);
        let mut expected = start.sequence;
        let mut at = segment::HEADER_LEN;
        let mut from = 0;
        // A record with another number cannot be here. It is a part of older content.
        while let Some((sequence, payload)) = record::read(bytes, number, at)
            && sequence == expected
        {
            let len = usize::try_from(record::framed_len(payload.len()));
            let len = len.expect("a segment fits memory");
            let is_first = expected == start.sequence;
            apply(Record { at: at as u64, is_first, payload })?;
            if !is_first {
                from = at;
            }
            expected += 1;
            at += len;
        }
        let found = record::find(bytes, number, at, expected, 0);
        let later = found.map(|(_, sequence)| sequence);
        let dropped_bytes = record::incomplete_len(bytes, number, at, expected).unwrap_or(0);
        let rest = bytes.get(at..).unwrap_or_default();
        let has_unsafe_rest = record::is_guessable(expected) && !segment::is_zeros(rest);
        let may_be_content = has_unsafe_rest
            && dropped_bytes == 0
            && found.is_some_and(|(at, sequence)| !self.ends_with_records(at, sequence));
        // The file may end within the padding.
        let last_record = (from as u64, bytes.slice(from..at.min(bytes.len())));
        Ok(SegmentEnd {
            offset: at as u64,
            sequence: expected,
            last_record,
            dropped_bytes,
            later,
            may_be_content,
            has_unsafe_rest,
        })
    }

    /// Returns whether only consecutive records, perhaps an incomplete one, and zeros follow from
    /// the record `sequence` at `at`.
    fn ends_with_records(&self, mut at: usize, mut sequence: u64) -> bool {
        while let Some(len) = record::incomplete_len(&self.bytes, self.number, at, sequence) {
            (at, sequence) = (at + len as usize, sequence + 1);
        }
        segment::is_zeros(&self.bytes[at..])
    }

    /// Continues this segment after its last record.
    pub(crate) fn into_current(self, end: &SegmentEnd) -> CurrentSegment {
        let len = self.bytes.len() as u64;
        CurrentSegment { number: self.number, file: self.file, offset: end.offset, len }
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

/// Returns an error if the log ends before a record that was certainly synced. `end` is the last
/// segment, and the offset at which its records end.
pub(crate) async fn check_watermark(
    files: &dyn Files,
    sequence: u64,
    end: (u64, u64),
) -> Result<(), StorageError> {
    if read_watermark(files).await?.is_some_and(|mark| mark >= sequence) {
        let reason = "synced records are missing at the end of the log";
        return Err(corrupt(end.0, end.1, reason));
    }
    Ok(())
}

/// Makes the recovered log durable before it is used, and removes unfinished files. Returns the
/// spare segments that cannot be removed now.
///
/// The previous process may have ended or failed between the write and the sync of the last
/// record. This record is readable, but possibly not on the disk, and after a failed sync another
/// sync would not write it. It is therefore written again. All earlier records were synced.
pub(crate) async fn repair(
    files: &dyn Files,
    listed: &[(String, u64)],
    last: Option<(&mut CurrentSegment, SegmentEnd)>,
    unfinished: Option<u64>,
) -> Result<Vec<String>, StorageError> {
    if let Some((current, end)) = last {
        repair_end(files, current, end).await.map_err(StorageError::io("repairing the log"))?;
    }
    let spares = listed.iter().map(|(name, _)| name).filter(|name| name.starts_with("spare-"));
    let mut leftovers = Vec::new();
    for file in spares.cloned().chain(unfinished.map(segment::name)) {
        // A file that stays is replaced when the log needs its name, or removed at the next start.
        if let Err(error) = remove_file(files, file.clone()).await {
            tracing::warn!(file, %error, "an unfinished segment cannot be removed");
            leftovers.extend(file.starts_with("spare-").then_some(file));
        }
    }
    files.run(vec![FileOp::SyncDir]).await.map_err(StorageError::io("repairing the log"))?;
    Ok(leftovers)
}

async fn repair_end(
    files: &dyn Files,
    current: &mut CurrentSegment,
    end: SegmentEnd,
) -> io::Result<()> {
    let (CurrentSegment { file, offset, len, .. }, (at, record)) = (*current, end.last_record);
    let torn = if end.has_unsafe_rest { 0 } else { end.dropped_bytes };
    let zeros = vec![0; usize::try_from(torn).expect("a segment fits memory")];
    let write = FileOp::Write { file, at, parts: vec![record, zeros.into()] };
    let sync = FileOp::SyncData { file };
    if !end.has_unsafe_rest {
        return files.run(vec![write, sync]).await;
    }
    // A truncation is atomic. After a crash while zeros are written, the header of an old record
    // could be gone, and the next start would examine the command in it.
    files.run(vec![write, FileOp::SetLen { file, len: offset }, sync.clone()]).await?;
    match files.run(vec![FileOp::SetLen { file, len }]).await {
        Err(error) if is_disk_full(&error) => current.len = offset,
        extended => extended?,
    }
    files.run(vec![sync]).await
}

async fn read_watermark(files: &dyn Files) -> Result<Option<u64>, StorageError> {
    let failed = StorageError::io("reading the watermark");
    let file = match files.open(WATERMARK_NAME, OpenMode::Read).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(StorageError::io("opening the watermark"))?,
    };
    let bytes = files.read(file, 0, record::WATERMARK_LEN).await;
    files.close(file);
    Ok(record::read_watermark(bytes.map_err(failed)?))
}

async fn read_all(files: &dyn Files, file: FileId) -> io::Result<Bytes> {
    let mut all = Vec::new();
    loop {
        let chunk = files.read(file, all.len() as u64, READ_BYTES).await?;
        if chunk.is_empty() {
            return Ok(all.into());
        }
        all.extend_from_slice(&chunk);
    }
}

/// Returns the error for a segment with another format version than the expected one.
fn version_error(segment: &Bytes, number: u64, version: u32) -> StorageError {
    let has = |format| matches!(segment::read_header(segment, number, format), Header::Valid(_));
    match version {
        1 if has(Format::Single) => StorageError::DataOfNode,
        2 if has(Format::Shared) => StorageError::DataOfHost,
        1 | 2 => corrupt(number, 0, "the start of the segment is corrupt"),
        _ => corrupt(number, 0, &format!("unknown format version {version}")),
    }
}

pub(crate) fn corrupt(segment: u64, offset: u64, reason: &str) -> StorageError {
    StorageError::Corrupt { location: segment::name(segment), offset, reason: reason.to_owned() }
}

const READ_BYTES: usize = 4 << 20;
/// The maximum number of records that a damaged segment can have lost, which is more than fit in 1
/// GiB. A record with a higher number is not part of this log.
const MAX_RECORDS_LOST: u64 = 1 << 26;
