//! Recycles or removes the segments that nothing needs any more.

use std::io;

use super::{Reuse, SegmentWriter, UnusedSegment};
use crate::runtime::{FileOp, OpenMode};
use crate::storage::StorageError;
use crate::storage::file::directory::remove_file;
use crate::storage::file::segment::{self, SpareSegment};

impl SegmentWriter {
    /// Queues the `unused` segment files, whose entries are no longer needed, and releases
    /// (recycles or removes) the oldest ones in the queue. Returns whether the caller should call
    /// again for the rest. `compacts` states whether the last write has compacted the log.
    ///
    /// A file that cannot be removed endangers no data. It stays until the next compaction, and so
    /// do all later ones, because recovery would report a gap between the segments as corruption.
    pub(crate) async fn release(
        &mut self,
        unused: Vec<UnusedSegment>,
        compacts: bool,
    ) -> Result<bool, StorageError> {
        self.unused.extend(unused);
        if self.unused.is_empty() {
            return Ok(false);
        }

        // After a failure, wait for the next compaction. If space is tight or a segment is corrupt,
        // retry at once, because no further compaction may follow.
        let is_urgent =
            self.tight_space().is_some() || self.maintenance.scrubber.newest_corrupt().is_some();
        if self.release_failed && !compacts && !is_urgent {
            return Ok(false);
        }

        self.release_some().await?;
        self.measure().await;

        let may_continue = is_urgent || !self.release_failed;
        Ok(may_continue && !self.unused.is_empty())
    }

    /// Releases the oldest unused segments, and stops at the first one that cannot be removed.
    async fn release_some(&mut self) -> Result<(), StorageError> {
        // Each release needs an fsync, which delays commands. So release only a few segments at a
        // time, if a running node will call again for the rest.
        let limit = if self.maintenance.is_running() { MAX_SEGMENTS_PER_WRITE } else { usize::MAX };
        for _ in 0..limit {
            let is_released = self.release_oldest(Reuse::Allowed).await?;
            if !is_released {
                break;
            }
        }

        // After large write batches, files are recycled instead of removed. That preference ends
        // when the queue is empty.
        if self.unused.is_empty() {
            self.has_large_batches = false;
        }
        Ok(())
    }

    /// Recycles or removes the oldest unused segment. Returns `false` if there is none, or if its
    /// file cannot be removed now.
    pub(super) async fn release_oldest(&mut self, reuse: Reuse) -> Result<bool, StorageError> {
        let Some(&unused) = self.unused.front() else { return Ok(false) };
        let number = unused.number;

        // The scrubber verifies segments in the background, and would report a renamed or
        // overwritten file as corrupt.
        let records_end = self.maintenance.scrubber.exclude(number);

        let is_reusable = reuse == Reuse::Allowed && self.is_fit_for_reuse(unused);
        let result = self.rename_or_remove(unused, is_reusable).await;
        let failed_before = self.release_failed;
        self.release_failed = result.is_err();
        let new_name = match result {
            Ok(new_name) => new_name,
            Err(error) => {
                // The segment stays in the log, so the scrubber must verify it again.
                if let Some(end) = records_end {
                    self.maintenance.scrubber.set_end(number, end);
                }
                if !failed_before {
                    let file = segment::name(number);
                    tracing::warn!(
                        file,
                        %error,
                        "cannot remove an old segment of the log; retrying at the next compaction"
                    );
                }
                return Ok(false);
            }
        };

        // Make the rename or removal durable before the file can be overwritten.
        self.commit_release(unused).await?;

        // Without a new name, the file is already gone, or has become the spare for the next
        // segment.
        if let Some(name) = new_name {
            self.recycle_or_remove(name, is_reusable).await;
        }
        Ok(true)
    }

    /// Returns whether a segment file has the usual length, and is not known to be corrupt. The
    /// sectors of a corrupt file may be bad.
    fn is_fit_for_reuse(&self, unused: UnusedSegment) -> bool {
        unused.len == self.segment_bytes && !self.maintenance.scrubber.is_corrupt(unused.number)
    }

    /// Makes the rename or removal of the `oldest` unused segment durable, and forgets the segment.
    ///
    /// Without the fsync, a crash could bring this segment back after later ones are gone, which
    /// leaves a gap in the log, or after its file was overwritten or truncated.
    async fn commit_release(&mut self, oldest: UnusedSegment) -> Result<(), StorageError> {
        let synced = self.files.run(vec![FileOp::SyncDir]).await;
        synced.map_err(StorageError::io("releasing segments"))?;

        self.unused.pop_front();
        self.maintenance.scrubber.removed(oldest.number);
        self.closed_bytes -= oldest.len;
        Ok(())
    }

    /// Adds the renamed file of a released segment to the pool for reuse. Deletes the file instead
    /// if it is not to be reused, or if the pool is full.
    async fn recycle_or_remove(&self, name: String, is_reusable: bool) {
        let recycled = &self.maintenance.recycled;
        let should_keep = is_reusable && self.keeps_segments;
        let is_kept = if should_keep { recycled.keep(&name) } else { false };
        if !is_kept {
            recycled.remove(name).await;
        }
    }

    /// Retries to remove the leftovers of an earlier process, which may hold the last free bytes.
    pub(super) async fn remove_leftovers(&mut self) {
        for name in std::mem::take(&mut self.leftover_files) {
            let is_reused = self.spare.as_ref().is_some_and(|spare| spare.name == name);
            if is_reused {
                continue;
            }
            if remove_file(&*self.files, name.clone()).await.is_err() {
                self.leftover_files.push(name);
            }
        }
        self.measure().await;
    }

    /// Takes the file of a segment out of the log, by renaming or removing it.
    ///
    /// Returns the new name of a file that the caller must still keep or remove, or `None` if the
    /// file has become the spare segment or is gone.
    async fn rename_or_remove(
        &mut self,
        unused: UnusedSegment,
        is_reusable: bool,
    ) -> io::Result<Option<String>> {
        let name = segment::name(unused.number);

        // If the next segment has no file (the spare) yet, try to reuse this one.
        if self.spare.is_none() && is_reusable {
            self.spare = self.convert_to_spare(&name, unused.len).await;
            if self.spare.is_some() {
                return Ok(None);
            }
        }

        // Deleting a file and creating another one delays commands if the file or the recent writes
        // are large. In that case, rename the file, so that the caller can keep it for reuse.
        let is_costly = self.has_large_batches || unused.len >= MIN_REUSED_BYTES;
        if is_costly {
            // After a crash, the next start removes files with this prefix, even after a downgrade.
            let new_name = format!("spare-{name}");
            let rename = FileOp::Rename { from: name.clone(), to: new_name.clone() };
            if self.files.run(vec![rename]).await.is_ok() {
                return Ok(Some(new_name));
            }
        }

        // The file is cheap to replace, or could not be renamed.
        remove_file(&*self.files, name).await?;
        Ok(None)
    }

    /// Opens the unused segment file `name` of `len` bytes, and renames it to the spare for the
    /// next segment. Returns `None` if either step fails.
    async fn convert_to_spare(&self, name: &str, len: u64) -> Option<SpareSegment> {
        let file = self.files.open(name, OpenMode::Write).await.ok()?;

        let spare_name = segment::spare_name(self.current.number + 1);
        let rename = FileOp::Rename { from: name.to_owned(), to: spare_name.clone() };
        if self.files.run(vec![rename]).await.is_err() {
            self.files.close(file);
            return None;
        }
        Some(SpareSegment::recycled(spare_name, file, len, self.sequence))
    }
}

/// Segments of this length are reused whatever the size of the batches. Deleting 64 MiB can take
/// 40 ms, and the snapshot of a large state frees many segments.
const MIN_REUSED_BYTES: u64 = 1 << 20;
/// More than one, so that the log shrinks even if each write begins a segment.
const MAX_SEGMENTS_PER_WRITE: usize = 4;
