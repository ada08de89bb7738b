//! Processes committed entries, and decides which of them the state machine may apply.

use raft::eraftpb::{self, EntryType};

use super::Engine;

/// How far the state machine has got in the log, and how far it may go.
pub(super) struct ApplyProgress {
    /// The last entry that the state machine has applied.
    applied_index: u64,
    /// The last entry that is committed and durable.
    ready_index: u64,
}

impl ApplyProgress {
    pub(super) fn new(applied_index: u64) -> Self {
        Self { applied_index, ready_index: applied_index }
    }

    /// Records that the entries up to `index` are committed and durable.
    pub(super) fn mark_ready(&mut self, index: u64) {
        self.ready_index = index;
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.applied_index
    }

    pub(super) fn ready_index(&self) -> u64 {
        self.ready_index
    }
}

impl Engine {
    /// Records that the entries up to `index` are applied, so that the cache can evict them.
    pub(in crate::core) fn handle_applied(&mut self, index: u64) {
        self.apply.applied_index = index;
        self.collect_output();
    }

    /// Returns the last entry that the state machine may apply.
    pub(in crate::core) fn applicable(&self) -> u64 {
        if !self.barriers.is_batches_start_durable()
            && let Some(last_before_batches) = self.history.current().batches_after
        {
            return self.apply.ready_index.min(last_before_batches);
        }
        self.apply.ready_index
    }

    /// Processes entries that are committed and durable on this node. `ready_number` identifies the
    /// `Ready` (a batch of output from raft-rs) that contains them.
    ///
    /// Configuration changes take effect in the engine now, in order and exactly once. All other
    /// entries wait for the state machine.
    pub(super) fn process_committed(&mut self, committed: &[eraftpb::Entry], ready_number: u64) {
        for entry in committed {
            let is_change = entry.entry_type != EntryType::EntryNormal;
            if is_change {
                self.apply_change(entry);
                if self.stop_reason.is_some() {
                    // The state machine must not see later entries.
                    return;
                }

                // Fsync the new commit index, with an otherwise empty write, before the change is
                // reported. An operator may shut a removed server down after the report. If this
                // node forgot the commit in a restart, it might need the vote of that server to
                // elect a leader.
                self.writes.add(ready_number, Vec::new(), None);
                self.writes.must_sync();
                self.barriers.note_membership(ready_number);
                self.confirm_change(entry.index);
            }

            // The change that permits entries with several commands (batches) also changes how
            // commands are numbered. Later entries are applied only when its commit is durable, or
            // a restarted server could not tell how far its stored state has got.
            if self.history.current().batches_after == Some(entry.index) {
                self.barriers.note_batches_start(ready_number);
            }

            self.apply.mark_ready(entry.index);
            self.check_pending_change(entry.index, ready_number);
        }

        if !committed.is_empty() {
            self.advance_engine(self.apply.ready_index);
        }
    }

    /// Lets the engine count the entries up to `index` as applied, although the state machine may
    /// be far behind. While a change is not applied, the engine accepts no further change, stays in
    /// a joint configuration, and does not campaign.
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
