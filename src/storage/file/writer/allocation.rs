//! Allocates the space of the log before it is needed, and returns it when the disk fills.

use std::sync::{Arc, MutexGuard};

use super::SegmentWriter;
use crate::common::error_chain::Chain;
use crate::runtime::{FileId, FileOp, is_disk_full};
use crate::storage::StorageError;
use crate::storage::file::record;
use crate::storage::file::segment::{self, CurrentSegment, SpareSegment};
use crate::storage::file::space::{LogUse, Space};

impl SegmentWriter {
    /// Makes room for a payload that does not fit, or for none if the segment
    /// [should end](Self::should_end_segment). Returns the next segment, with which the owner calls
    /// [`begin`](Self::begin), or extends the current one if no other one can be created.
    pub(crate) async fn make_room(
        &mut self,
        payload: usize,
    ) -> Result<Option<SpareSegment>, StorageError> {
        if payload == 0 && self.spare.is_none() && self.space().fits_only_in_unused_end() {
            self.free_space_for_next().await;
        }
        // Each attempt begins again, because a spare segment may be holding the last free space.
        loop {
            self.prepare_spare(u64::MAX, payload as u64, true).await?;
            let more = self.space().segment_len().min(EXTEND_BYTES);
            let lacks_space = self.space().needs_unused_end(payload as u64);
            let spare = self.rename_spare().await;
            if spare.is_some() && (lacks_space || payload == 0) {
                self.shorten_current(0).await;
            }
            if spare.is_some() || payload == 0 {
                return Ok(spare);
            }
            let needed = self.current.offset + record::framed_len(payload);
            if self.extend_current(needed, more).await? {
                return Ok(None);
            }
        }
    }

    /// Extends the current segment, if possible, so that `bytes` more fit.
    pub(crate) async fn reserve(&mut self, bytes: u64) -> Result<(), StorageError> {
        let CurrentSegment { offset, len, .. } = self.current;
        match (offset + bytes).checked_sub(len) {
            None | Some(0) => Ok(()),
            Some(missing) => self.extend_current(len, missing).await.map(drop),
        }
    }

    /// Prepares a part of the next segment, so that it is ready when the second half of the
    /// current one is full. Called after a record of `len` bytes.
    pub(crate) async fn prepare_next(&mut self, len: u64) -> Result<(), StorageError> {
        self.has_large_batches |= self.is_large(len);
        if !self.leftovers.is_empty() && self.tight_space().is_some() {
            self.remove_leftovers().await;
        }
        self.maintenance.set_may_remove_files(self.release_failed || !self.leftovers.is_empty());
        let lacks_reserve = self.free_bytes() < self.space().reserve();
        let half_full = self.current.offset > self.current.len / 2;
        let ready = |spare: &SpareSegment| spare.filled >= spare.len;
        if (half_full || lacks_reserve || self.is_refused)
            && !self.spare.as_ref().is_some_and(ready)
        {
            self.prepare_spare((2 * len).max(FILL_BYTES_PER_WRITE), len, lacks_reserve).await?;
        } else if len == 0 {
            self.measure().await;
        }
        if self.space().has_excess() {
            self.return_space().await;
        }
        Ok(())
    }

    /// Returns whether the current segment should end before it is full, so that it can be removed:
    /// it is corrupt, or too long for the space that is left.
    pub(crate) fn should_end_segment(&self) -> bool {
        drop(self.space());
        self.maintenance.should_end_segment()
    }

    /// Returns whether a payload that fits in a usual segment can be written without more disk
    /// space.
    pub(crate) fn has_space(&self, payload: usize) -> bool {
        self.fits(payload) || self.spare.is_some()
    }

    /// Returns the space that is left for copies of entries, if the log has used more than commands
    /// have left. It includes the reserve, because only copies may be able to free a segment.
    pub(crate) fn tight_space(&self) -> Option<u64> {
        let space = self.space();
        match space.room() {
            Some(room) => space.is_tight().then(|| room.total.max(self.free_bytes())),
            None => space.log.is_refused.then(|| self.free_bytes()),
        }
    }

    /// Returns whether the disk is full, so that only a few more writes will succeed.
    pub(crate) fn is_full(&self) -> bool {
        let space = self.space();
        space.log.is_refused || space.is_full()
    }

    /// Publishes what the log occupies now, and returns the division of the disk.
    pub(super) fn space(&self) -> MutexGuard<'_, Space> {
        let mut space = self.maintenance.space();
        space.log = LogUse {
            closed: self.closed_bytes,
            first_record: self.first_record_bytes,
            current: self.current.offset - self.first_record_bytes,
            allocated: self.free_bytes() + self.spare.as_ref().map_or(0, |spare| spare.len),
            // A snapshot may free them at any time, so they change only with the free space.
            recycled: space.log.recycled,
            // A segment that was removed from the log may have become the next one.
            is_refused: self.is_refused && self.spare.is_none(),
        };
        space
    }

    /// Measures the disk. Called whenever the files of the log have changed their lengths.
    pub(super) async fn measure(&self) {
        let free = self.files.free_bytes().await;
        let mut space = self.space();
        (space.free, space.log.recycled) = (free, self.maintenance.recycled.bytes());
        space.measurements += 1;
    }

    /// Extends a segment to `len` bytes or, if possible, by `more` bytes in addition. Returns its
    /// new length, or `None` if the disk was full, and another attempt may succeed now.
    pub(super) async fn extend(
        &mut self,
        file: FileId,
        len: u64,
        more: u64,
    ) -> Result<Option<u64>, StorageError> {
        let (mut wanted, maintenance) = (len + more, Arc::clone(&self.maintenance));
        // This only reserves space, so it can be repeated.
        while let Err(error) = self.files.run(vec![FileOp::SetLen { file, len: wanted }]).await {
            // Unfinished snapshots end only if the log cannot continue otherwise.
            let may_repeat = is_disk_full(&error)
                && (wanted > len
                    || maintenance.recycled.discard().await
                    || self.release_oldest(false).await?
                    || maintenance.snapshots.discard().await
                    || maintenance.wait_for_space().await);
            if !may_repeat {
                return Err(StorageError::io("extending a segment")(error));
            }
            if std::mem::replace(&mut wanted, len) == len {
                return Ok(None);
            }
        }
        let synced = self.files.run(vec![FileOp::SyncData { file }]).await;
        synced.map(|()| Some(wanted)).map_err(StorageError::io("extending a segment"))
    }

    /// Returns `false` if another attempt is needed.
    async fn extend_current(&mut self, len: u64, more: u64) -> Result<bool, StorageError> {
        let extended = self.extend(self.current.file, len, more).await?;
        self.current.len = extended.unwrap_or(self.current.len);
        self.measure().await;
        Ok(extended.is_some())
    }

    /// Frees what the log has allocated beyond two segments of the length that suits the disk now.
    async fn return_space(&mut self) {
        self.maintenance.recycled.discard().await;
        let len = self.space().segment_len();
        self.shorten_current(len).await;
        if let Some(mut spare) = self.spare.take_if(|spare| spare.len > len) {
            // The segment may be ready afterwards, so its zeros must be durable.
            let file = spare.file;
            let ops = vec![FileOp::SetLen { file, len }, FileOp::SyncData { file }];
            (spare.len, spare.filled) = (len, spare.filled.min(len));
            match self.files.run(ops).await {
                Ok(()) => self.spare = Some(spare),
                Err(_) => segment::discard(&*self.files, spare).await,
            }
        }
        self.measure().await;
    }

    /// Shortens a new segment to the reserve, or to `needed` bytes, if the previous one has grown
    /// until the disk was full. Only a snapshot or a checkpoint can free that one.
    pub(super) async fn leave_space_for_checkpoint(&mut self, needed: u64) {
        let reserve = self.space().reserve();
        let is_exhausted = self.space().free.is_some_and(|free| free < reserve / 4);
        if is_exhausted {
            self.shorten_current(reserve.max(needed)).await;
            self.measure().await;
        }
    }

    /// Frees the unused end of the current segment. Without a next segment, no compaction could
    /// ever free the current one.
    async fn free_space_for_next(&mut self) {
        let (reserve, before) = (self.space().reserve(), self.free_bytes());
        self.shorten_current(reserve).await;
        self.measure().await;
        // Freed bytes may go to another program, or to the blocks that only root may use. Without
        // its reserve, this server could not even vote.
        let freed = before - self.free_bytes();
        let is_returned = self.space().free.is_some_and(|free| free >= freed.max(1));
        if is_returned && self.space().fits_only_in_unused_end() {
            self.shorten_current(0).await;
        }
    }

    /// Leaves at most `unused` bytes after the last record. A failure or a crash only undoes this.
    async fn shorten_current(&mut self, unused: u64) {
        let (file, len) = (self.current.file, self.current.offset + unused);
        if len < self.current.len
            && self.files.run(vec![FileOp::SetLen { file, len }]).await.is_ok()
        {
            self.current.len = len;
        }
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
    /// write makes another attempt with a new file.
    async fn prepare_spare(
        &mut self,
        max_bytes: u64,
        batch_bytes: u64,
        is_needed: bool,
    ) -> Result<(), StorageError> {
        let prepared = match self.find_spare(is_needed).await {
            Ok(()) => self.fill_spare(max_bytes, batch_bytes).await,
            failed => failed,
        };
        self.is_refused = prepared.as_ref().is_err_and(StorageError::is_disk_full);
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

    /// Reuses or creates a file for the next segment, unless there is one, or none fits.
    async fn find_spare(&mut self, is_needed: bool) -> Result<(), StorageError> {
        if self.spare.is_some() {
            return Ok(());
        }
        self.spare = self.maintenance.recycled.take(self.sequence).await;
        self.measure().await;
        let is_saving = self.maintenance.snapshots.is_any_written();
        let len = self.space().fitting_len(is_needed, is_saving);
        if let Some(len) = len.filter(|_| self.spare.is_none()) {
            self.spare =
                Some(segment::new_spare(&*self.files, self.current.number + 1, len).await?);
            self.measure().await;
        }
        Ok(())
    }

    async fn fill_spare(&mut self, max_bytes: u64, batch_bytes: u64) -> Result<(), StorageError> {
        let Some(mut spare) = self.spare.take() else { return Ok(()) };
        let zeros = !self.is_large(batch_bytes);
        let filled = segment::fill(&*self.files, &mut spare, max_bytes, zeros).await;
        match filled {
            Ok(()) => self.spare = Some(spare),
            Err(_) => segment::discard(&*self.files, spare).await,
        }
        filled
    }

    fn is_large(&self, batch_bytes: u64) -> bool {
        batch_bytes >= MIN_UNFILLED_BYTES.min(self.segment_bytes / 2)
    }
}

/// The minimum number of bytes that one write fills in the next segment, once the current one is
/// half full.
const FILL_BYTES_PER_WRITE: u64 = 256 << 10;
/// The next segment is extended without zeros while batches are at least this large. The disk
/// would otherwise write twice the bytes of the log. With 64 clients and commands of 64 KiB, this
/// raises the rate by 20 %, and the 99th percentile of the latency falls from 100 ms to 32 ms.
const MIN_UNFILLED_BYTES: u64 = 512 << 10;
/// The number of bytes by which the current segment grows if no other one can be created.
const EXTEND_BYTES: u64 = 1 << 20;
