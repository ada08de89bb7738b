//! Entries of the log, and positions.
//!
//! The log, the consensus engine and the messages between them count entries. The application, the
//! operators and the driver count positions: each command has its own. `src/core` converts between
//! them.
//!
//! In version 1 of kontiki's data, an entry has one command, and its index is the position. From
//! [`Version::BATCHES`](super::version::Version::BATCHES) on, it can have several. Each entry then
//! takes [`Positions::PER_ENTRY`] positions. Its last command has the last one, the command before
//! it the one before, and so on.

use super::id::LogId;

/// The index of an entry in the log.
///
/// Only `src/core`, `src/storage` and `src/membership` use plain numbers and [`LogId`] for entries.
/// Elsewhere, these are positions, so that the compiler finds a forgotten conversion.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct EntryIndex(pub(crate) u64);

impl EntryIndex {
    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Commands with consecutive positions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Run {
    pub(crate) first: LogId,
    pub(crate) count: u32,
}

impl Run {
    pub(crate) fn positions(self) -> impl Iterator<Item = LogId> {
        let Self { first, count } = self;
        let indexes = (0..count).map(move |offset| first.index.saturating_add(offset.into()));
        indexes.map(move |index| LogId { index, ..first })
    }
}

/// Converts between entries and positions.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Positions {
    /// The last entry whose position is its index. `None` if this is true for all entries.
    batches_after: Option<u64>,
}

impl Positions {
    /// The number of positions of an entry, and the maximum number of its commands. It is part of
    /// the log format and must not change.
    pub(crate) const PER_ENTRY: u64 = 4_096;

    pub(crate) fn new(batches_after: Option<u64>) -> Self {
        Self { batches_after }
    }

    /// Returns the position of an entry, which is that of its last command.
    pub(crate) fn of(self, entry: EntryIndex) -> u64 {
        match self.batches_after {
            Some(after) if entry.0 > after => {
                let batches = entry.0 - after;
                after.saturating_add(batches.saturating_mul(Self::PER_ENTRY))
            }
            _ => entry.0,
        }
    }

    /// Like [`of`](Self::of), with the term.
    pub(crate) fn of_id(self, entry: LogId) -> LogId {
        LogId { term: entry.term, index: self.of(EntryIndex(entry.index)) }
    }

    /// Returns the entry of the command with a position.
    pub(crate) fn entry(self, position: u64) -> EntryIndex {
        match self.batches_after {
            Some(after) if position > after => {
                let batches = (position - after).div_ceil(Self::PER_ENTRY);
                EntryIndex(after + batches)
            }
            _ => EntryIndex(position),
        }
    }

    /// Like [`entry`](Self::entry), with the term.
    pub(crate) fn entry_id(self, position: LogId) -> LogId {
        LogId { term: position.term, index: self.entry(position.index).0 }
    }

    /// Returns whether this entry can have several commands.
    pub(crate) fn may_be_batch(self, entry: EntryIndex) -> bool {
        self.batches_after.is_some_and(|after| entry.0 > after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_unique_and_increase() {
        let positions = Positions::new(Some(7));
        let mut last = 0;
        for entry in (1..=10).map(EntryIndex) {
            let end = positions.of(entry);
            let commands = if positions.may_be_batch(entry) { Positions::PER_ENTRY } else { 1 };
            for position in end + 1 - commands..=end {
                assert_eq!(position, last + 1);
                assert_eq!(positions.entry(position), entry);
                last = position;
            }
        }
        assert_eq!(last, 7 + 3 * Positions::PER_ENTRY);
        let first = Positions::default();
        assert_eq!((first.of(EntryIndex(9)), first.entry(9)), (9, EntryIndex(9)));
    }

    #[test]
    fn extreme_numbers_do_not_overflow() {
        for after in [0, 7, u64::MAX - 1, u64::MAX] {
            let positions = Positions::new(Some(after));
            for number in [0, 1, u64::MAX / 2, u64::MAX - 1, u64::MAX] {
                assert!(positions.of(EntryIndex(number)) >= number);
                assert!(positions.entry(number).0 <= number);
            }
        }
    }
}
