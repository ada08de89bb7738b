//! Which voters know that the membership is committed.
//!
//! A change takes effect on each server when it learns the commit. A server that still has
//! `(1 2 3 4)` instead of `(1 2 3)` may need the vote of 4. The cluster therefore tolerates the
//! failures that the new membership promises only after a quorum of it has stored the commit.

use super::Core;
use super::witness::State;
use crate::common::id::RaftId;
use crate::transport::{RaftKind, RaftMessage};

/// The other members that have stored the commit of a membership. This stays true in later terms.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// The entry of the membership.
    index: u64,
    members: Vec<RaftId>,
}

impl Core {
    /// Records the commit index in the response of a member.
    pub(super) fn note_confirmation(&mut self, from: RaftId, message: &RaftMessage) {
        let index = self.membership().index;
        let is_response =
            matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse);
        if !is_response || message.commit < index {
            return;
        }

        // Confirmations of an earlier membership no longer count.
        if self.confirmations.index != index {
            self.confirmations = Confirmations { index, members: Vec::new() };
        }
        let members = &mut self.confirmations.members;
        if !members.contains(&from) && self.engine.progress(from).is_some() {
            members.push(from);
        }
    }

    /// Returns whether a quorum of the voters has stored the commit of the membership. Only the
    /// leader learns this.
    pub(crate) fn is_membership_confirmed(&self) -> bool {
        let membership = self.membership();
        // The witness counts while its record is solo, because it then elects no other server.
        let solo_witness = match membership.witness() {
            Some(id) if matches!(self.witness_state(), State::Solo { .. }) => Some(id),
            _ => None,
        };

        let has_confirmed =
            |id| Some(id) == solo_witness || self.has_confirmed(id, membership.index);
        self.is_membership_durable() && membership.has_majority(has_confirmed)
    }

    /// Returns whether every voter has stored the commit of the membership, so that none returns to
    /// an earlier one.
    pub(crate) fn is_membership_confirmed_by_all(&self) -> bool {
        let membership = self.membership();
        let mut voters = membership.voters().map(|voter| voter.id.to_raft());
        self.is_membership_durable()
            && !membership.is_joint()
            && voters.all(|id| self.has_confirmed(id, membership.index))
    }

    /// Returns whether a member has stored the commit of a membership. This server always counts,
    /// so the caller must also check
    /// [`is_membership_durable`](super::Engine::is_membership_durable).
    fn has_confirmed(&self, id: RaftId, membership_index: u64) -> bool {
        let Confirmations { index, members, .. } = &self.confirmations;
        id == self.raft_id() || (*index == membership_index && members.contains(&id))
    }
}
