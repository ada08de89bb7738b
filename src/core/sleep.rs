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

    /// Sends a heartbeat to every member if this server leads.
    pub(crate) fn contact_members(&mut self) {
        self.step(Engine::send_heartbeats);
    }
}
