//! The locations of the entries of one log.

use std::collections::VecDeque;
use std::ops::Range;

use super::metadata::Metadata;
use super::record;
use crate::common::id::LogId;
use crate::storage::{Entry, Recovered, StorageError, WriteBatch, invalid_batch, take_bytes};

/// The location of each entry.
#[derive(Debug)]
pub(crate) struct Index {
    /// The index of the first entry.
    pub(super) start: u64,
    pub(super) locations: VecDeque<EntryLocation>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct EntryLocation {
    pub(super) term: u64,
    pub(crate) segment: u64,
    pub(super) offset: u64,
    pub(crate) len: u32,
    pub(super) is_change: bool,
}

impl EntryLocation {
    pub(crate) fn new(entry: &Entry, segment: u64, offset: u64) -> Self {
        let len = u32::try_from(record::entry_len(entry)).expect("entries are far below 4 GiB");
        Self { term: entry.log_id.term, segment, offset, len, is_change: entry.is_change() }
    }

    /// Returns a location of which only the segment is known. Its length is zero.
    pub(crate) fn unknown(segment: u64) -> Self {
        Self { term: 0, segment, offset: 0, len: 0, is_change: false }
    }

    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }

    /// Returns the length of the encoded entry without its header.
    fn entry_bytes(&self) -> u64 {
        u64::from(self.len) - record::ENTRY_HEAD as u64
    }
}

impl Default for Index {
    fn default() -> Self {
        Self { start: 1, locations: VecDeque::new() }
    }
}

impl Index {
    /// Creates the index of a log that begins after entry number `base`.
    pub(crate) fn new(base: u64, locations: VecDeque<EntryLocation>) -> Self {
        Self { start: base + 1, locations }
    }

    /// Adds a batch that has passed [`check`](Self::check). Its encoding begins at `batch_at`.
    pub(crate) fn apply(&mut self, batch: &WriteBatch, batch_at: u64, segment: u64) {
        if let Some(base) = &batch.reset_to {
            self.locations.clear();
            self.start = base.log_id.index + 1;
        }
        if let Some(base) = &batch.compact_to {
            let compacted = self.position(base.log_id.index + 1);
            self.locations.drain(..compacted);
            self.start = base.log_id.index + 1;
        }

        let Some(first) = batch.entries.first() else { return };
        self.locations.truncate(self.position(first.log_id.index));
        for (offset, entry) in record::entry_offsets(batch, batch_at) {
            self.locations.push_back(EntryLocation::new(entry, segment, offset));
        }
    }

    /// Returns the locations of the entries that [`apply`](Self::apply) will remove.
    pub(crate) fn removed_by(&self, batch: &WriteBatch) -> impl Iterator<Item = &EntryLocation> {
        let len = self.locations.len();
        let first_kept = match (&batch.reset_to, &batch.compact_to) {
            (Some(_), _) => len,
            (None, Some(base)) => self.position(base.log_id.index + 1),
            (None, None) => 0,
        };
        let first_replaced = match batch.entries.first() {
            Some(first) => self.position(first.log_id.index).max(first_kept),
            None => len,
        };

        self.locations.range(..first_kept).chain(self.locations.range(first_replaced..))
    }

    /// Returns the location of an entry.
    pub(crate) fn location_mut(&mut self, index: u64) -> Option<&mut EntryLocation> {
        let position = usize::try_from(index.checked_sub(self.start)?).ok()?;
        self.locations.get_mut(position)
    }

    /// Frees the memory for entries that were removed.
    pub(crate) fn shrink(&mut self) {
        if self.locations.capacity() / 4 > self.locations.len() {
            self.locations.shrink_to_fit();
        }
    }

    /// Returns an error unless the batch can be written and follows the log.
    pub(crate) fn check(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        batch.check(self.base(), self.last())?;
        if !record::fits(batch) {
            return Err(invalid_batch("it is longer than 4 GiB"));
        }
        Ok(())
    }

    /// Returns the index of the last entry before the log.
    pub(crate) fn base(&self) -> u64 {
        self.start - 1
    }

    /// Returns the index of the last entry, or of the base if there is none.
    pub(crate) fn last(&self) -> u64 {
        self.base() + self.locations.len() as u64
    }

    /// Returns the location of an entry.
    pub(super) fn location(&self, index: u64) -> Option<&EntryLocation> {
        let position = usize::try_from(index.checked_sub(self.start)?).ok()?;
        self.locations.get(position)
    }

    /// Returns the locations of all entries with their indexes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &EntryLocation)> {
        (self.start..).zip(&self.locations)
    }

    /// Returns the position in `locations` of an entry after the base, or the end if there is none.
    fn position(&self, index: u64) -> usize {
        let position = usize::try_from(index.saturating_sub(self.start)).unwrap_or(usize::MAX);
        position.min(self.locations.len())
    }

    /// Returns the first entries of `indexes` that fit in `max_bytes`, but at least one, each as
    /// its index and location.
    pub(super) fn locations(
        &self,
        indexes: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<(u64, EntryLocation)>, StorageError> {
        if indexes.start < self.start {
            return Err(StorageError::Compacted { first: self.start });
        }

        let skip = self.position(indexes.start);
        let locations = indexes.zip(self.locations.iter().skip(skip).copied());
        Ok(take_bytes(locations, max_bytes, |(_, location)| location.entry_bytes()).collect())
    }

    /// Summarizes the log for a starting node, and returns the indexes of its membership changes.
    /// This index has only the locations of entries, so the caller must read these changes, and
    /// fill in `changes`.
    pub(crate) fn recovered(&self, metadata: &Metadata) -> (Recovered, Vec<u64>) {
        // Find the first entry of each term.
        let mut terms: Vec<LogId> = Vec::new();
        for (index, location) in self.iter() {
            if terms.last().is_none_or(|run| run.term != location.term) {
                terms.push(LogId { term: location.term, index });
            }
        }

        let base = metadata.base.clone();
        let last = match self.locations.back() {
            Some(location) => LogId { term: location.term, index: self.last() },
            None => base.log_id,
        };
        let recovered = Recovered {
            identity: metadata.identity,
            base,
            hard_state: metadata.hard_state,
            last,
            terms,
            changes: Vec::new(),
            bytes: self.locations.iter().map(EntryLocation::entry_bytes).sum(),
            dropped_bytes: 0,
        };

        let changes = self.iter().filter(|(_, location)| location.is_change);
        (recovered, changes.map(|(index, _)| index).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Base;

    #[test]
    fn compacted_index_needs_no_memory() {
        let mut index = Index::default();
        let entry = |index| Entry::application(LogId { term: 1, index }, b"");
        let entries = (1..=1_000).map(entry).collect();
        index.apply(&WriteBatch { entries, ..WriteBatch::default() }, 0, 1);
        let base = Base { log_id: LogId { term: 1, index: 1_000 }, ..Base::default() };
        let compaction = WriteBatch { compact_to: Some(base), ..WriteBatch::default() };
        assert_eq!(index.removed_by(&compaction).count(), 1_000);
        index.apply(&compaction, 0, 1);
        index.shrink();
        assert_eq!(index.locations.capacity(), 0);
    }
}
