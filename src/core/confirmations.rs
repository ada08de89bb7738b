//! Which voters know that the membership is committed.
//!
//! A change takes effect on each server when it learns the commit. A server that still has
//! `(1 2 3 4)` instead of `(1 2 3)` may need the vote of 4. The cluster therefore tolerates the
//! failures that the new membership promises only after a majority of it has stored the commit.

use super::Core;
use super::witness::State;
use crate::transport::{RaftKind, RaftMessage};

/// The other members that have stored the commit of a membership. This stays true in later terms.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// The entry of the membership.
    index: u64,
    members: Vec<u64>,
}

impl Core {
    /// Records the commit index in the response of a member.
    pub(super) fn note_confirmation(&mut self, from: u64, message: &RaftMessage) {
        let index = self.membership().index;
        let is_response =
            matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse);
        if !is_response || message.commit < index {
            return;
        }
        if self.confirmations.index != index {
            self.confirmations = Confirmations { index, members: Vec::new() };
        }
        let members = &mut self.confirmations.members;
        if !members.contains(&from) && self.engine.progress(from).is_some() {
            members.push(from);
        }
    }

    /// Returns whether a majority of the voters has stored the commit of the membership. Only its
    /// leader learns this.
    pub(crate) fn is_membership_confirmed(&self) -> bool {
        let (membership, Confirmations { index, members }) =
            (self.membership(), &self.confirmations);
        // While the record is solo, the witness elects no other server.
        let witness = membership.witness();
        let witness = witness.filter(|_| matches!(self.witness_state(), State::Solo { .. }));
        let has_stored = |id| *index == membership.index && members.contains(&id);
        let has_confirmed = |id| id == self.raft_id() || Some(id) == witness || has_stored(id);
        self.is_membership_durable() && membership.has_majority(has_confirmed)
    }

    /// Returns whether every voter has stored the commit of the membership, so that none returns to
    /// an earlier one.
    pub(crate) fn is_membership_confirmed_by_all(&self) -> bool {
        let (membership, Confirmations { index, members }) =
            (self.membership(), &self.confirmations);
        let has_stored =
            |id| id == self.raft_id() || *index == membership.index && members.contains(&id);
        self.is_membership_durable()
            && !membership.is_joint()
            && membership.voters().all(|voter| has_stored(voter.id.raft_id()))
    }
}
