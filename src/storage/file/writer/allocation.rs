//! Allocates the space of the log before it is needed, and returns it when the disk fills.

use std::sync::MutexGuard;

use super::{Extension, Reuse, SegmentWriter};
use crate::common::error_chain::Chain;
use crate::runtime::{FileId, FileOp, is_disk_full};
use crate::storage::StorageError;
use crate::storage::file::record;
use crate::storage::file::segment::{self, CurrentSegment, FillMode, SpareSegment};
use crate::storage::file::space::{LogUse, Space};

impl SegmentWriter {
    /// Makes room for a payload that does not fit in the current segment file. A `payload_len` of
    /// zero requests to [end the segment early](Self::should_end_segment), so that a compaction can
    /// remove it.
    ///
    /// Returns the spare (the preallocated file for the next segment), which the caller passes to
    /// [`begin`](Self::begin). If no spare can be created, extends the current segment for the
    /// payload, and returns `None`.
    pub(crate) async fn make_room(
        &mut self,
        payload_len: usize,
    ) -> Result<Option<SpareSegment>, StorageError> {
        let is_early_end = payload_len == 0;
        if is_early_end {
            return self.end_segment_early().await;
        }

        // On a full disk, the extension below frees space or waits for it, and requests a retry.
        // Each retry tries the spare first, because that file may be holding the last free space.
        loop {
            self.prepare_spare(SpareRequest::whole(payload_len as u64)).await?;
            let extension_headroom = self.space().segment_len().min(EXTEND_BYTES);
            let must_free_unused_end = self.space().needs_unused_end(payload_len as u64);

            // Usually, the spare gets the name of the next segment, and the log continues there.
            if let Some(spare) = self.rename_spare().await {
                // On a tight disk or for a large payload, free the preallocated space that is left
                // at the end of the current segment.
                if must_free_unused_end {
                    return self.free_unused_end(spare).await.map(Some);
                }
                return Ok(Some(spare));
            }

            // Without a spare segment, the current one continues, and must grow for the payload.
            let min_len = self.current.offset + record::framed_len(payload_len);
            match self.extend_current(min_len, extension_headroom).await? {
                Extension::Done { .. } => return Ok(None),
                Extension::Retry => {}
            }
        }
    }

    /// Prepares to end the current segment before it is full, and returns the file for the next
    /// one. Returns `None` if there is no such file, so that the current segment must continue.
    async fn end_segment_early(&mut self) -> Result<Option<SpareSegment>, StorageError> {
        // On a nearly full disk, a spare may fit only after the current segment has given up the
        // preallocated space after its last record.
        if self.spare.is_none() && self.space().fits_only_in_unused_end() {
            self.free_space_for_next().await;
        }

        let batch_bytes = 0;
        self.prepare_spare(SpareRequest::whole(batch_bytes)).await?;
        self.publish_usage();

        let Some(spare) = self.rename_spare().await else { return Ok(None) };
        self.free_unused_end(spare).await.map(Some)
    }

    /// Frees the preallocated space of the segment that ends, and returns the `next` one.
    async fn free_unused_end(&mut self, next: SpareSegment) -> Result<SpareSegment, StorageError> {
        self.truncate_after_last_record().await;

        // No later write fsyncs this file. A power failure could give many segments their old
        // lengths back, which would take the space of the snapshot that frees them.
        let synced = self.files.run(vec![FileOp::SyncData { file: self.current.file }]).await;
        if synced.is_err() {
            self.files.close(next.file);
        }
        synced.map_err(StorageError::io("shortening a segment"))?;
        Ok(next)
    }

    /// Extends the current segment, if possible, so that `bytes` more fit.
    pub(crate) async fn reserve(&mut self, bytes: u64) -> Result<(), StorageError> {
        let CurrentSegment { offset, len, .. } = self.current;
        let missing = (offset + bytes).saturating_sub(len);
        if missing > 0 {
            self.extend_current(len, missing).await?;
        }
        Ok(())
    }

    /// Does a share of the disk housekeeping after a write of `written_bytes`. Above all, prepares
    /// a part of the spare (the file for the next segment), so that no single write has to wait for
    /// a whole file to be filled with zeros.
    pub(crate) async fn prepare_next(&mut self, written_bytes: u64) -> Result<(), StorageError> {
        if self.is_large(written_bytes) {
            self.has_large_batches = true;
        }

        // When space is tight, retry to remove the unused files of the previous process.
        if !self.leftover_files.is_empty() && self.tight_space().is_some() {
            self.remove_leftovers().await;
        }

        // Only writes remove files, so tell the node whether another write could free any.
        let has_files_to_remove = self.release_failed || !self.leftover_files.is_empty();
        self.maintenance.set_may_remove_files(has_files_to_remove);

        if let Some(request) = self.due_spare_request(written_bytes) {
            self.prepare_spare(request).await?;
        } else if written_bytes == 0 {
            // On a full disk, the node writes empty batches to learn whether there is space again.
            self.measure().await;
        }

        // The next snapshot may need the space that the log has allocated in advance.
        if self.space().has_excess() {
            self.return_space().await;
        }
        Ok(())
    }

    /// Returns the work on the spare that is due after a write of `written_bytes`, if any.
    ///
    /// The spare is due when the current segment is half full or has less room than is reserved for
    /// votes and compactions, or if the last attempt found the disk full.
    fn due_spare_request(&self, written_bytes: u64) -> Option<SpareRequest> {
        let lacks_reserve = self.free_bytes() < self.space().reserve;
        let is_half_full = self.current.offset > self.current.len / 2;
        let is_due = is_half_full || lacks_reserve || self.hit_disk_full;
        let is_ready = self.spare.as_ref().is_some_and(SpareSegment::is_ready);
        if !is_due || is_ready {
            return None;
        }

        // Fill the spare at least twice as fast as the log grows, so that it is ready in time.
        Some(SpareRequest {
            max_fill_bytes: (2 * written_bytes).max(FILL_BYTES_PER_WRITE),
            batch_bytes: written_bytes,
            is_urgent: lacks_reserve,
        })
    }

    /// Returns whether the current segment should end before it is full, so that it can be removed:
    /// it is corrupt, or too long for the space that is left.
    pub(crate) fn should_end_segment(&self) -> bool {
        self.publish_usage();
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
            Some(room) if space.is_tight() => Some(room.total.max(self.free_bytes())),
            None if space.log.hit_disk_full => Some(self.free_bytes()),
            _ => None,
        }
    }

    /// Returns whether the disk is full, so that only a few more writes will succeed.
    pub(crate) fn is_full(&self) -> bool {
        let space = self.space();
        space.log.hit_disk_full || space.is_full()
    }

    /// Publishes what the log occupies now.
    pub(super) fn publish_usage(&self) {
        drop(self.space());
    }

    /// Publishes what the log occupies now, and returns the division of the disk.
    pub(super) fn space(&self) -> MutexGuard<'_, Space> {
        let mut space = self.maintenance.space();
        space.log = LogUse {
            closed: self.closed_bytes,
            first_record: self.first_record_bytes,
            current: self.current.offset - self.first_record_bytes,
            allocated: self.free_bytes() + self.spare.as_ref().map_or(0, |spare| spare.len),
            // A snapshot may free recycled segments at any time, so this number changes only with
            // the free space.
            recycled: space.log.recycled,
            // A segment that was removed from the log may have become the next one.
            hit_disk_full: self.hit_disk_full && self.spare.is_none(),
        };
        space
    }

    /// Measures the disk. Called whenever the files of the log have changed their lengths.
    pub(super) async fn measure(&self) {
        let free = self.files.free_bytes().await;
        let mut space = self.space();
        space.free = free;
        space.log.recycled = self.maintenance.recycled.bytes();
        space.measurements += 1;
    }

    /// Durably extends a segment file to `min_len + extra_bytes`, or only to `min_len` on a full
    /// disk. Returns `Retry` if even that has failed, but space may have become free since.
    pub(super) async fn extend(
        &mut self,
        file: FileId,
        min_len: u64,
        extra_bytes: u64,
    ) -> Result<Extension, StorageError> {
        let mut len = min_len + extra_bytes;
        let mut extended = self.files.run(vec![FileOp::SetLen { file, len }]).await;

        // On a full disk, do without the extra bytes. The operation only reserves space, so it can
        // be repeated.
        if extra_bytes > 0 && extended.as_ref().is_err_and(is_disk_full) {
            len = min_len;
            extended = self.files.run(vec![FileOp::SetLen { file, len }]).await;
        }

        // If even the minimum does not fit, free some space for another attempt of the caller.
        if let Err(error) = extended {
            if is_disk_full(&error) {
                let may_have_space = self.free_or_await_space().await?;
                if may_have_space {
                    return Ok(Extension::Retry);
                }
            }
            let with_context = StorageError::io("extending a segment");
            return Err(with_context(error));
        }

        let synced = self.files.run(vec![FileOp::SyncData { file }]).await;
        synced.map_err(StorageError::io("extending a segment"))?;
        Ok(Extension::Done { len })
    }

    /// Frees some space on a full disk, or waits for the next measurement. Returns `false` if
    /// neither is possible.
    async fn free_or_await_space(&mut self) -> Result<bool, StorageError> {
        if self.maintenance.recycled.discard().await {
            return Ok(true);
        }
        if self.release_oldest(Reuse::Forbidden).await? {
            return Ok(true);
        }

        // Unfinished snapshots end only if the log cannot continue otherwise.
        if self.maintenance.snapshots.discard().await {
            return Ok(true);
        }
        Ok(self.maintenance.wait_for_space().await)
    }

    /// [Extends](Self::extend) the current segment.
    async fn extend_current(
        &mut self,
        min_len: u64,
        extra_bytes: u64,
    ) -> Result<Extension, StorageError> {
        let extension = self.extend(self.current.file, min_len, extra_bytes).await?;
        if let Extension::Done { len } = extension {
            self.current.len = len;
        }
        self.measure().await;
        Ok(extension)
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
            spare.len = len;
            spare.filled = spare.filled.min(len);
            match self.files.run(ops).await {
                Ok(()) => self.spare = Some(spare),
                Err(_) => segment::discard(&*self.files, spare).await,
            }
        }
        self.measure().await;
    }

    /// Shortens a new segment to the reserve, or to `needed` bytes, if the previous one has grown
    /// until the disk was full. Only a snapshot or a checkpoint can free the previous segment.
    pub(super) async fn leave_space_for_checkpoint(&mut self, needed: u64) {
        let reserve = self.space().reserve;
        let is_exhausted = self.space().free.is_some_and(|free| free < reserve / 4);
        if is_exhausted {
            self.shorten_current(reserve.max(needed)).await;
            self.measure().await;
        }
    }

    /// Frees the unused end of the current segment. Without a next segment, no compaction could
    /// ever free the current one.
    async fn free_space_for_next(&mut self) {
        let reserve = self.space().reserve;
        let unused_before = self.free_bytes();
        self.shorten_current(reserve).await;
        self.measure().await;

        // Give up the reserve only if the bytes above have really become free. They may go to
        // another program, or to the blocks that only root may use. Without its reserve, this
        // server could not even vote.
        let freed = unused_before - self.free_bytes();
        let is_returned = self.space().free.is_some_and(|free| free >= freed.max(1));
        if is_returned && self.space().fits_only_in_unused_end() {
            self.truncate_after_last_record().await;
        }
    }

    /// Frees all preallocated space of the current segment, if possible.
    async fn truncate_after_last_record(&mut self) {
        self.shorten_current(0).await;
    }

    /// Leaves at most `unused` bytes after the last record. A failure or a crash only undoes this.
    async fn shorten_current(&mut self, unused: u64) {
        let len = self.current.offset + unused;
        if len >= self.current.len {
            return;
        }

        let truncated = self.files.run(vec![FileOp::SetLen { file: self.current.file, len }]).await;
        if truncated.is_ok() {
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
            tracing::warn!(
                error = %Chain(&error),
                "cannot start a new segment, so the log continues in the current segment"
            );
        }
        if error.is_not_found() {
            self.files.close(spare.file);
        } else {
            self.spare = Some(spare);
        }
        None
    }

    /// Prepares a part of the next segment, so that no write has to fill the whole segment.
    ///
    /// If this fails, no data is lost: the log continues in the current segment, and the next
    /// write makes another attempt with a new file.
    async fn prepare_spare(&mut self, request: SpareRequest) -> Result<(), StorageError> {
        let prepared = match self.find_spare(request.is_urgent).await {
            Ok(()) => self.fill_spare(request.max_fill_bytes, request.batch_bytes).await,
            Err(error) => Err(error),
        };
        self.hit_disk_full = prepared.as_ref().is_err_and(StorageError::is_disk_full);
        let failed_before = std::mem::replace(&mut self.spare_failed, prepared.is_err());
        let Err(error) = prepared else { return Ok(()) };

        if error.is_not_found() {
            // The directory was deleted, and the log with it.
            return Err(error);
        }
        if !failed_before {
            tracing::warn!(
                error = %Chain(&error),
                "cannot start a new segment, so the log continues in the current segment"
            );
        }
        Ok(())
    }

    /// Reuses or creates a file for the next segment, unless there is one, or none fits.
    async fn find_spare(&mut self, is_urgent: bool) -> Result<(), StorageError> {
        if self.spare.is_some() {
            return Ok(());
        }

        self.spare = self.maintenance.recycled.take(self.sequence).await;
        self.measure().await;

        let is_saving = self.maintenance.snapshots.is_any_written();
        let len = self.space().fitting_len(is_urgent, is_saving);
        if self.spare.is_none()
            && let Some(len) = len
        {
            let spare = segment::new_spare(&*self.files, self.current.number + 1, len).await?;
            self.spare = Some(spare);
            self.measure().await;
        }
        Ok(())
    }

    async fn fill_spare(&mut self, max_bytes: u64, batch_bytes: u64) -> Result<(), StorageError> {
        let Some(mut spare) = self.spare.take() else { return Ok(()) };
        let mode = if self.is_large(batch_bytes) { FillMode::Nothing } else { FillMode::Zeros };

        let filled = segment::fill(&*self.files, &mut spare, max_bytes, mode).await;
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

/// One step in the preparation of the next segment.
struct SpareRequest {
    max_fill_bytes: u64,
    /// The length of the latest batch, which decides whether zeros are worth writing.
    batch_bytes: u64,
    /// Whether the segment is so urgent that it may use the space of the next snapshot.
    is_urgent: bool,
}

impl SpareRequest {
    /// Requests the whole segment at once, because the log needs it now.
    fn whole(batch_bytes: u64) -> Self {
        Self { max_fill_bytes: u64::MAX, batch_bytes, is_urgent: true }
    }
}

/// The minimum number of bytes that one write fills in the next segment, once the current one is
/// half full.
const FILL_BYTES_PER_WRITE: u64 = 256 << 10;
/// The next segment is extended without zeros while batches are at least this large. The disk
/// would otherwise write twice the bytes of the log, which lowers the throughput, and raises the
/// tail latency.
const MIN_UNFILLED_BYTES: u64 = 512 << 10;
/// The number of bytes by which the current segment grows if no other one can be created.
const EXTEND_BYTES: u64 = 1 << 20;
