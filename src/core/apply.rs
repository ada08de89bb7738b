//! Passes committed entries to the state machine, one job at a time.

use std::ops::{Range, RangeInclusive};

use super::Core;
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Positions};
use crate::common::version::Version;
use crate::membership::Membership;
use crate::storage::{Entry, SnapshotMeta};

/// Entries to apply. Entries in `missing` come first and must be read from the log.
#[derive(Debug)]
pub(crate) struct ApplyJob {
    pub(crate) missing: Range<EntryIndex>,
    pub(crate) entries: Vec<Entry>,
    /// The memberships that these entries put into force, if the state machine must learn them.
    pub(crate) memberships: Vec<Membership>,
    pub(crate) positions: Positions,
    /// The first position.
    pub(crate) first: u64,
    /// The last position.
    pub(crate) last: LogId,
}

impl Core {
    /// Returns the next committed entries for the state machine, as many as one job may have, or
    /// `None` if it has nothing to apply now. The previous job must be complete.
    pub(crate) fn take_apply(&mut self) -> Option<ApplyJob> {
        let previous_index = self.applying;
        let first_index = previous_index + 1;
        let last_applicable = self.engine.applicable();
        if first_index > last_applicable || self.is_installing() {
            return None;
        }

        let (on_disk, entries) = self.select_entries(first_index, last_applicable);
        let last_index = match entries.last() {
            Some(entry) => entry.log_id().index,
            None => on_disk.end - 1,
        };
        let last_term = self.engine.log().term_of(last_index).unwrap_or_default();

        // An entry can contain several commands. The state machine numbers each command, so `first`
        // and `last` are such numbers (positions) instead of log indexes.
        let job = ApplyJob {
            missing: EntryIndex(on_disk.start)..EntryIndex(on_disk.end),
            entries,
            memberships: self.reported_memberships(first_index..=last_index),
            positions: self.positions,
            first: self.positions.of(EntryIndex(previous_index)) + 1,
            last: self.positions.of_id(LogId { term: last_term, index: last_index }),
        };
        self.applying = last_index;
        Some(job)
    }

    /// Selects the entries of one job, from `first_index` up to at most `last_applicable`. Returns
    /// a range to read from disk, and entries from memory. Exactly one of the two is empty.
    fn select_entries(&self, first_index: u64, last_applicable: u64) -> (Range<u64>, Vec<Entry>) {
        let backlog = usize::try_from(last_applicable - first_index + 1).unwrap_or(usize::MAX);
        let max_end = first_index + self.limits.max_apply_entries.cap(backlog) as u64;
        let mut entries = self.engine.log().entries_to_apply(first_index..max_end);

        // If earlier entries are only on disk, this job reads and applies just those. The entries
        // in memory wait for a later job.
        let first_cached = entries.first().map_or(max_end, |entry| entry.log_id().index);
        let mut on_disk = first_index..first_cached;
        if !on_disk.is_empty() {
            entries.clear();
            on_disk = self.limit_read(on_disk);
        }
        (on_disk, entries)
    }

    /// Lets the next job begin after a stored snapshot, which the state machine loads in place of
    /// the entries before it. Returns `false` until these are committed and durable: unlike an
    /// installation, this keeps the log.
    pub(crate) fn skip_to_snapshot(&mut self, meta: &SnapshotMeta) -> bool {
        let entry = self.positions.entry(meta.log_id.index).0;
        if entry > self.engine.applicable() || self.is_installing() {
            return false;
        }

        self.applying = entry;
        let compact_to = 0;
        self.step(|engine| engine.handle_snapshot_taken(meta.clone(), entry, compact_to));
        true
    }

    /// Returns the last position that the state machine has applied, or is about to apply.
    pub(crate) fn applying(&self) -> u64 {
        self.positions.of(EntryIndex(self.applying))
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
        let from_entry = self.positions.entry(from).0;
        let to_entry = self.positions.entry(to).0;
        self.engine.count_commands(from_entry, to_entry, commands);
    }

    /// Returns the new memberships in a range of entries that the state machine must learn.
    fn reported_memberships(&self, entries: RangeInclusive<u64>) -> Vec<Membership> {
        // Before this version, servers of older releases would not inform their state machines, so
        // the states would differ.
        let is_reported = |new: &&Membership| new.version().kontiki >= Version::TIME;
        let changes = self.engine.status().history.changes(entries);
        changes.filter(is_reported).filter(|new| !self.is_recovery_change(new)).cloned().collect()
    }

    /// Returns whether a disaster recovery has made this change, at a position that the old cluster
    /// may have used. The state machine learns the result from an entry after the skip instead.
    fn is_recovery_change(&self, new: &Membership) -> bool {
        self.must_skip_ahead() && self.engine.log().term_of(new.index) == Some(self.term())
    }

    /// Halves a range of entries until one job may read it from disk, or only one entry is left.
    fn limit_read(&self, entries: Range<u64>) -> Range<u64> {
        let Range { start, mut end } = entries;
        while end - start > 1 && self.is_long_read(start - 1, end - 1) {
            end = start + (end - start) / 2;
        }
        start..end
    }

    /// Returns whether the entries after `after`, up to and including `last`, are too many for one
    /// apply job if they must be read. Snapshots, reads and the shutdown wait for its end.
    ///
    /// The node does not know the number of commands in the entries of an earlier process. The
    /// limit on their size also limits this number.
    fn is_long_read(&self, after: u64, last: u64) -> bool {
        let log = self.engine.log();
        self.limits.max_apply_entries.is_exceeded(log.commands.between(after, last))
            || self.limits.max_apply_read_bytes.is_exceeded(log.sizes.between(after, last))
    }
}
