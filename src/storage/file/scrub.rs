//! Verifies the segments of a running log. A start reads all their records, also compacted ones,
//! and fails if one is corrupt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::{Buf as _, Bytes};

use super::directory::OpenFile;
use super::record;
use super::scan::corrupt;
use super::segment::{self, Format, Header};
use crate::common::lock::lock;
use crate::runtime::{Files, OpenMode};
use crate::storage::{Pace, StorageError};

pub(crate) struct Scrubber {
    files: Arc<dyn Files>,
    format: Format,
    segments: Mutex<Segments>,
}

#[derive(Default)]
struct Segments {
    /// The end of the fsynced records in each segment. The bytes before it never change.
    ends: BTreeMap<u64, u64>,
    corrupt: BTreeSet<u64>,
    /// One error for each corrupt segment that was not reported yet.
    findings: Vec<StorageError>,
}

impl Scrubber {
    pub(super) fn new(files: Arc<dyn Files>, format: Format) -> Self {
        Self { files, format, segments: Mutex::default() }
    }

    pub(super) fn set_end(&self, number: u64, end: u64) {
        lock(&self.segments).ends.insert(number, end);
    }

    /// Ignores a segment that is about to be renamed or removed, and returns its end.
    pub(super) fn exclude(&self, number: u64) -> Option<u64> {
        lock(&self.segments).ends.remove(&number)
    }

    /// Records that no start will read a segment.
    pub(super) fn removed(&self, number: u64) {
        lock(&self.segments).corrupt.remove(&number);
    }

    pub(super) fn is_corrupt(&self, number: u64) -> bool {
        lock(&self.segments).corrupt.contains(&number)
    }

    pub(crate) fn corrupt_segments(&self) -> Vec<u64> {
        lock(&self.segments).corrupt.iter().copied().collect()
    }

    pub(super) fn newest_corrupt(&self) -> Option<u64> {
        lock(&self.segments).corrupt.last().copied()
    }

    /// Returns whether the segment to which the log is written is corrupt.
    pub(super) fn is_current_corrupt(&self) -> bool {
        let Segments { ends, corrupt, .. } = &*lock(&self.segments);
        corrupt.last().is_some_and(|newest| ends.keys().next_back() == Some(newest))
    }

    /// Records a corrupt or unreadable segment, unless it has left the log: its file may be reused
    /// already.
    pub(crate) fn note_corruption(&self, number: u64, error: StorageError) {
        let mut segments = lock(&self.segments);
        if segments.ends.contains_key(&number) && segments.corrupt.insert(number) {
            segments.findings.push(error);
        }
    }

    pub(super) fn take_findings(&self) -> Vec<StorageError> {
        std::mem::take(&mut lock(&self.segments).findings)
    }

    /// Verifies the records that exist now.
    pub(super) async fn run(&self, pace: &Pace) {
        let ends = lock(&self.segments).ends.clone();
        for (number, end) in ends {
            if (pace.is_cancelled)() {
                return;
            }

            if self.verify(number, end, pace).await.is_ok() {
                continue;
            }

            // One failed read does not prove that the data is lost, so only a second failure
            // counts.
            if let Err(error) = self.verify(number, end, pace).await
                && !error.is_out_of_files()
            {
                self.note_corruption(number, error);
            }
        }
    }

    /// Reads the segment `number` from the disk, and verifies its records up to the offset `end`.
    /// `pace` throttles the reads and can cancel them, which also returns `Ok`.
    async fn verify(&self, number: u64, end: u64, pace: &Pace) -> Result<(), StorageError> {
        let opened = OpenFile::new(&self.files, &segment::name(number), OpenMode::Read).await;
        let file = opened.map_err(StorageError::io("opening a segment"))?;

        // Cached pages would hide corruption on the disk.
        self.files.drop_cache(file.id, u64::MAX).await;
        let mut window = Window { file, number, end, at: 0, bytes: Bytes::new(), pace };

        // The header of the segment has the sequence number of the first record.
        if window.load(segment::HEADER_LEN as u64).await? == Load::Cancelled {
            return Ok(());
        }
        let Header::Valid(start) = segment::read_header(&window.bytes, number, self.format) else {
            return Err(corrupt(number, 0, "the start of the segment is corrupt"));
        };
        window.advance(segment::HEADER_LEN as u64);

        window.verify_to_end(start.sequence).await
    }
}

/// The part of a segment that is being verified. It has one record and one read at most.
struct Window<'a> {
    file: OpenFile,
    number: u64,
    end: u64,
    /// The offset of `bytes`.
    at: u64,
    bytes: Bytes,
    pace: &'a Pace,
}

/// The result of [`Window::load`].
#[derive(PartialEq)]
enum Load {
    Cancelled,
    Complete,
}

impl Window<'_> {
    /// Buffers at least `len` bytes of the segment from the offset `self.at` on, unless scrubbing
    /// is cancelled. Pauses after each read, to limit the load on the disk.
    async fn load(&mut self, len: u64) -> Result<Load, StorageError> {
        if len <= self.bytes.len() as u64 {
            return Ok(Load::Complete);
        }

        let mut bytes = self.bytes.to_vec();
        while (bytes.len() as u64) < len {
            let from = self.at + bytes.len() as u64;
            let read_len = (self.end - from).min(Pace::STEP_BYTES as u64) as usize;
            let read = self.file.files.read(self.file.id, from, read_len).await;
            let read = read.map_err(StorageError::io("reading a segment"))?;
            if read.is_empty() || self.at + len > self.end {
                return Err(corrupt(self.number, self.at, "a record is incomplete"));
            }

            if !self.pace.continues_after(read.len()).await {
                return Ok(Load::Cancelled);
            }
            bytes.extend_from_slice(&read);
        }

        self.bytes = bytes.into();
        Ok(Load::Complete)
    }

    /// Verifies the remaining records, which must be numbered from `first_sequence` on, and reads
    /// the rest of the file. Also returns `Ok` if scrubbing is cancelled.
    async fn verify_to_end(&mut self, first_sequence: u64) -> Result<(), StorageError> {
        let mut expected_sequence = first_sequence;
        while self.at < self.end {
            // Load the header of the record to learn its length, and then the whole record.
            if self.load(record::RECORD_HEAD as u64).await? == Load::Cancelled {
                return Ok(());
            }
            let len = record::unverified_head(&self.bytes, 0).map_or(0, |head| head.record_len());
            if self.load(len).await? == Load::Cancelled {
                return Ok(());
            }

            let sequence = record::read(&self.bytes, self.number, 0).map(|(sequence, _)| sequence);
            if sequence != Some(expected_sequence) {
                return Err(corrupt(self.number, self.at, "a record fails its checksum"));
            }
            self.advance(len);
            expected_sequence += 1;
        }

        // A start reads the whole file, so the bytes after the records must be readable, too.
        self.read_rest().await
    }

    /// Reads what follows the records, because a bad sector there would also prevent a start.
    async fn read_rest(&self) -> Result<(), StorageError> {
        let mut at = self.end;
        loop {
            let read = self.file.files.read(self.file.id, at, Pace::STEP_BYTES).await;
            let len = read.map_err(StorageError::io("reading a segment"))?.len();
            if len == 0 || !self.pace.continues_after(len).await {
                return Ok(());
            }
            at += len as u64;
        }
    }

    fn advance(&mut self, len: u64) {
        self.at += len;
        self.bytes.advance(len as usize);
    }
}
