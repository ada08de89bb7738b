//! Writes records to the current segment of a log, and prepares and recycles segments.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::directory::remove_file;
use super::record::{self, Payload};
use super::reserve::Reserve;
use super::segment::{self, CurrentSegment, Format, SegmentStart, SpareSegment};
use super::unfinished::UnfinishedSnapshots;
use crate::common::error_chain::Chain;
use crate::runtime::{FileId, FileOp, Files, OpenMode, is_disk_full};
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
    pub(super) spare: Option<SpareSegment>,
    /// Further used segments. Only a log that knows its snapshots has them.
    pub(super) reserved: Option<Arc<Reserve>>,
    /// `true` if a large batch was written since the last release.
    has_large_batches: bool,
    /// Segments that nothing needs, but that still exist, because the first one could not be
    /// removed.
    unused: VecDeque<UnusedSegment>,
    /// The number of the next record.
    pub(crate) sequence: u64,
    watermark: FileId,
    /// `true` if the last attempt to prepare a segment failed.
    spare_failed: bool,
    /// `true` if it failed because the disk is full.
    is_full: bool,
    /// `true` if the last attempt to give the next segment its final name failed.
    rename_failed: bool,
    /// Unfinished snapshots on the same disk.
    snapshots: UnfinishedSnapshots,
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
    /// Continues a log, or prepares a new one if `current` is `None`. Its owner then calls
    /// [`create`](Self::create).
    pub(crate) async fn open(
        files: Arc<dyn Files>,
        format: Format,
        segment_bytes: u64,
        current: Option<CurrentSegment>,
        sequence: u64,
    ) -> Result<Self, StorageError> {
        let watermark = open_or_create(&*files, WATERMARK_NAME).await;
        let watermark = watermark.map_err(StorageError::io("opening the watermark"))?;
        let nothing = CurrentSegment { number: 0, file: FileId(0), offset: 0, len: 0 };
        Ok(Self {
            files,
            format,
            segment_bytes,
            current: current.unwrap_or(nothing),
            spare: None,
            reserved: None,
            has_large_batches: false,
            unused: VecDeque::new(),
            sequence,
            watermark,
            spare_failed: false,
            is_full: false,
            rename_failed: false,
            snapshots: UnfinishedSnapshots::default(),
        })
    }

    /// Creates the first segment of a new log.
    pub(crate) async fn create(&mut self, first: &Payload) -> Result<(), StorageError> {
        let len = self.segment_bytes;
        let mut spare = segment::new_spare(&*self.files, 1, len).await?;
        segment::fill(&*self.files, &mut spare, len, u64::MAX, true).await?;
        segment::rename(&*self.files, &spare, 1).await?;
        let start = self.next_start(0);
        self.current = segment::begin(&*self.files, spare, 1, start, first).await?;
        self.sequence += 1;
        Ok(())
    }

    /// Writes and syncs one record. It must fit in the current segment.
    pub(crate) async fn append(&mut self, payload: &Payload) -> Result<Written, StorageError> {
        let CurrentSegment { number, file, offset: at, .. } = self.current;
        let framed = record::frame(payload, number, self.sequence);
        let len = framed.iter().map(Bytes::len).sum::<usize>() as u64;
        let ops = vec![FileOp::Write { file, at, parts: framed }, FileOp::SyncData { file }];
        // The record is durable without the watermark, so its result does not wait for it. The
        // watermark is written only after a successful sync, and not synced itself. It may be out
        // of date after a crash, or if this write follows one of the next owner of the directory,
        // but it is never ahead of the log.
        let mark = record::watermark(self.sequence);
        let written = self.files.run_then_write(ops, self.watermark, mark).await;
        written.map_err(StorageError::io("writing the log"))?;
        self.current.offset = at + len;
        self.sequence += 1;
        Ok(Written { segment: number, payload_at: at + record::RECORD_HEAD as u64, len })
    }

    /// Makes room for a payload that does not fit. Returns the next segment, with which the owner
    /// calls [`begin`](Self::begin), or extends the current one if no other one can be created.
    pub(crate) async fn make_room(
        &mut self,
        payload: usize,
    ) -> Result<Option<SpareSegment>, StorageError> {
        self.prepare_spare(u64::MAX, payload as u64).await?;
        let spare = self.rename_spare().await;
        if spare.is_none() {
            self.extend(self.current.offset + record::framed_len(payload), EXTEND_BYTES).await?;
        }
        Ok(spare)
    }

    /// Begins a segment with room for a payload after its first record.
    pub(crate) async fn begin(
        &mut self,
        spare: SpareSegment,
        last_index: u64,
        first: &Payload,
        payload: usize,
    ) -> Result<(), StorageError> {
        let (previous, start) = (self.current, self.next_start(last_index));
        let number = previous.number + 1;
        self.current = segment::begin(&*self.files, spare, number, start, first).await?;
        self.sequence += 1;
        self.files.close(previous.file);
        let needed = self.current.offset + record::framed_len(payload);
        if needed > self.current.len {
            self.extend(needed, 0).await?;
        }
        Ok(())
    }

    /// Extends the current segment, if possible, so that `bytes` more fit.
    pub(crate) async fn reserve(&mut self, bytes: u64) -> Result<(), StorageError> {
        let CurrentSegment { offset, len, .. } = self.current;
        match (offset + bytes).checked_sub(len) {
            None | Some(0) => Ok(()),
            Some(missing) => self.extend(len, missing).await,
        }
    }

    /// Prepares a part of the next segment, so that it is ready when the second half of the
    /// current one is full. Called after a record of `len` bytes.
    pub(crate) async fn prepare_next(&mut self, len: u64) -> Result<(), StorageError> {
        self.has_large_batches |= self.is_large(len);
        let half_full = self.current.offset > self.current.len / 2;
        let ready = |spare: &SpareSegment| spare.filled >= self.segment_bytes;
        if (half_full || self.is_full) && !self.spare.as_ref().is_some_and(ready) {
            self.prepare_spare((2 * len).max(FILL_BYTES_PER_WRITE), len).await?;
        }
        Ok(())
    }

    /// Removes segments that nothing needs any more, after those that earlier calls have left. One
    /// of them becomes the next spare segment, and others may join the [`Reserve`].
    ///
    /// A file that cannot be removed endangers no data. It stays for the next call, and so do all
    /// later ones, because recovery would report a gap between the segments as damage.
    pub(crate) async fn release(&mut self, unused: Vec<UnusedSegment>) -> Result<(), StorageError> {
        let mut failed_before = !self.unused.is_empty();
        self.unused.extend(unused);
        while let Some(&oldest) = self.unused.front() {
            if let Err(error) = self.recycle_or_remove(oldest).await {
                if !failed_before {
                    let file = segment::name(oldest.number);
                    tracing::warn!(file, %error, "old segments stay until the next compaction");
                }
                break;
            }
            self.unused.pop_front();
            failed_before = false;
            // Sync after each one. Otherwise, a crash could undo only the first change and leave a
            // gap, too.
            let synced = self.files.run(vec![FileOp::SyncDir]).await;
            synced.map_err(StorageError::io("releasing segments"))?;
        }
        self.has_large_batches = false;
        Ok(())
    }

    /// Returns the snapshots whose space the log uses if the disk is full.
    pub(crate) fn snapshots(&self) -> &UnfinishedSnapshots {
        &self.snapshots
    }

    pub(crate) fn fits(&self, payload: usize) -> bool {
        self.current.offset + record::framed_len(payload) <= self.current.len
    }

    /// Returns the number of unused bytes in the current segment.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.current.len.saturating_sub(self.current.offset)
    }

    /// Returns whether a payload that fits in a usual segment can be written without more disk
    /// space.
    pub(crate) fn has_space(&self, payload: usize) -> bool {
        self.fits(payload) || self.spare.is_some()
    }

    /// Returns whether the disk is full, so that only a few more writes will succeed.
    pub(crate) fn is_full(&self) -> bool {
        // A segment that was removed from the log may have become the next one.
        self.is_full && self.spare.is_none()
    }

    fn is_large(&self, batch_bytes: u64) -> bool {
        batch_bytes >= MIN_UNFILLED_BYTES.min(self.segment_bytes / 2)
    }

    /// Frees the space of the reserve, or else of unfinished snapshots. Returns `false` if none.
    async fn free_space(&self) -> bool {
        match &self.reserved {
            Some(reserve) if reserve.discard().await => true,
            _ => self.snapshots.discard().await,
        }
    }

    fn next_start(&self, last_index: u64) -> SegmentStart {
        SegmentStart { format: self.format, sequence: self.sequence, last_index }
    }

    /// Turns a segment into the spare one if there is none, and otherwise keeps or removes it.
    async fn recycle_or_remove(&mut self, unused: UnusedSegment) -> io::Result<()> {
        let name = segment::name(unused.number);
        // If the file cannot be opened or renamed, it is removed like the others.
        if self.spare.is_none()
            && unused.len == self.segment_bytes
            && let Ok(file) = self.files.open(&name, OpenMode::Write).await
        {
            let spare = segment::spare_name(self.current.number + 1);
            let rename = FileOp::Rename { from: name.clone(), to: spare.clone() };
            if self.files.run(vec![rename]).await.is_ok() {
                self.spare = Some(SpareSegment { name: spare, file, filled: unused.len });
                return Ok(());
            }
            self.files.close(file);
        }
        let is_worth_keeping = self.has_large_batches || unused.len >= MIN_REUSED_BYTES;
        if let Some(reserve) = self.reserved.as_ref().filter(|_| is_worth_keeping)
            && unused.len == self.segment_bytes
            && !self.is_full
            && reserve.keep(&name).await
        {
            return Ok(());
        }
        remove_file(&*self.files, name).await
    }

    /// Gives the spare segment the name of the next one, and returns it. If this fails, it stays
    /// for the next attempt, unless its file was deleted.
    async fn rename_spare(&mut self) -> Option<SpareSegment> {
        let spare = self.spare.take()?;
        let renamed = segment::rename(&*self.files, &spare, self.current.number + 1).await;
        let failed_before = std::mem::replace(&mut self.rename_failed, renamed.is_err());
        let Err(error) = renamed else { return Some(spare) };
        if !failed_before {
            tracing::warn!(error = %Chain(&error), "the log continues in the current segment");
        }
        match error.is_not_found() {
            true => self.files.close(spare.file),
            false => self.spare = Some(spare),
        }
        None
    }

    /// Prepares a part of the next segment, so that no write has to fill the whole segment.
    ///
    /// If this fails, no data is lost: the log continues in the current segment, and the next
    /// write makes another attempt with a new file. Only the first attempt on a full disk ends
    /// unfinished snapshots. Later ones need the remaining space, so that logs can be compacted.
    async fn prepare_spare(
        &mut self,
        max_bytes: u64,
        batch_bytes: u64,
    ) -> Result<(), StorageError> {
        let mut prepared = self.fill_spare(max_bytes, batch_bytes).await;
        if prepared.as_ref().is_err_and(StorageError::is_disk_full)
            && !self.is_full
            && self.snapshots.discard().await
        {
            prepared = self.fill_spare(max_bytes, batch_bytes).await;
        }
        self.is_full = prepared.as_ref().is_err_and(StorageError::is_disk_full);
        let has_failed = std::mem::replace(&mut self.spare_failed, prepared.is_err());
        match prepared {
            Err(error) if error.is_not_found() => {
                // The directory was deleted, and the log with it.
                return Err(error);
            }
            Err(error) if !has_failed => {
                let error = Chain(&error);
                tracing::warn!(%error, "the log continues in the current segment");
            }
            _ => {}
        }
        Ok(())
    }

    async fn fill_spare(&mut self, max_bytes: u64, batch_bytes: u64) -> Result<(), StorageError> {
        let len = self.segment_bytes;
        if let (None, Some(reserve)) = (&self.spare, &self.reserved) {
            self.spare = reserve.take(len).await;
        }
        let mut spare = match self.spare.take() {
            Some(spare) => spare,
            None => segment::new_spare(&*self.files, self.current.number + 1, len).await?,
        };
        let zeros = !self.is_large(batch_bytes);
        let filled = segment::fill(&*self.files, &mut spare, len, max_bytes, zeros).await;
        match filled {
            Ok(()) => self.spare = Some(spare),
            Err(_) => segment::discard(&*self.files, spare).await,
        }
        filled
    }

    /// Extends the current segment to `len` bytes or, if possible, by `more` bytes in addition.
    async fn extend(&mut self, len: u64, more: u64) -> Result<(), StorageError> {
        let file = self.current.file;
        let mut wanted = len + more;
        // This only reserves space, so it can be repeated.
        while let Err(error) = self.files.run(vec![FileOp::SetLen { file, len: wanted }]).await {
            // Unfinished snapshots end only if the log cannot continue otherwise.
            let may_repeat = is_disk_full(&error) && (wanted > len || self.free_space().await);
            if !may_repeat {
                return Err(StorageError::io("extending a segment")(error));
            }
            wanted = len;
        }
        let synced = self.files.run(vec![FileOp::SyncData { file }]).await;
        synced.map_err(StorageError::io("extending a segment"))?;
        self.current.len = wanted;
        Ok(())
    }
}

/// A segment that can be removed or recycled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnusedSegment {
    pub(crate) number: u64,
    pub(crate) len: u64,
}

async fn open_or_create(files: &dyn Files, name: &str) -> io::Result<FileId> {
    match files.open(name, OpenMode::Write).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            files.open(name, OpenMode::Create).await
        }
        opened => opened,
    }
}

pub(super) const WATERMARK_NAME: &str = "watermark";
/// The minimum number of bytes that one write fills in the next segment, once the current one is
/// half full.
const FILL_BYTES_PER_WRITE: u64 = 256 << 10;
/// The next segment is extended without zeros while batches are at least this large. The disk
/// would otherwise write twice the bytes of the log. With 64 clients and commands of 64 KiB, this
/// raises the rate by 20 %, and the 99th percentile of the latency falls from 100 ms to 32 ms.
const MIN_UNFILLED_BYTES: u64 = 512 << 10;
/// Segments of this length are reused whatever the size of the batches. Commands wait while a file
/// is deleted, which can take 40 ms for 64 MiB, and the snapshot of a large state frees many.
const MIN_REUSED_BYTES: u64 = 1 << 20;
/// The number of bytes by which the current segment grows if no other one can be created.
const EXTEND_BYTES: u64 = 1 << 20;
