//! Estimates the size of a range of entries without storing a number for each entry.

use std::collections::VecDeque;

/// The total size of the log at some of its indexes.
///
/// Entries between two of these indexes are assumed to have equal sizes. The size of a range is
/// therefore wrong by at most [`SPACING_BYTES`], except for entries that existed when the node
/// started.
#[derive(Debug)]
pub(crate) struct Sizes {
    /// Never empty. The first element is the base of the log, the last one is the last entry.
    totals: VecDeque<Total>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Total {
    index: u64,
    bytes: u64,
}

impl Sizes {
    /// Creates the sizes of a log that starts after `base` and whose entries take `bytes` in total.
    pub(super) fn new(base: u64, last: u64, bytes: u64) -> Self {
        let mut totals = VecDeque::from([Total { index: base, bytes: 0 }]);
        if last > base {
            totals.push_back(Total { index: last, bytes });
        }
        Self { totals }
    }

    /// Adds the next entry.
    pub(super) fn append(&mut self, bytes: u64) {
        let last = self.totals[self.totals.len() - 1];
        let next = Total { index: last.index + 1, bytes: last.bytes + bytes };

        // The new total replaces the last one while it is close enough to the one before that.
        let len = self.totals.len();
        if len >= 2 && next.bytes - self.totals[len - 2].bytes <= SPACING_BYTES {
            self.totals.pop_back();
        }
        self.totals.push_back(next);
    }

    /// Removes the entries starting at `from`.
    pub(super) fn truncate(&mut self, from: u64) {
        let end = Total { index: from - 1, bytes: self.total(from - 1) };
        let old_len = self.totals.len();
        while self.totals.back().is_some_and(|total| total.index >= from) {
            self.totals.pop_back();
        }

        // The last total must belong to the new last entry.
        let is_shortened = self.totals.len() < old_len;
        if is_shortened && self.totals.back().is_none_or(|last| *last != end) {
            self.totals.push_back(end);
        }
    }

    /// Removes the entries up to `to`.
    pub(super) fn compact(&mut self, to: u64) {
        let base = Total { index: to, bytes: self.total(to) };
        while self.totals.front().is_some_and(|total| total.index <= to) {
            self.totals.pop_front();
        }
        self.totals.push_front(base);
    }

    /// Drops spare capacity.
    pub(super) fn free_memory(&mut self) {
        self.totals.shrink_to_fit();
    }

    /// Returns the size of all entries.
    pub(super) fn sum(&self) -> u64 {
        self.totals[self.totals.len() - 1].bytes - self.totals[0].bytes
    }

    /// Returns the size of the entries after `from`, up to and including `to`.
    pub(super) fn between(&self, from: u64, to: u64) -> u64 {
        self.total(to).saturating_sub(self.total(from))
    }

    /// Returns the first index such that the entries after it, up to `to`, take at most
    /// `max_bytes`. Returns the base if this is true for the whole log.
    pub(super) fn first_within(&self, to: u64, max_bytes: u64) -> u64 {
        let base = self.totals[0].index;
        let Some(min_total) = self.total(to).checked_sub(max_bytes) else { return base };

        // Find the known totals around `min_total`, and interpolate between them.
        let next = self.totals.partition_point(|total| total.bytes < min_total);
        if next == 0 {
            return base;
        }
        let start = self.totals[next - 1];
        let Some(end) = self.totals.get(next) else { return to };
        let share =
            Fraction { numerator: min_total - start.bytes, denominator: end.bytes - start.bytes };
        start.index + share.of(end.index - start.index).min(to - start.index)
    }

    /// Returns the size of all entries up to `index`, relative to an arbitrary start.
    fn total(&self, index: u64) -> u64 {
        let next = partition_near_ends(&self.totals, |total| total.index <= index);
        if next == 0 {
            return self.totals[0].bytes;
        }
        let start = self.totals[next - 1];
        let Some(end) = self.totals.get(next) else { return start.bytes };
        if index == start.index {
            return start.bytes;
        }

        // Interpolate between the known totals around `index`.
        let share =
            Fraction { numerator: index - start.index, denominator: end.index - start.index };
        start.bytes + share.of(end.bytes - start.bytes)
    }
}

/// Like [`VecDeque::partition_point`], but needs no search for a result at the beginning or near
/// the end. Each turn asks for such entries: the snapshot, and the applied, committed and last one.
pub(super) fn partition_near_ends<T>(items: &VecDeque<T>, is_before: impl Fn(&T) -> bool) -> usize {
    if let Some(later) = items.iter().rev().take(3).position(&is_before) {
        return items.len() - later;
    }
    match items.iter().take(2).position(|item| !is_before(item)) {
        Some(point) => point,
        None => items.partition_point(is_before),
    }
}

/// A fraction between 0 and 1.
struct Fraction {
    numerator: u64,
    denominator: u64,
}

impl Fraction {
    /// Returns this fraction of `whole`, rounded up.
    fn of(self, whole: u64) -> u64 {
        let product = u128::from(whole) * u128::from(self.numerator);
        let part = product.div_ceil(u128::from(self.denominator.max(1)));
        u64::try_from(part).unwrap_or(whole)
    }
}

/// Maximum size of the entries between two known totals.
const SPACING_BYTES: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sizes of entries 1 to 1,000, where entry `n` takes `100 * n` bytes, and all
    /// totals.
    fn known() -> (Sizes, Vec<u64>) {
        let mut sizes = Sizes::new(0, 0, 0);
        let mut totals = vec![0];
        for index in 1..=1_000 {
            sizes.append(index * 100);
            totals.push(totals[totals.len() - 1] + index * 100);
        }
        (sizes, totals)
    }

    #[test]
    fn size_error_is_less_than_the_spacing() {
        let (mut sizes, totals) = known();
        assert!(sizes.totals.len() < 1_000);
        let check_accuracy = |sizes: &Sizes, range: std::ops::Range<usize>| {
            for (from, to) in range.clone().zip(range.rev()).filter(|(from, to)| from < to) {
                let (known, real) =
                    (sizes.between(from as u64, to as u64), totals[to] - totals[from]);
                assert!(
                    known.abs_diff(real) <= 2 * SPACING_BYTES,
                    "{from} to {to}: {known}, {real}"
                );
                let first = sizes.first_within(to as u64, real);
                let kept = totals[to] - totals[usize::try_from(first).unwrap().min(to)];
                assert!(kept <= real + 2 * SPACING_BYTES, "{from} to {to}: {first}");
            }
        };
        check_accuracy(&sizes, 0..1_001);
        sizes.truncate(901);
        sizes.compact(300);
        check_accuracy(&sizes, 300..901);
        assert_eq!(sizes.between(900, 2_000), 0);
        assert_eq!(sizes.totals[0].index, 300);
    }

    #[test]
    fn recovered_entries_have_the_average_size() {
        let mut sizes = Sizes::new(100, 200, 1_000_000);
        assert_eq!(sizes.between(100, 150), 500_000);
        assert_eq!(sizes.first_within(200, 300_000), 170);
        sizes.append(1_000_000);
        assert_eq!(sizes.between(190, 201), 1_100_000);
        assert_eq!(sizes.first_within(201, 0), 201);
        assert_eq!(sizes.first_within(201, 5_000_000), 100);
    }
}
