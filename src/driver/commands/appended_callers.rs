//! The callers whose commands are in the log, but not with the state machine yet.

use std::collections::VecDeque;

use crate::common::id::LogId;

/// Callers of type `T`, by the position of their entry.
#[derive(Debug)]
pub(crate) struct AppendedCallers<T> {
    /// Sorted by index.
    pending: VecDeque<(LogId, T)>,
    /// Callers whose index was reused by a later leader. Usually few.
    displaced: Vec<(LogId, T)>,
}

impl<T> AppendedCallers<T> {
    pub(crate) fn new() -> Self {
        Self { pending: VecDeque::new(), displaced: Vec::new() }
    }

    /// Adds a caller for the entry at `log_id`.
    pub(crate) fn register(&mut self, log_id: LogId, caller: T) {
        // Keep `pending` sorted, also if a later leader reuses an index.
        if self.pending.back().is_some_and(|(last, _)| last.index >= log_id.index) {
            let kept = self.pending.partition_point(|(position, _)| position.index < log_id.index);
            self.displaced.extend(self.pending.drain(kept..));
        }
        self.pending.push_back((log_id, caller));
    }

    /// Removes and returns all callers with an index up to `applied`, sorted by index.
    pub(crate) fn take_up_to(&mut self, applied: u64) -> Vec<(LogId, T)> {
        let count = self.pending.partition_point(|(position, _)| position.index <= applied);
        let mut taken: Vec<_> = self.pending.drain(..count).collect();
        if !self.displaced.is_empty() {
            taken.extend(self.displaced.extract_if(.., |(position, _)| position.index <= applied));
            taken.sort_by_key(|(position, _)| position.index);
        }
        taken
    }

    /// Removes and returns all callers for which `filter` returns `true`. Deadlines need not have
    /// the same order as entries, so this checks all callers.
    pub(crate) fn take_if(&mut self, filter: impl Fn(LogId, &T) -> bool) -> Vec<T> {
        let is_match = |(log_id, caller): &(LogId, T)| filter(*log_id, caller);
        if !self.pending.iter().chain(&self.displaced).any(is_match) {
            return Vec::new();
        }

        let pending = std::mem::take(&mut self.pending);
        let (taken, remaining): (Vec<_>, Vec<_>) = pending.into_iter().partition(is_match);
        self.pending = remaining.into();

        let displaced = self.displaced.extract_if(.., |entry| is_match(entry));
        taken.into_iter().chain(displaced).map(|(_, caller)| caller).collect()
    }

    /// Drops spare capacity.
    pub(crate) fn free_memory(&mut self) {
        self.pending.shrink_to_fit();
        self.displaced.shrink_to_fit();
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len() + self.displaced.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.displaced.is_empty()
    }

    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = T> {
        self.pending.drain(..).chain(self.displaced.drain(..)).map(|(_, caller)| caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    #[test]
    fn reused_index_keeps_both_callers() {
        let mut callers = AppendedCallers::new();
        callers.register(at(1, 5), "a");
        callers.register(at(1, 6), "b");
        callers.register(at(3, 6), "c");
        assert_eq!(callers.take_up_to(5), [(at(1, 5), "a")]);
        assert_eq!(callers.take_up_to(6), [(at(3, 6), "c"), (at(1, 6), "b")]);
        assert_eq!(callers.take_up_to(9), []);
    }

    #[test]
    fn expired_callers_are_removed_in_any_position() {
        let mut callers = AppendedCallers::new();
        [1, 4, 2, 3].into_iter().zip(1..).for_each(|(n, i)| callers.register(at(1, i), n));
        assert!(callers.take_if(|_, &n| n < 1).is_empty());
        assert_eq!(callers.take_if(|_, &n| n < 3), [1, 2]);
        assert_eq!(callers.take_all().collect::<Vec<_>>(), [4, 3]);
    }
}
