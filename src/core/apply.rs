//! Passes committed entries to the state machine, one job at a time.

use std::ops::Range;

use super::Core;
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Positions};
use crate::common::version::Version;
use crate::membership::Membership;
use crate::storage::Entry;

/// Entries to apply. Entries in `missing` come first and must be read from the log.
#[derive(Debug)]
pub(crate) struct ApplyJob {
    pub(crate) missing: Range<EntryIndex>,
    pub(crate) entries: Vec<Entry>,
    /// The results of the changes among them of which the state machine is informed.
    pub(crate) memberships: Vec<Membership>,
    pub(crate) positions: Positions,
    /// The first position.
    pub(crate) first: u64,
    /// The last position.
    pub(crate) last: LogId,
}

impl Core {
    /// Returns entries to apply, up to the limits. The previous job must be complete.
    pub(crate) fn take_apply(&mut self) -> Option<ApplyJob> {
        let (from, end) = (self.applying + 1, self.engine.applicable() + 1);
        if from >= end || self.is_installing() {
            return None;
        }
        let pending = usize::try_from(end - from).unwrap_or(usize::MAX);
        let end = from + self.limits.max_apply_entries.cap(pending) as u64;
        let mut entries = self.engine.log().entries_to_apply(from..end);
        let mut cached_from = entries.first().map_or(end, |entry| entry.log_id().index);
        if cached_from > from {
            // Entries that are not in memory are read first. The next job contains the others.
            entries.clear();
            while cached_from - from > 1 && self.is_long_read(from - 1, cached_from - 1) {
                cached_from = from + (cached_from - from) / 2;
            }
        }
        let last = entries.last().map_or(cached_from - 1, |entry| entry.log_id().index);
        let first = self.positions.of(EntryIndex(self.applying)) + 1;
        self.applying = last;
        let term = self.engine.log().term_of(last).unwrap_or_default();
        let missing = EntryIndex(from)..EntryIndex(cached_from);
        // Older servers would not inform their state machines, so the states would differ.
        let is_reported = |new: &&Membership| new.version().kontiki >= Version::TIME;
        let changes = self.engine.status().history.changes(from..=last);
        let memberships = changes.filter(is_reported).cloned().collect();
        let (positions, last) = (self.positions, self.positions.of_id(LogId { term, index: last }));
        Some(ApplyJob { missing, entries, memberships, positions, first, last })
    }

    /// Records that the state machine has applied all entries up to `applied`.
    pub(crate) fn handle_applied(&mut self, applied: LogId) {
        self.applied = self.positions.entry_id(applied);
        let index = self.applied.index;
        self.step(|engine| engine.handle_applied(index));
    }

    /// Records that the entries between two positions contain this number of commands. The core
    /// does not know this for entries of an earlier process.
    pub(crate) fn count_commands(&mut self, from: u64, to: u64, commands: u64) {
        let [from, to] = [from, to].map(|position| self.positions.entry(position).0);
        self.engine.count_commands(from, to, commands);
    }

    /// Returns whether the entries after `after`, up to and including `last`, are too many for one
    /// apply job if they must be read. Snapshots, reads and the shutdown wait for its end.
    ///
    /// The node does not know the number of commands in the entries of an earlier process. The
    /// limit on their size also limits this number.
    fn is_long_read(&self, after: u64, last: u64) -> bool {
        let (store, limits) = (self.engine.log(), &self.limits);
        limits.max_apply_entries.is_exceeded(store.commands.between(after, last))
            || limits.max_apply_read_bytes.is_exceeded(store.sizes.between(after, last))
    }
}
