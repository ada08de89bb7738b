//! Which voters know that the membership is committed.
//!
//! A change takes effect on each server when it learns the commit. A server that still has
//! `(1 2 3 4)` instead of `(1 2 3)` may need the vote of 4. The cluster therefore tolerates the
//! failures that the new membership promises only after a majority of it has stored the commit.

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
    /// The term and the membership with which this server follows a leader, and for how many ticks.
    followed: ((u64, u64), u64),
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
        if self.confirmations.index != index {
            self.confirmations = Confirmations { index, ..Confirmations::default() };
        }
        let members = &mut self.confirmations.members;
        if !members.contains(&from) && self.engine.progress(from).is_some() {
            members.push(from);
        }
    }

    /// Returns whether a majority of the voters has stored the commit of the membership. Only its
    /// leader learns this.
    pub(crate) fn is_membership_confirmed(&self) -> bool {
        let (membership, Confirmations { index, members, .. }) =
            (self.membership(), &self.confirmations);
        // While the record is solo, the witness elects no other server.
        let witness = membership.witness();
        let witness = witness.filter(|_| matches!(self.witness_state(), State::Solo { .. }));
        let has_stored = |id| *index == membership.index && members.contains(&id);
        let has_confirmed = |id| id == self.raft_id() || Some(id) == witness || has_stored(id);
        self.is_membership_durable() && membership.has_majority(has_confirmed)
    }

    /// Counts a tick for [`Self::is_membership_known_to_quorum`].
    pub(super) fn tick_confirmations(&mut self) {
        let now = (self.term(), self.membership().index);
        let (before, ticks) = self.confirmations.followed;
        let continues = before == now && self.leader().is_some();
        self.confirmations.followed = (now, if continues { ticks.saturating_add(1) } else { 0 });
    }

    /// Like [`Self::is_membership_confirmed`], on any server. A follower that is no quorum together
    /// with its leader concludes it when the leader has kept its quorum since the commit.
    pub(crate) fn is_membership_known_to_quorum(&self) -> bool {
        if self.is_leader() {
            return self.is_membership_confirmed();
        }
        let (membership, leader) = (self.membership(), self.leader());
        let ((_, index), ticks) = self.confirmations.followed;
        leader.is_some() && membership.has_majority(|id| Some(id) == leader || id == self.raft_id())
            || index == membership.index
                && ticks > TIMEOUTS_OF_CUT_LEADER * self.health().election_ticks()
    }

    /// Returns whether every voter has stored the commit of the membership, so that none returns to
    /// an earlier one.
    pub(crate) fn is_membership_confirmed_by_all(&self) -> bool {
        let (membership, Confirmations { index, members, .. }) =
            (self.membership(), &self.confirmations);
        let has_stored =
            |id| id == self.raft_id() || *index == membership.index && members.contains(&id);
        self.is_membership_durable()
            && !membership.is_joint()
            && membership.voters().all(|voter| has_stored(voter.id.to_raft()))
    }
}

/// A leader without a quorum steps down within two election timeouts, and its followers notice that
/// within two more.
const TIMEOUTS_OF_CUT_LEADER: u64 = 4;
