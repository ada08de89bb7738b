//! What the simulator knows about the files of the logs, as `docs/formats.md` describes them.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fastrand::Rng;
use futures::FutureExt as _;
use kontiki::runtime::sim::SimFiles;
use kontiki::runtime::{FileOp, Files as _, OpenMode};

/// The log of each server. All groups of a run share this value.
#[derive(Default)]
pub(crate) struct LogFiles(Mutex<BTreeMap<u64, Log>>);

#[derive(Default)]
struct Log {
    files: Option<Arc<SimFiles>>,
    /// An upper limit for the number of corrupt records.
    corrupt_records: usize,
    window: Window,
}

/// The writes that a start may forget, by the exception "The end of a log is corrupt after a power
/// failure" in Guarantees.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Window {
    /// The lowest watermark that the file has shown at the end of such a write.
    pub(crate) min_watermark: u64,
    /// An intact record proves all earlier ones, so no more writes than corrupt records.
    pub(crate) max_writes: usize,
}

impl LogFiles {
    /// Looks at the log of a server before it starts.
    pub(crate) fn starts(&self, n: u64, files: Arc<SimFiles>, fsync_watermark: bool) {
        let mut logs = self.lock();
        let log = logs.entry(n).or_default();
        // Without `fsync_watermark`, a write ends before its own watermark is in the file.
        let min_watermark = match watermark(&files) {
            Some(watermark) if fsync_watermark => watermark + 1,
            Some(watermark) => watermark,
            None => 0,
        };
        log.window = Window { min_watermark, max_writes: log.corrupt_records };
        log.files = Some(files);
    }

    pub(crate) fn add_corrupt_records(&self, n: u64, count: usize) {
        let mut logs = self.lock();
        let log = logs.entry(n).or_default();
        log.corrupt_records = log.corrupt_records.saturating_add(count);
    }

    /// Records that a server has no corrupt records, because it has got a new disk.
    pub(crate) fn erased(&self, n: u64) {
        self.lock().remove(&n);
    }

    pub(crate) fn window(&self, n: u64) -> Window {
        self.lock().get(&n).map(|log| log.window).unwrap_or_default()
    }

    pub(crate) fn watermark(&self, n: u64) -> u64 {
        self.files(n).and_then(|files| watermark(&files)).unwrap_or_default()
    }

    /// Returns `len` bytes that look like later records of a server, at all alignments. A client
    /// can estimate the numbers of segments and writes, but does not know a random number.
    pub(crate) fn lookalike(&self, n: u64, len: usize, rng: &mut Rng) -> Vec<u8> {
        let listed = self.files(n).and_then(|files| files.list().now_or_never()?.ok());
        let segments = listed.iter().flatten().filter_map(|(name, _)| {
            name.strip_prefix("log-")?.strip_suffix(".seg")?.parse::<u64>().ok()
        });

        let segment = segments.max().unwrap_or(1) + rng.u64(..5);
        let sequence = self.watermark(n) % (1 << 32) + rng.u64(2..150);
        let record = [record(segment, sequence, &LOOKALIKE_PAYLOAD), vec![0]].concat();
        record.into_iter().cycle().take(len).collect()
    }

    fn files(&self, n: u64) -> Option<Arc<SimFiles>> {
        self.lock().get(&n)?.files.clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Log>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Creates an empty log as releases up to 0.1.3 did, whose first record has the number 1.
pub(crate) async fn create_old_log(files: &SimFiles, segment_bytes: u64) -> io::Result<()> {
    if !files.list().await?.is_empty() {
        return Ok(());
    }

    // The header of the segment, with its checksum.
    let mut bytes = b"kontiki\0\x01\0\0\0".to_vec();
    bytes.extend([1_u64, 1, 0].into_iter().flat_map(u64::to_le_bytes));
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    // The flags of a base and a hard state, both empty, and no entries.
    bytes.extend(record(1, 1, &[&[4 | 8][..], &[0; 48]].concat()));

    let file = files.open(&format!("log-{:020}.seg", 1), OpenMode::Create).await?;
    let write = FileOp::Write { file, at: 0, parts: vec![bytes.into()] };
    let ops = [FileOp::SetLen { file, len: segment_bytes }, write, FileOp::SyncData { file }];
    let written = files.run(ops.into()).await;
    files.close(file);
    written
}

/// Returns the length of the first record of a segment, with the header of the segment before it.
pub(crate) fn first_record_bytes(files: &SimFiles, segment: &str) -> Option<u64> {
    let content = files.content(segment)?;
    let payload_len = u32::from_le_bytes(*content.get(SEGMENT_HEADER_LEN..)?.first_chunk()?);

    let len = SEGMENT_HEADER_LEN + RECORD_HEAD_LEN + payload_len as usize;
    let is_complete = len <= content.len();
    is_complete.then_some(len.next_multiple_of(8) as u64)
}

/// If an error names a valid record after a corrupt one, returns the bytes with which a lookalike
/// of that record ends.
pub(crate) fn reported_lookalike(error: &str) -> Option<Vec<u8>> {
    let (_, rest) = error.split_once("but the later record ")?;
    let sequence: u64 = rest.split(' ').next()?.parse().ok()?;
    Some([sequence.to_le_bytes(), LOOKALIKE_PAYLOAD].concat())
}

fn record(segment: u64, sequence: u64, payload: &[u8]) -> Vec<u8> {
    let len = (payload.len() as u32).to_le_bytes();
    let sequence = sequence.to_le_bytes();
    let sum = crc32c::crc32c(&[&len[..], &segment.to_le_bytes(), &sequence, payload].concat());
    [&len[..], &sum.to_le_bytes(), &sequence, payload].concat()
}

fn watermark(files: &SimFiles) -> Option<u64> {
    let content = files.content("watermark")?;
    let (number, sum) = content.split_first_chunk()?;
    (sum == crc32c::crc32c(number).to_le_bytes()).then(|| u64::from_le_bytes(*number))
}

const LOOKALIKE_PAYLOAD: [u8; 8] = [7; 8];
const SEGMENT_HEADER_LEN: usize = 40;
const RECORD_HEAD_LEN: usize = 16;
