//! Confirms the read of a follower with its own request, which saves the round of heartbeats.
//!
//! A read index must cover each command that was acknowledged before the read began. The commit
//! index of a leader that has committed in its term T does, unless a later term had a leader by
//! then. ReadIndex excludes this with a quorum that was still in T after the read began.
//!
//! The follower puts its term into the request after its reads have begun, and the leader receives
//! the request even later. If both are in T, and together a quorum, they are that proof: a later
//! leader needs the vote of one of them, and a server that has voted in a later term never returns
//! to T. No clock is involved.
//!
//! The request may have been delayed for any time, so it says nothing about reads that began after
//! it was sent. It therefore confirms no other request, and extends no lease.

use super::Core;
use crate::common::id::RaftId;

impl Core {
    /// Returns the read index for a request that `follower` has sent directly to this leader in
    /// `term`, or `None` if the request needs the usual round of ReadIndex heartbeats.
    ///
    /// The request shows that the follower was still in this term after its read began. If the two
    /// servers are a quorum, no later leader can have existed by then, so heartbeats are needless.
    pub(crate) fn short_read(&self, follower: RaftId, term: u64) -> Option<u64> {
        if !self.can_serve() || term != self.term() {
            return None;
        }

        // Other servers may already use the quorums of a change that this one has not applied.
        let membership = self.membership();
        let is_changing = membership.is_joint()
            || self.engine.log().changes_after(membership.index).next().is_some();
        if is_changing || membership.witness().is_some() || self.transfer_target().is_some() {
            return None;
        }

        // The follower must have read its term after the read began. Only releases that also send
        // health reports guarantee that, and a custom transport may admit any release.
        if !self.health().has_reported(follower) {
            return None;
        }

        let is_voter = membership.voters().any(|voter| voter.id.to_raft() == follower);
        if !is_voter {
            return None;
        }
        let is_quorum = membership.has_majority(|id| id == follower || id == self.raft_id());
        is_quorum.then(|| self.commit())
    }
}
