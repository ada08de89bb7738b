//! Entries that were read from the disk for followers whose entries have left the cache.
//!
//! Such a follower must receive entries faster than the leader appends new ones, or it never
//! catches up. So each read covers many appends, and no entry is read twice at the same time.

use std::ops::Range;

use raft::eraftpb::Entry;

#[derive(Default)]
pub(super) struct ReadAhead {
    /// Each chunk has consecutive entries, and is the result of one read.
    chunks: Vec<Vec<Entry>>,
}

impl ReadAhead {
    pub(super) fn add(&mut self, entries: Vec<Entry>) {
        if !entries.is_empty() {
            self.chunks.push(entries);
        }
    }

    /// Keeps only the chunks that a follower needs next, and at most one for each of them.
    pub(super) fn retain(&mut self, mut next_indexes: Vec<u64>) {
        self.chunks.retain(|chunk| {
            let count = next_indexes.len();
            next_indexes.retain(|index| !indexes(chunk).contains(index));
            next_indexes.len() < count
        });
    }

    pub(super) fn clear(&mut self) {
        self.chunks = Vec::new();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the entries from `index` to the end of its chunk.
    pub(super) fn from(&self, index: u64) -> Option<&[Entry]> {
        let chunk = self.chunks.iter().find(|chunk| indexes(chunk).contains(&index))?;
        chunk.get(usize::try_from(index - indexes(chunk).start).ok()?..)
    }
}

/// Returns the entries to read for a follower that needs `missing`, and their maximum size.
pub(super) fn plan_read(
    missing: Range<u64>,
    append_bytes: u64,
    cache_bytes: u64,
) -> (Range<u64>, u64) {
    let end = missing.end.min(missing.start + MAX_ENTRIES);
    // The groups of a `Host` have small caches, and hundreds of them may have a lagging follower.
    let memory_bytes = (cache_bytes / CACHE_PART).clamp(MIN_BYTES, MAX_BYTES);
    let max_bytes = append_bytes.saturating_mul(APPENDS_PER_READ).min(memory_bytes);
    (missing.start..end, max_bytes.max(append_bytes))
}

fn indexes(chunk: &[Entry]) -> Range<u64> {
    let first = chunk.first().map_or(0, |entry| entry.index);
    first..first + chunk.len() as u64
}

const APPENDS_PER_READ: u64 = 64;
/// Each lagging follower gets the memory of this part of the cache, unless one append is larger.
const CACHE_PART: u64 = 8;
const MIN_BYTES: u64 = 64 << 10;
const MAX_BYTES: u64 = 8 << 20;
/// Small entries need more memory than space on the disk, and the event loop converts each one.
const MAX_ENTRIES: u64 = 16_384;
