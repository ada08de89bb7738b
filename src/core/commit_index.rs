//! When followers learn the commit index.
//!
//! The engine alone sends each new commit index in a message of its own. Under load, the next
//! entries follow at once, and their messages contain it, too.

use super::{Core, Engine};

impl Core {
    /// Records that other servers wait until they can apply all entries that the log has now.
    pub(crate) fn note_awaited_commit(&mut self) {
        // A snapshot that is being installed is committed, but not in the log yet.
        self.awaited_commit = self.engine.log().last().max(self.engine.status().committed);
    }

    /// Sends the commit index to the followers.
    pub(crate) fn announce_commit(&mut self) {
        self.step(Engine::announce_commit);
    }

    /// Returns whether this server leads and has not sent its commit index to the followers.
    pub(crate) fn has_new_commit(&self) -> bool {
        self.is_leader() && self.engine.status().announced < self.engine.status().committed
    }

    /// Returns whether other servers wait for the new commit index.
    pub(crate) fn is_commit_awaited(&self) -> bool {
        self.has_new_commit() && self.engine.status().announced < self.awaited_commit
    }
}
