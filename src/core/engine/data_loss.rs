//! Stops a server that has detected data loss, and remembers this across restarts.
//!
//! A supervisor restarts the server. If it has lost entries, it would then elect a leader that
//! lacks them. If the others have lost entries, their leader could replace the only copy.
//!
//! Split brain is the third case: a leader hears from another leader of its own term. Raft excludes
//! this unless a vote was forgotten, by an old image of a disk, or by an old copy of the object of
//! a witness. The engine ignores such messages, so both leaders would acknowledge writes
//! indefinitely. Neither may become the follower of the other, not even after a restart. Their
//! entries have the same terms and indexes, so the two different logs would seem to match.
//!
//! A healthy leader never stops here. Only an elected server sends appends, heartbeats and
//! snapshots, and they name the term of its election. A late or repeated one therefore has an
//! earlier term, and the driver drops those of other clusters and groups, and for other receivers.
//!
//! The stop and a won election are stored as special votes in the hard state. In this place, every
//! log store keeps them, they move with the log, and they concern only the cluster, server and
//! group of its identity. A recovery replaces the vote. A release that does not know such a vote
//! takes it for the id of another server, and so does not vote again in that term.

use super::Engine;
use super::inspect::Inspection;
use crate::common::id::RaftId;
use crate::error::StopReason;
use crate::membership::Membership;
use crate::storage::HardState;

/// Who has lost acknowledged data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum DataLoss {
    /// A quorum has lost commands that this server has committed.
    Others,
    /// This server has lost commands that it had acknowledged.
    Own,
    /// This server and another one have both led in one term.
    SplitBrain,
}

impl DataLoss {
    /// Returns the loss with which a server has stopped, if any.
    pub(crate) fn stored_in(state: HardState) -> Option<Self> {
        let losses = [Self::Others, Self::Own, Self::SplitBrain];
        losses.into_iter().find(|loss| loss.vote() == state.vote)
    }

    /// Says who has lost data in `term`, and what the operator of the server `id` must do.
    pub(crate) fn describe(self, term: u64, id: RaftId, membership: &Membership) -> String {
        // A leader has reported the loss, so a membership with one voter is outdated.
        let is_needed_for_quorum =
            membership.voters().count() > 1 && !membership.has_majority(|voter| voter != id);

        match self {
            Self::Others => "this server has commands that the others have lost; keep this data \
                 directory, which may be their only copy; to continue with it, stop the other \
                 servers, and run `kontiki data recover` on this one"
                .to_owned(),
            Self::Own if is_needed_for_quorum => {
                "this server has lost commands that it had acknowledged, and \
                 the others have no quorum without it; keep its data, and run \
                 `kontiki data recover` on the intact server"
                    .to_owned()
            }
            Self::Own => "this server has lost commands that it had acknowledged; only if the \
                 others have a quorum and a leader without it, run `kontiki data reset` on this \
                 one; otherwise, keep its data, and run `kontiki data recover` on an intact server"
                .to_owned(),
            Self::SplitBrain => format!(
                "split brain: this server and another one have both led in term {term}; \
                 choose the data that survives, run `kontiki data recover` on that server, \
                 and `kontiki data reset` on all others"
            ),
        }
    }

    /// Continues [`describe`](Self::describe) for a group of a `Host`.
    pub(crate) fn advice_for_host(self) -> &'static str {
        match self {
            Self::Own => {
                "; these commands affect all groups of the host, so if the others have a quorum, \
                 rather move only this replica away with `kontiki groups place`"
            }
            Self::Others | Self::SplitBrain => "; this affects all groups of the host",
        }
    }

    /// Returns the special vote that records this loss in the hard state.
    fn vote(self) -> u64 {
        u64::from_le_bytes(match self {
            Self::Others => *b"KTKAHEAD",
            Self::Own => *b"KTKLOST!",
            Self::SplitBrain => *b"KTKSPLIT",
        })
    }
}

impl Engine {
    /// Judges a message of another leader of a term in which this server has led.
    pub(super) fn inspect_other_leader(&self, from: RaftId) -> Inspection {
        // A removed server, for example one that a recovery has left behind, must not stop the
        // cluster. It learns of its removal when it connects, and then rejects all requests.
        match self.history.current().removal(from.to_node()) {
            Some(_) => Inspection::Outdated,
            None => Inspection::DataLoss(DataLoss::SplitBrain, None),
        }
    }

    /// Returns whether a disaster recovery has left the skip of positions to this node. It does not
    /// campaign until then.
    pub(crate) fn must_skip_ahead(&self) -> bool {
        self.raw.raft.vote == MUST_SKIP_AHEAD
    }

    /// Stops the engine, and plans the write that forbids further starts.
    pub(super) fn stop_for(&mut self, loss: DataLoss, evidence: Option<String>) {
        let raft = &self.raw.raft;
        let state =
            HardState { term: raft.term, vote: loss.vote(), commit: raft.raft_log.committed };
        self.writes.add(self.writes.last_taken(), Vec::new(), Some(state));
        self.writes.must_sync();

        let description = loss.describe(raft.term, self.raft_id(), self.history.current());
        let text = match evidence {
            Some(evidence) => format!("{evidence}: {description}"),
            None => description,
        };
        self.stop_reason = Some(StopReason::DataLoss(text));
    }

    /// Returns the hard state if this server has just won an election. It is written together with
    /// the first entry of the term, so it costs no fsync, and precedes all entries of this leader.
    pub(super) fn note_won_election(&mut self) -> Option<HardState> {
        let raft = &self.raw.raft;
        if !self.is_leader() || self.terms.has_won(raft.term) {
            return None;
        }

        self.terms.won = Some(raft.term);
        Some(HardState { term: raft.term, vote: raft.vote, commit: raft.raft_log.committed })
    }

    /// Replaces the vote with which this server has won by a special one. The plain vote would not
    /// show the win, because defeated candidates have voted for themselves, too.
    pub(super) fn mark_won_election(&self, state: &mut HardState) {
        if self.terms.has_won(state.term) && state.vote == self.raw.raft.id {
            state.vote = WON_ELECTION;
        }
    }
}

/// Turns the mark of a won election into the vote of the server `id` for itself. Returns the term
/// of that election, or `None` if the hard state has no such mark.
pub(crate) fn take_won_term(state: &mut HardState, id: RaftId) -> Option<u64> {
    if state.vote != WON_ELECTION {
        return None;
    }
    state.vote = id.0;
    Some(state.term)
}

/// The vote with which a disaster recovery tells the node to skip positions before it leads.
pub(crate) const MUST_SKIP_AHEAD: u64 = u64::from_le_bytes(*b"KTKSKIPS");
const WON_ELECTION: u64 = u64::from_le_bytes(*b"KTKLEADS");
