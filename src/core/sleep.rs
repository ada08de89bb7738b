//! What an idle node needs from the core to sleep: a core without ticks that uses little memory.

use super::{Core, Engine};

impl Core {
    /// Returns whether nothing is in progress: all entries are durable and applied, and this server
    /// has not promised to elect no other leader.
    pub(crate) fn is_settled(&self) -> bool {
        let status = self.engine.status();
        let last = self.engine.log().last();
        let is_log_processed =
            status.stored == last && status.committed == last && self.applied.index == last;

        is_log_processed
            && self.engine.is_idle()
            && !self.membership().is_joint()
            && !status.promises.is_bound()
            && !self.has_new_commit()
    }

    /// Stops the clock of the engine for a number of ticks: a leader sends no heartbeats, and
    /// another server does not campaign. Zero ends the pause.
    pub(crate) fn pause(&mut self, ticks: usize) {
        self.engine.pause(ticks);
    }

    /// Continues after a number of missed ticks. They count as time without a leader, so that a
    /// follower votes for a new one at once. Before it campaigns itself, it still waits for the
    /// random part of its timeout.
    pub(crate) fn wake(&mut self, missed_ticks: usize) {
        self.engine.wake(missed_ticks);
    }

    /// Lets this follower campaign at the next tick.
    pub(crate) fn campaign_soon(&mut self) {
        self.engine.campaign_soon();
    }

    /// Sends a heartbeat to every member if this server leads.
    pub(crate) fn contact_members(&mut self) {
        self.step(Engine::send_heartbeats);
    }

    /// Frees the memory that only a node with traffic needs. The core must be
    /// [settled](Self::is_settled).
    pub(crate) fn free_memory(&mut self) {
        self.engine.free_memory();
    }
}
