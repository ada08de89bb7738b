//! Counts the commands in a range of entries, because the settings of the log count them.

use std::collections::VecDeque;

use super::sizes::partition_near_ends;

/// The entries that contain several commands.
///
/// The node has not seen the entries that existed when it started, or that a received snapshot
/// contains. Each of them counts as one command until it is applied. Only old entries, before the
/// last snapshot, are never applied.
#[derive(Debug, Default)]
pub(crate) struct CommandCounts {
    /// Sorted by index.
    batches: VecDeque<BatchEntry>,
    /// The last entry that the node has not seen.
    last_unseen: u64,
}

/// An entry that contains several commands.
#[derive(Debug)]
struct BatchEntry {
    index: u64,
    /// How many more commands than entries the log has, up to and including this entry.
    surplus: u64,
}

impl CommandCounts {
    /// Creates the counts of a log that ends at `last`. The node has seen none of its entries.
    pub(super) fn new(last: u64) -> Self {
        Self { batches: VecDeque::new(), last_unseen: last }
    }

    /// Adds the last entry of the log.
    pub(super) fn append(&mut self, index: u64, commands: u64) {
        if commands > 1 {
            let surplus = self.surplus(index) + commands - 1;
            self.batches.push_back(BatchEntry { index, surplus });
        }

        // Without snapshots, the log grows indefinitely. Its old part needs no exact numbers, so
        // forget every second batch of the older half.
        if self.batches.len() > MAX_BATCHES {
            let mut visited = 0;
            self.batches.retain(|_| {
                visited += 1;
                visited > MAX_BATCHES / 2 || visited % 2 == 1
            });
        }
    }

    /// Records that the entries after `from`, up to `to`, contain `commands`.
    pub(super) fn correct(&mut self, from: u64, to: u64, commands: u64) {
        let missing = commands.saturating_sub(self.between(from, to));
        if missing == 0 {
            return;
        }

        // Attribute all missing commands to the entry `to`.
        let slot = self.batches.partition_point(|batch| batch.index < to);
        if self.batches.get(slot).is_none_or(|batch| batch.index > to) {
            let surplus = self.surplus(to);
            self.batches.insert(slot, BatchEntry { index: to, surplus });
        }
        for batch in self.batches.range_mut(slot..) {
            batch.surplus += missing;
        }
    }

    /// Removes the entries starting at `from`.
    pub(super) fn truncate(&mut self, from: u64) {
        while self.batches.back().is_some_and(|batch| batch.index >= from) {
            self.batches.pop_back();
        }
        self.last_unseen = self.last_unseen.min(from - 1);
    }

    /// Removes the entries up to `to`.
    pub(super) fn compact(&mut self, to: u64) {
        // Keep the last of these batches, because the remaining entries count from its surplus.
        while self.batches.get(1).is_some_and(|next| next.index <= to) {
            self.batches.pop_front();
        }
    }

    /// Drops spare capacity.
    pub(super) fn free_memory(&mut self) {
        self.batches.shrink_to_fit();
    }

    /// Returns the number of commands after the entry `from`, up to and including `to`.
    pub(super) fn between(&self, from: u64, to: u64) -> u64 {
        if from >= to { 0 } else { to - from + self.surplus(to) - self.surplus(from) }
    }

    /// Returns the last entry that counts as one command until it is applied.
    pub(super) fn last_unseen(&self) -> u64 {
        self.last_unseen
    }

    /// Returns the last entry after which at least `commands` follow, up to and including `to`.
    pub(super) fn before_last(&self, to: u64, commands: u64) -> u64 {
        // Binary search. Each entry counts as at least one command, which gives the lower bound.
        let mut low = to.saturating_sub(commands);
        let mut high = to;
        while low < high {
            let middle = high - (high - low) / 2;
            if self.between(middle, to) >= commands {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        low
    }

    /// Returns how many more commands than entries the log has, up to and including `index`.
    fn surplus(&self, index: u64) -> u64 {
        let count = partition_near_ends(&self.batches, |batch| batch.index <= index);
        if count == 0 { 0 } else { self.batches[count - 1].surplus }
    }
}

/// Maximum number of batches to remember. With more, the counts of old entries become estimates.
const MAX_BATCHES: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the counts of a log with the entries 1 to 8, of which 3, 4 and 7 are batches.
    fn known() -> CommandCounts {
        let mut counts = CommandCounts::default();
        (1..).zip([1, 1, 10, 5, 1, 1, 100, 1]).for_each(|(index, count)| {
            counts.append(index, count);
        });
        counts
    }

    #[test]
    fn ranges_contain_the_commands_of_their_entries() {
        let mut counts = known();
        assert_eq!(
            (counts.between(0, 8), counts.between(2, 3), counts.between(3, 6)),
            (120, 10, 7)
        );
        assert_eq!(counts.between(8, 8), 0);
        for (commands, entry) in [(0, 8), (1, 7), (2, 6), (101, 6), (102, 5), (120, 0), (999, 0)] {
            assert_eq!(counts.before_last(8, commands), entry, "{commands}");
        }
        counts.compact(6);
        assert_eq!((counts.between(6, 8), counts.batches.len()), (101, 2));
        counts.truncate(7);
        counts.append(7, 2);
        assert_eq!(counts.between(6, 7), 2);
    }

    /// The node learns the sizes of the entries 1 to 4 when it applies them.
    #[test]
    fn recovered_entries_are_corrected() {
        let mut counts = CommandCounts::default();
        counts.append(5, 3);
        assert_eq!(counts.between(0, 5), 7);
        counts.correct(0, 4, 20);
        counts.correct(0, 5, 23);
        assert_eq!((counts.between(0, 4), counts.between(4, 5)), (20, 3));
        counts.correct(0, 4, 21);
        assert_eq!((counts.between(0, 4), counts.between(0, 5)), (21, 24));
    }

    #[test]
    fn memory_for_a_long_log_is_limited() {
        let mut counts = CommandCounts::default();
        (1..=200_000).for_each(|index| counts.append(index, 2));
        assert!(counts.batches.len() <= MAX_BATCHES);
        assert_eq!(
            (counts.between(0, 200_000), counts.between(199_000, 200_000)),
            (400_000, 2_000)
        );
    }
}
