//! The beginning of batches, which are entries with several commands.
//!
//! The change that activates them is the last entry whose position is its index. So the position of
//! a later entry is known only when this change is committed.

use bytes::Bytes;

use super::Core;
use super::engine::NewEntries;
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Positions, Run};
use crate::membership::Membership;
use crate::state::batch::Batch;
use crate::storage::EntryKind;

impl Core {
    /// Appends commands to the log as the leader. Returns `None` and has no effect if this node
    /// cannot propose them.
    ///
    /// Small commands share a log entry (a batch) if the version of the cluster permits it. Each
    /// command therefore has a number of its own, its position. The result lists the positions of
    /// all commands, as runs of consecutive ones.
    ///
    /// `internal_entry` is appended before the commands, and replicated in the same messages. It is
    /// ignored while batches are not active.
    pub(crate) fn handle_commands(
        &mut self,
        internal_entry: Option<Bytes>,
        kind: EntryKind,
        commands: Vec<Bytes>,
    ) -> Option<Vec<Run>> {
        if !self.are_batches_active() {
            return self.propose_without_batches(kind, commands);
        }

        let mut new_entries = NewEntries::default();
        let mut entries_before_commands = 0;
        if let Some(data) = internal_entry {
            new_entries.push(EntryKind::System, data);
            entries_before_commands = 1;
        }
        let commands_per_entry = self.pack_commands(&mut new_entries, kind, &commands);
        let first_entry = self.step(|engine| engine.propose(new_entries))?;

        // The position of an entry is that of its last command, so count back to the first one.
        let entry_indexes = first_entry.index + entries_before_commands..;
        let runs = entry_indexes.zip(commands_per_entry).map(|(index, count)| {
            let last_position = self.positions.of(EntryIndex(index));
            let first_position = last_position - u64::from(count - 1);
            Run { first: LogId { term: first_entry.term, index: first_position }, count }
        });
        Some(runs.collect())
    }

    /// Returns whether the log has the change that activates batches, but this change is not
    /// committed yet. The positions of later commands are unknown until then.
    pub(crate) fn awaits_batches(&self) -> bool {
        !self.are_batches_active() && self.beginning_of_batches().is_some()
    }

    /// Switches to the positions of batches as soon as the change that activates them is committed.
    /// The change may come into force only later, because this server has not stored it yet.
    pub(super) fn update_positions(&mut self) {
        if !self.are_batches_active()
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

        // Replay the changes that are in the log, but not in force yet.
        let mut newest: Option<Membership> = None;
        for (index, record) in self.engine.log().records_after(current.index) {
            let before = newest.as_ref().unwrap_or(current);
            let Some(after) = before.after(record.as_ref(), index) else { continue };
            if after.batches_after.is_some() {
                return after.batches_after;
            }
            newest = Some(after);
        }
        None
    }

    /// Appends each command as an entry of its own.
    fn propose_without_batches(
        &mut self,
        kind: EntryKind,
        commands: Vec<Bytes>,
    ) -> Option<Vec<Run>> {
        // Envelopes need a later version than batches, so no correct server sends one now.
        if kind.is_envelope() {
            return None;
        }

        let count = u32::try_from(commands.len()).unwrap_or(u32::MAX);
        let first = self.handle_entries(kind, commands)?;
        Some(vec![Run { first, count }])
    }

    /// Packs commands into as few new entries as the limits permit. Returns the number of
    /// commands in each new entry.
    fn pack_commands(
        &self,
        new_entries: &mut NewEntries,
        kind: EntryKind,
        commands: &[Bytes],
    ) -> Vec<u32> {
        let mut commands_per_entry = Vec::new();
        let mut remaining = commands;
        while !remaining.is_empty() {
            // Internal entries and large commands never share an entry.
            let max_commands = if kind.is_command() {
                self.limits.max_entry_commands.cap(remaining.len())
            } else {
                1
            };
            let fitting_count = Batch::first_of(&remaining[..max_commands], self.max_append_bytes);
            let (batch, rest) = remaining.split_at(fitting_count.max(1));

            // A single command is stored as it is, unless it is an envelope (a command with values
            // that its proposer has added). Envelopes always use the encoding of a batch.
            match batch {
                [command] if !kind.is_envelope() => new_entries.push(kind, command.clone()),
                _ => {
                    new_entries.push(EntryKind::System, Batch::encode(kind, batch.iter().map(Some)))
                }
            }
            commands_per_entry.push(u32::try_from(batch.len()).unwrap_or(u32::MAX));
            remaining = rest;
        }
        commands_per_entry
    }

    fn are_batches_active(&self) -> bool {
        self.positions != Positions::default()
    }
}
