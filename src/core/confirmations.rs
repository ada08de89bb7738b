//! Which voters know that the membership is committed.
//!
//! A change takes effect on each server when it learns the commit. Until then, it counts the old
//! voters, and may need the vote of a removed server. The cluster therefore tolerates the failures
//! that the new membership promises only after a majority of its voters has stored the commit.

use super::{Core, Outgoing};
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
        if !is_response(message) || message.commit < index {
            return;
        }
        if self.confirmations.index != index {
            self.confirmations = Confirmations { index, members: Vec::new() };
        }
        let members = &mut self.confirmations.members;
        if !members.contains(&from) && self.raw.raft.prs().get(from).is_some() {
            members.push(from);
        }
    }

    /// Informs the leader as soon as the commit of a change is durable. The next heartbeat would be
    /// later, and a leader that has removed itself sends none.
    pub(super) fn confirm_change(&mut self, index: u64) {
        let leader = self.leader();
        if leader != raft::INVALID_ID && leader != self.raft_id() {
            let (kind, term) = (RaftKind::HeartbeatResponse, self.term());
            let message = RaftMessage { kind, term, commit: index, ..RaftMessage::default() };
            self.writes.then_send(Outgoing { to: leader, message });
        }
    }

    /// Lowers the commit index in a response, so that it confirms no change that this server could
    /// forget in a restart.
    pub(super) fn limit_confirmation(&self, message: &mut RaftMessage) {
        if !is_response(message) {
            return;
        }
        let next_change = self.raw.store().changes_after(self.ready_to_apply).next();
        let max = match self.is_membership_durable() {
            true => next_change.map_or(u64::MAX, |change| change.index - 1),
            false => 0,
        };
        message.commit = message.commit.min(max);
    }

    /// Returns whether a majority of the voters has stored the commit of the membership. Only its
    /// leader learns this.
    pub(crate) fn is_membership_confirmed(&self) -> bool {
        let (membership, Confirmations { index, members }) =
            (self.membership(), &self.confirmations);
        let has_confirmed =
            |id| id == self.raft_id() || *index == membership.index && members.contains(&id);
        self.is_membership_durable() && membership.has_majority(has_confirmed)
    }
}

fn is_response(message: &RaftMessage) -> bool {
    matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse)
}
