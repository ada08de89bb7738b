//! What a node needs from the core to sleep: a core without ticks that uses little memory.

use super::Core;

impl Core {
    /// Returns whether nothing is in progress: all entries are durable and applied, and this server
    /// has not promised to elect no other leader.
    pub(crate) fn is_settled(&self) -> bool {
        let (raft, log) = (&self.raw.raft, &self.raw.raft.raft_log);
        let last = log.last_index();
        [log.persisted, log.committed, self.applied.index].iter().all(|at| *at == last)
            && !self.is_writing()
            && self.installing.is_none()
            && self.pending_change.is_none()
            && self.changes_done.is_empty()
            && !self.membership().is_joint()
            && raft.lead_transferee.is_none()
            && self.reads_in_engine() == 0
            && !self.promises.is_bound()
            && !self.has_new_commit()
    }

    /// Stops the clock of the engine for a number of ticks: a leader sends no heartbeats, and
    /// another server does not campaign. Zero ends the pause.
    pub(crate) fn pause(&mut self, ticks: usize) {
        self.paused_ticks = ticks;
    }

    /// Continues after a number of missed ticks. They count as time without a leader, so that a
    /// follower votes for a new one at once. Before it campaigns itself, it still waits for the
    /// random part of its timeout.
    pub(crate) fn wake(&mut self, missed_ticks: usize) {
        if !self.is_leader() {
            let elapsed = &mut self.raw.raft.election_elapsed;
            *elapsed = elapsed.saturating_add(missed_ticks).min(self.election_ticks);
        }
    }

    /// Lets this follower campaign at the next tick.
    pub(crate) fn campaign_soon(&mut self) {
        // The timeout is always below this.
        self.raw.raft.election_elapsed = 2 * self.election_ticks;
    }

    /// Sends a heartbeat to every member if this server leads.
    pub(crate) fn contact_members(&mut self) {
        self.guarded(|node| node.raw.ping());
    }

    /// Returns whether the log has many entries before the newest snapshot, and these are larger
    /// than the snapshot.
    pub(crate) fn has_long_log(&self) -> bool {
        let store = self.raw.store();
        let (base, snapshot) = (store.base().index, store.snapshot_index());
        let snapshot_bytes = store.snapshot_meta().map_or(0, |meta| meta.size_bytes);
        snapshot.saturating_sub(base) > MAX_OLD_ENTRIES
            && store.sizes().between(base, snapshot) > snapshot_bytes
    }

    /// Removes the entries up to the newest snapshot from the log, except those that a reachable
    /// follower still needs.
    pub(crate) fn compact_log(&mut self) {
        let at = self.raw.store().snapshot_index().min(self.applied.index);
        if at <= self.raw.store().base().index {
            return;
        }
        let mut catching_up = std::mem::take(&mut self.catching_up);
        catching_up.retain(|peer, _| self.is_reachable(*peer));
        self.catching_up = catching_up;
        let to = self.compaction_index(at, 0).min(self.replicated_to_reachable());
        self.guarded(|node| node.compact(to));
    }

    /// Frees the memory that only a node with traffic needs. The core must be
    /// [settled](Self::is_settled).
    pub(crate) fn free_memory(&mut self) {
        self.raw.mut_store().free_memory();
        let raft = &mut self.raw.raft;
        raft.raft_log.unstable.entries.shrink_to_fit();
        raft.msgs.shrink_to_fit();
        self.sends.shrink_to_fit();
    }

    /// Returns the last index that every reachable follower has acknowledged.
    fn replicated_to_reachable(&self) -> u64 {
        if !self.is_leader() {
            return u64::MAX;
        }
        let progress = self.raw.raft.prs().iter();
        let reachable = progress.filter(|(peer, _)| self.is_reachable(**peer));
        reachable.map(|(_, progress)| progress.matched).min().unwrap_or_default()
    }
}

/// The number of entries before the newest snapshot that a node keeps for a failed server while it
/// sleeps. The log store needs about 40 bytes of memory for each.
const MAX_OLD_ENTRIES: u64 = 500;
