//! The beginning of batches, which are entries with several commands.
//!
//! The change that activates them is the last entry whose position is its index. So the position of
//! a later entry is known only when this change is committed.

use bytes::Bytes;

use super::Core;
use super::engine::Proposal;
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Positions, Run};
use crate::membership::Membership;
use crate::state::batch::Batch;
use crate::storage::EntryKind;

impl Core {
    /// Like [`handle_proposal`](Self::handle_proposal), but short commands share entries if the
    /// version of the cluster permits it. Returns the positions of all commands.
    ///
    /// The internal entry `first` precedes them in the same messages. It needs batches.
    pub(crate) fn handle_commands(
        &mut self,
        first: Option<Bytes>,
        kind: EntryKind,
        commands: Vec<Bytes>,
    ) -> Option<Vec<Run>> {
        let count = |commands: &[Bytes]| u32::try_from(commands.len()).unwrap_or(u32::MAX);
        if self.positions == Positions::default() {
            // Envelopes need a later version than batches, so no correct server sends one now.
            if kind.is_envelope() {
                return None;
            }
            let count = count(&commands);
            return self.handle_proposal(kind, commands).map(|first| vec![Run { first, count }]);
        }
        let (mut entries, mut counts) = (Proposal::default(), Vec::new());
        let skipped = u64::from(first.is_some());
        first.into_iter().for_each(|first| entries.push(EntryKind::System, first));
        let (mut rest, max_commands) = (&commands[..], &self.limits.max_entry_commands);
        while let Some(command) = rest.first() {
            let max = if kind.is_command() { max_commands.cap(rest.len()) } else { 1 };
            let shared = Batch::first_of(&rest[..max], self.max_append_bytes);
            let (next, later) = rest.split_at(shared.max(1));
            match next {
                [_] if !kind.is_envelope() => entries.push(kind, command.clone()),
                _ => entries.push(EntryKind::System, Batch::encode(kind, next.iter().map(Some))),
            }
            counts.push(count(next));
            rest = later;
        }
        let entry = self.step(|engine| engine.propose(entries))?;
        let runs = (entry.index + skipped..).zip(counts).map(|(index, count)| {
            let last = self.positions.of(EntryIndex(index));
            let first = LogId { term: entry.term, index: last - u64::from(count - 1) };
            Run { first, count }
        });
        Some(runs.collect())
    }

    /// Returns whether the log has the change that activates batches, but this change is not
    /// committed yet. The positions of later commands are unknown until then.
    pub(crate) fn awaits_batches(&self) -> bool {
        self.positions == Positions::default() && self.beginning_of_batches().is_some()
    }

    /// Learns how positions follow from entries, as soon as the change is committed. It may be in
    /// force only later, because this server has not stored it yet.
    pub(super) fn update_positions(&mut self) {
        if self.positions == Positions::default()
            && !self.is_installing()
            && let Some(index) = self.beginning_of_batches()
            && index <= self.engine.status().committed
        {
            self.positions = Positions::new(Some(index));
        }
    }

    /// Returns the index of the change that activates batches, if the log has it.
    pub(super) fn beginning_of_batches(&self) -> Option<u64> {
        let current = self.membership();
        if current.batches_after.is_some() {
            return current.batches_after;
        }
        let mut newest: Option<Membership> = None;
        for (index, record) in self.engine.log().records_after(current.index) {
            let before = newest.as_ref().unwrap_or(current);
            if let Some(after) = before.after(record.as_ref(), index) {
                if after.batches_after.is_some() {
                    return after.batches_after;
                }
                newest = Some(after);
            }
        }
        None
    }
}
