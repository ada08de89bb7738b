//! Converts between positions and entries. Servers report positions, but their logs and messages
//! contain entries. `docs/formats.md` describes how both belong together.

use kontiki::storage::{Entry, WriteBatch};
use kontiki::{LogId, Membership, NodeId};

use super::{Checker, State};
use crate::log::is_batch;

impl Checker {
    /// Records the position of the state that a durable state machine has kept.
    pub(crate) fn kept_state(&self, at: LogId) {
        let mut state = self.lock();
        state.sometimes("a durable state machine kept its state");
        if state.position(state.entry_index_of(at.index)) != at.index {
            state.sometimes("a durable state had a part of an entry");
        }
    }
}

impl State {
    /// Returns the entry that contains a committed position.
    pub(super) fn entry_index_of(&self, position: u64) -> u64 {
        match self.batches_after {
            Some(after) if position > after => after + (position - after).div_ceil(PER_ENTRY),
            _ => position,
        }
    }

    /// Like [`Self::entry_index_of`], with the term.
    pub(super) fn entry_id(&self, position: LogId) -> LogId {
        LogId { index: self.entry_index_of(position.index), ..position }
    }

    /// Like [`Self::entry_index_of`], for the commit index of a status. Returns `None` in the short
    /// time before [`Self::learn_position_mapping`].
    pub(super) fn reported_entry(&self, position: u64) -> Option<u64> {
        let is_known = self.batches_after.is_some()
            || self.raises.first().is_none_or(|(index, _)| position < *index);
        is_known.then(|| self.entry_index_of(position))
    }

    /// Returns the last position of a committed entry.
    pub(super) fn position(&self, entry: u64) -> u64 {
        match self.batches_after {
            Some(after) if entry > after => after + (entry - after) * PER_ENTRY,
            _ => entry,
        }
    }

    /// Records entries with several commands, and the changes that permit them.
    pub(super) fn record_entries(&mut self, batch: &WriteBatch) {
        for entry in &batch.entries {
            if is_batch(entry) {
                self.sometimes("an entry had several commands");
            }
            self.envelopes.follow(entry);
            if entry.is_change() {
                let after = || Membership::after_change(entry.payload().clone());
                self.logged_members.entry(entry.log_id()).or_insert_with(after);
            }
            if entry.is_change() && version_after(entry) >= Some(BATCHES_VERSION) {
                self.raises.insert((entry.log_id().index, entry.log_id().term));
            }
        }
    }

    /// Learns the last entry whose position is its index, as soon as a server has stored that it is
    /// committed. No server may apply later entries before.
    pub(super) fn learn_position_mapping(&mut self, id: NodeId) {
        if self.batches_after.is_some() {
            return;
        }
        let Some(disk) = self.disks.get(&id) else { return };

        let is_committed = |(index, term): &&(u64, u64)| {
            *index <= disk.commit && disk.term_at(*index) == Some(*term)
        };
        self.batches_after = self.raises.iter().find(is_committed).map(|(index, _)| *index);
    }
}

/// Returns the version of kontiki's data after a change of the membership.
pub(super) fn version_after(change: &Entry) -> Option<u32> {
    let number = |offset: usize| {
        let bytes = change.payload().get(offset..offset + 4)?;
        Some(u32::from_le_bytes(bytes.try_into().ok()?))
    };
    // The number of steps comes first. Each step has nine bytes, and so has the part of the
    // membership before its version.
    let steps = usize::try_from(number(0)?).ok()?;
    number(4 + 9 * steps + 9)
}

/// The first version of kontiki's data in which an entry can have several commands.
const BATCHES_VERSION: u32 = 2;
/// The number of positions of each entry.
const PER_ENTRY: u64 = 4_096;
