//! Segment files: names, headers and creation.

use bytes::{Buf as _, Bytes};

use super::record::{self, Payload};
use crate::common::codec::Encoder;
use crate::runtime::{FileId, FileOp, Files, OpenMode};
use crate::storage::{MAX_INDEX, StorageError};

pub(crate) fn name(number: u64) -> String {
    format!("log-{number:020}.seg")
}

pub(super) fn spare_name(number: u64) -> String {
    format!("spare-{number:020}.seg")
}

/// Returns the number of the segment with this file name. Numbers begin at 1.
pub(crate) fn parse_name(text: &str) -> Option<u64> {
    parse(text, "log-").filter(|number| text == name(*number))
}

/// Returns the number of the spare segment with this file name.
pub(super) fn parse_spare_name(text: &str) -> Option<u64> {
    parse(text, "spare-").filter(|number| text == spare_name(*number))
}

/// Returns whether a file is a spare or recycled segment, which a start removes.
pub(super) fn is_spare_name(text: &str) -> bool {
    text.starts_with("spare-")
}

fn parse(text: &str, prefix: &str) -> Option<u64> {
    let number = text.strip_prefix(prefix)?.strip_suffix(".seg")?.parse().ok()?;
    (1..u64::MAX).contains(&number).then_some(number)
}

/// Creates a spare file of `len` bytes. Its whole space is reserved at once, so that the log never
/// lacks space in the middle of a segment.
pub(super) async fn new_spare(
    files: &dyn Files,
    number: u64,
    len: u64,
) -> Result<SpareSegment, StorageError> {
    let name = spare_name(number);
    let file = files.open(&name, OpenMode::Create).await;
    let file = file.map_err(StorageError::io("creating a segment"))?;
    let spare = SpareSegment { name, file, len, filled: 0, must_clear: false };

    match files.run(vec![FileOp::SetLen { file, len }]).await {
        Ok(()) => Ok(spare),
        Err(error) => {
            discard(files, spare).await;
            Err(StorageError::io("reserving space for a segment")(error))
        }
    }
}

/// Removes a spare file that cannot be used. If this fails, the next start removes it.
pub(super) async fn discard(files: &dyn Files, spare: SpareSegment) {
    files.close(spare.file);
    let _ = files.run(vec![FileOp::Remove { name: spare.name }]).await;
}

/// Prepares up to `max_bytes` more of the spare file, which will become the next log segment.
///
/// The file is usually filled with zeros, so that the fsyncs of later appends need not write file
/// metadata. With [`FillMode::Nothing`], the bytes are only counted as filled. The call that fills
/// the last byte makes the file ready, and fsyncs it.
pub(super) async fn fill(
    files: &dyn Files,
    spare: &mut SpareSegment,
    max_bytes: u64,
    mode: FillMode,
) -> Result<(), StorageError> {
    if spare.is_ready() {
        return Ok(());
    }

    // A recycled file whose old content could be mistaken for records needs zeros in either mode.
    let writes_zeros = mode == FillMode::Zeros || spare.must_clear;
    let start = spare.filled;
    let end = spare.len.min(start.saturating_add(max_bytes));

    let mut ops = Vec::new();
    if writes_zeros {
        for offset in (start..end).step_by(ZEROS.len()) {
            let len = (end - offset).min(ZEROS.len() as u64);
            let len = usize::try_from(len).expect("at most the length of the zeros");
            let parts = vec![Bytes::from_static(&ZEROS[..len])];
            ops.push(FileOp::Write { file: spare.file, at: offset, parts });
        }
    }
    spare.filled = end;

    // Appends to the log wait during an fsync, so prefer several short fsyncs to a long one.
    let crosses_fsync_boundary = writes_zeros && end / FSYNC_STEP_BYTES > start / FSYNC_STEP_BYTES;
    if crosses_fsync_boundary || spare.is_ready() {
        ops.push(FileOp::SyncData { file: spare.file });
    }

    files.run(ops).await.map_err(StorageError::io("filling a segment"))
}

/// Gives a spare file the name of the segment `number`. [`begin`] makes this durable.
pub(super) async fn rename(
    files: &dyn Files,
    spare: &SpareSegment,
    number: u64,
) -> Result<(), StorageError> {
    let rename = FileOp::Rename { from: spare.name.clone(), to: name(number) };
    files.run(vec![rename]).await.map_err(StorageError::io("starting a segment"))
}

/// Turns a spare file that was [renamed](rename) into the segment `number`.
///
/// The header and the first record, which contains the metadata, are fsynced before any other
/// record is written. Therefore, a crash never loses the start of a segment while it keeps a later
/// part.
pub(super) async fn begin(
    files: &dyn Files,
    spare: SpareSegment,
    number: u64,
    start: SegmentStart,
    first: &Payload,
) -> Result<CurrentSegment, StorageError> {
    let file = spare.file;
    let (parts, offset) = first_parts(number, start, first);
    let ops =
        vec![FileOp::SyncDir, FileOp::Write { file, at: 0, parts }, FileOp::SyncData { file }];
    files.run(ops).await.map_err(StorageError::io("starting a segment"))?;
    Ok(CurrentSegment { number, file, offset, len: spare.filled.max(offset) })
}

/// Returns the header and the first record of a segment, and their length.
pub(super) fn first_parts(number: u64, start: SegmentStart, first: &Payload) -> (Vec<Bytes>, u64) {
    let mut parts = vec![header(number, start)];
    parts.extend(record::frame(first, number, start.sequence));
    (parts, HEADER_LEN as u64 + record::framed_len(first.len()))
}

pub(super) fn is_zeros(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

fn header(number: u64, start: SegmentStart) -> Bytes {
    let mut out = Encoder::default();
    out.put(MAGIC).put(&(start.format as u32)).put(&number);
    out.put(&start.sequence).put(&start.last_index);
    out.put(&crc32c::crc32c(&out.open));
    out.into_bytes()
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CurrentSegment {
    pub(crate) number: u64,
    pub(super) file: FileId,
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

/// The next segment. It is ready when it is filled.
#[derive(Clone, Debug)]
pub(crate) struct SpareSegment {
    pub(super) name: String,
    pub(super) file: FileId,
    pub(super) len: u64,
    pub(super) filled: u64,
    /// Whether the old content must be overwritten.
    must_clear: bool,
}

impl SpareSegment {
    /// Reuses a compacted segment in a log whose next record has the number `sequence`.
    ///
    /// Its old commands will follow the end of the log. If a client can guess the numbers of
    /// records, a command may look like one, and a start would accept it or report corruption.
    pub(super) fn recycled(name: String, file: FileId, len: u64, sequence: u64) -> Self {
        let must_clear = record::is_guessable(sequence);
        Self { name, file, len, filled: if must_clear { 0 } else { len }, must_clear }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.filled >= self.len
    }
}

/// What [`fill`] writes to a spare file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum FillMode {
    /// Each later fsync then also has to write the location of new data, which matters only for
    /// small batches.
    Nothing,
    Zeros,
}

/// The content of the records. The number is the format version of the segment.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Format {
    /// The log of one group.
    Single = 1,
    /// The logs of several groups.
    Shared = 2,
}

/// The position of a segment in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct SegmentStart {
    pub(super) format: Format,
    /// The number of the first record in the segment.
    pub(super) sequence: u64,
    /// The index of the last entry before this segment. Zero if several groups share the log.
    pub(super) last_index: u64,
}

#[derive(Debug, PartialEq)]
pub(super) enum Header {
    Valid(SegmentStart),
    /// The header is incomplete or was never written.
    Torn,
    /// The segment has another format version.
    Version(u32),
}

/// Decodes and checks the header of the segment `number`, which should have this `format`.
///
/// Returns [`Header::Version`] for another format, and [`Header::Torn`] for any other mismatch.
pub(super) fn read_header(segment: &Bytes, number: u64, format: Format) -> Header {
    if segment.len() < HEADER_LEN {
        return Header::Torn;
    }

    let mut bytes = &segment[..HEADER_LEN];
    let mut magic = [0; MAGIC.len()];
    bytes.copy_to_slice(&mut magic);
    let version = bytes.get_u32_le();
    let stored_number = bytes.get_u64_le();
    let sequence = bytes.get_u64_le();
    let last_index = bytes.get_u64_le();
    let stored_checksum = bytes.get_u32_le();

    // An incomplete write can leave the magic number followed by zeros.
    if magic != *MAGIC || version == 0 {
        return Header::Torn;
    }
    // The version is checked first, because another version may store the other fields elsewhere.
    let expected_version = format as u32;
    if version != expected_version {
        return Header::Version(version);
    }

    let checksum = crc32c::crc32c(&segment[..HEADER_LEN - size_of::<u32>()]);
    if stored_checksum != checksum {
        return Header::Torn;
    }
    // A different number means that an old segment file was renamed for reuse, and that a crash
    // came before its new header was written.
    if stored_number != number {
        return Header::Torn;
    }
    // Adding to these numbers must not overflow.
    if sequence >= MAX_INDEX || last_index >= MAX_INDEX {
        return Header::Torn;
    }

    Header::Valid(SegmentStart { format, sequence, last_index })
}

pub(crate) const HEADER_LEN: usize = 40;
const MAGIC: &[u8; 8] = b"kontiki\0";
/// Commands wait for each fsync of a spare file, and one for a whole segment can take over 100 ms.
const FSYNC_STEP_BYTES: u64 = 512 << 10;
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
