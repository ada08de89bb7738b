//! Tracks which segments still contain entries of the log.

use std::collections::VecDeque;

use super::segment::CurrentSegment;
use super::writer::UnusedSegment;
use crate::storage::WriteBatch;

/// The highest index of an entry in each segment. It decides when a segment can be removed.
#[derive(Debug, Default)]
pub(super) struct SegmentUse {
    /// Segments before the current one, oldest first.
    pub(super) older: VecDeque<ClosedSegment>,
    /// The highest index in the current segment. Zero after a reset of the log.
    last_index: u64,
    /// The index of the entry that was written last.
    newest: u64,
}

/// A segment that is complete.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedSegment {
    pub(super) number: u64,
    pub(super) len: u64,
    /// The highest index of an entry in this segment. Zero after a reset of the log.
    last_index: u64,
}

impl SegmentUse {
    /// Adds a batch in the current segment.
    pub(super) fn apply(&mut self, batch: &WriteBatch) {
        if batch.reset_to.is_some() {
            self.last_index = 0;
            for segment in &mut self.older {
                segment.last_index = 0;
            }
        }

        let Some(first) = batch.entries.first() else { return };
        let last = batch.entries.last().unwrap_or(first);
        if first.log_id.index <= self.newest {
            // Replaced entries must not keep their segments: a full log may never reach their
            // indexes again.
            let kept = first.log_id.index - 1;
            for segment in &mut self.older {
                segment.last_index = segment.last_index.min(kept);
            }
        }

        self.last_index = last.log_id.index;
        self.newest = last.log_id.index;
    }

    /// Records that the current segment was followed by a new one.
    pub(super) fn close_current(&mut self, CurrentSegment { number, len, .. }: CurrentSegment) {
        let last_index = std::mem::take(&mut self.last_index);
        self.older.push_back(ClosedSegment { number, len, last_index });
    }

    /// Removes and returns the oldest segments if all their entries are compacted.
    pub(super) fn take_unused(&mut self, base: u64) -> Vec<UnusedSegment> {
        let mut unused = Vec::new();
        while let Some(&ClosedSegment { number, len, last_index }) = self.older.front()
            && last_index <= base
        {
            self.older.pop_front();
            unused.push(UnusedSegment { number, len });
        }
        unused
    }
}
