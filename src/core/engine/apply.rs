//! Processes committed entries, and decides which of them the state machine may apply.

use raft::eraftpb::{self, EntryType};

use super::Engine;

impl Engine {
    /// Lets the entries up to `index` leave the memory.
    pub(crate) fn handle_applied(&mut self, index: u64) {
        self.applied = index;
        self.guarded(|_| {});
    }

    /// Returns the last entry that the state machine may apply.
    pub(crate) fn applicable(&self) -> u64 {
        if self.batches_barrier > self.durable
            && let Some(after) = self.history.current().batches_after
        {
            return self.ready_to_apply.min(after);
        }
        self.ready_to_apply
    }

    /// Processes entries that are committed and durable on this node.
    ///
    /// Configuration changes take effect in the engine now, in order and exactly once. All other
    /// entries wait for the state machine.
    ///
    /// The commit of a change is written to disk before the change is reported. An operator may
    /// shut a removed server down after the report. If this node forgot the commit in a restart, it
    /// might need the vote of that server to elect a leader.
    pub(super) fn process_committed(&mut self, committed: &[eraftpb::Entry], number: u64) {
        for entry in committed {
            if entry.entry_type != EntryType::EntryNormal {
                self.apply_change(entry);
                if self.stop_reason.is_some() {
                    // The state machine must not see later entries.
                    return;
                }
                self.writes.add(number, Vec::new(), None);
                self.writes.must_sync();
                self.change_barrier = number;
                self.confirm_change(entry.index);
            }
            if self.history.current().batches_after == Some(entry.index) {
                self.batches_barrier = number;
            }
            self.ready_to_apply = entry.index;
            self.check_pending_change(entry.index, number);
        }
        if !committed.is_empty() {
            self.advance_engine(self.ready_to_apply);
        }
    }

    /// Lets the engine count the entries up to `index` as applied, although the state machine may
    /// be far behind. Until then, it accepts no further change, stays in a joint configuration, and
    /// does not campaign.
    fn advance_engine(&mut self, index: u64) {
        let last = self.raw.raft.raft_log.last_index();
        self.raw.advance_apply_to(index);
        if self.raw.raft.raft_log.last_index() > last {
            // The engine appends the entry that leaves the joint configuration, but does not send
            // it to the followers.
            self.raw.raft.bcast_append();
        }
    }
}
