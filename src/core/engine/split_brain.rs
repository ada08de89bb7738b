//! Stops a leader that hears from another leader of its own term.
//!
//! Raft excludes this unless a vote was forgotten: by an old image of a disk, or by an old copy of
//! the object of a witness. The engine ignores such messages, so both leaders would acknowledge
//! writes indefinitely. The server must not return as a follower either. Its entries have the same
//! terms and indexes as those of the other leader, so the two different logs would seem to match.
//!
//! A healthy leader never stops here. Only an elected server sends appends, heartbeats and
//! snapshots, and they name the term of its election. A late or repeated one therefore has an
//! earlier term, and the driver drops those of other clusters and groups, and for other receivers.

use super::Engine;
use super::inspect::Inspection;
use crate::error::StopReason;
use crate::storage::HardState;

impl Engine {
    /// Judges a message of another leader of a term in which this server has led.
    pub(super) fn inspect_other_leader(&self, from: u64) -> Inspection {
        // A removed server, for example one that a recovery has left behind, must not stop the
        // cluster. It learns of its removal when it connects, and then rejects all requests.
        match self.history.current().removal(from.into()) {
            Some(_) => Inspection::Outdated,
            None => Inspection::SplitBrain,
        }
    }

    /// Stops the engine, and plans the write that forbids further starts.
    pub(super) fn stop_for_split_brain(&mut self) {
        let raft = &self.raw.raft;
        let (term, commit) = (raft.term, raft.raft_log.committed);
        let state = HardState { term, vote: SPLIT_BRAIN, commit };
        self.writes.add(self.writes.last_taken, Vec::new(), Some(state));
        self.writes.must_sync();
        self.has_split_brain = true;
        self.stop_reason = Some(StopReason::DataLoss(describe(term)));
    }
}

/// Returns an error if a server has stopped because of split brain. A recovery replaces the vote.
pub(crate) fn check_split_brain(state: HardState) -> Result<(), String> {
    if state.vote == SPLIT_BRAIN { Err(describe(state.term)) } else { Ok(()) }
}

fn describe(term: u64) -> String {
    format!(
        "split brain: this server and another one have both led in term {term}; \
         choose the data that survives, run `kontiki data recover` on that server, \
         and `kontiki data reset` on all others"
    )
}

/// The vote in the hard state after split brain. In this place, every log store keeps it, and it
/// moves with the log. Earlier releases take it for the id of a server.
const SPLIT_BRAIN: u64 = u64::from_le_bytes(*b"KTKSPLIT");
