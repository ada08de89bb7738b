//! Recycles or removes the segments that nothing needs any more.

use std::io;

use super::{SegmentWriter, UnusedSegment};
use crate::runtime::{FileOp, OpenMode};
use crate::storage::StorageError;
use crate::storage::file::directory::remove_file;
use crate::storage::file::segment::{self, SpareSegment};

impl SegmentWriter {
    /// Takes segments out of the log, after those that earlier calls have left. Returns whether the
    /// next call will take more. `compacts` states whether the last record has removed entries.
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
        // In these cases, no further compaction may follow.
        let is_urgent =
            self.tight_space().is_some() || self.maintenance.scrubber.newest_corrupt().is_some();
        if self.release_failed && !compacts && !is_urgent {
            return Ok(false);
        }
        // Commands wait for an fsync for each segment.
        let max = if self.maintenance.is_running() { MAX_SEGMENTS_PER_WRITE } else { usize::MAX };
        for _ in 0..max {
            if !self.release_oldest(true).await? {
                break;
            }
        }
        self.has_large_batches &= !self.unused.is_empty();
        self.measure().await;
        Ok(!self.unused.is_empty() && (is_urgent || !self.release_failed))
    }

    /// Returns `false` if there is no unused segment, or if the oldest one stays.
    pub(super) async fn release_oldest(&mut self, may_reuse: bool) -> Result<bool, StorageError> {
        let Some(&unused) = self.unused.front() else { return Ok(false) };
        let UnusedSegment { number, len } = unused;
        let end = self.maintenance.scrubber.exclude(number);
        // The sectors of a corrupt segment may be bad.
        let is_reusable =
            may_reuse && len == self.segment_bytes && !self.maintenance.scrubber.is_corrupt(number);
        let taken = self.take_out(unused, is_reusable).await;
        let failed_before = std::mem::replace(&mut self.release_failed, taken.is_err());
        let renamed = match taken {
            Ok(renamed) => renamed,
            Err(error) => {
                end.into_iter().for_each(|end| self.maintenance.scrubber.set_end(number, end));
                if !failed_before {
                    let file = segment::name(number);
                    tracing::warn!(file, %error, "old segments stay until the next compaction");
                }
                return Ok(false);
            }
        };
        // Otherwise, a crash could undo only this change and leave a gap, or return a segment to
        // the log that is already overwritten or truncated.
        let synced = self.files.run(vec![FileOp::SyncDir]).await;
        synced.map_err(StorageError::io("releasing segments"))?;
        self.unused.pop_front();
        self.maintenance.scrubber.removed(number);
        self.closed_bytes -= len;
        let recycled = &self.maintenance.recycled;
        let is_wanted = is_reusable && self.keeps_segments;
        if let Some(name) = renamed.filter(|name| !(is_wanted && recycled.keep(name))) {
            recycled.remove(name).await;
        }
        Ok(true)
    }

    /// Retries to remove the leftovers of an earlier process, which may hold the last free bytes.
    pub(super) async fn remove_leftovers(&mut self) {
        for name in std::mem::take(&mut self.leftovers) {
            let is_reused = self.spare.as_ref().is_some_and(|spare| spare.name == name);
            if !is_reused && remove_file(&*self.files, name.clone()).await.is_err() {
                self.leftovers.push(name);
            }
        }
        self.measure().await;
    }

    /// Turns a segment into the spare one if there is none, and removes a short one. Otherwise,
    /// returns its new name.
    async fn take_out(
        &mut self,
        UnusedSegment { number, len }: UnusedSegment,
        is_reusable: bool,
    ) -> io::Result<Option<String>> {
        let name = segment::name(number);
        let rename = |to: &str| vec![FileOp::Rename { from: name.clone(), to: to.to_owned() }];
        // If the file cannot be opened or renamed, it is removed like the others.
        if self.spare.is_none()
            && is_reusable
            && let Ok(file) = self.files.open(&name, OpenMode::Write).await
        {
            let spare = segment::spare_name(self.current.number + 1);
            if self.files.run(rename(&spare)).await.is_ok() {
                self.spare = Some(SpareSegment::recycled(spare, file, len, self.sequence));
                return Ok(None);
            }
            self.files.close(file);
        }
        // All releases remove files with this prefix when they start.
        let new_name = format!("spare-{name}");
        let is_costly = self.has_large_batches || len >= MIN_REUSED_BYTES;
        if is_costly && self.files.run(rename(&new_name)).await.is_ok() {
            return Ok(Some(new_name));
        }
        remove_file(&*self.files, name).await.map(|()| None)
    }
}

/// Segments of this length are reused whatever the size of the batches. Deleting 64 MiB can take
/// 40 ms, and the snapshot of a large state frees many segments.
const MIN_REUSED_BYTES: u64 = 1 << 20;
/// More than one, so that the log shrinks even if each write begins a segment.
const MAX_SEGMENTS_PER_WRITE: usize = 4;
