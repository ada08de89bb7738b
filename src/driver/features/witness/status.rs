//! Derives and publishes the status of the witness.

use std::mem::discriminant;

use super::Witnessing;
use super::operation::is_voter;
use crate::common::id::RaftId;
use crate::core::witness::{Record, State, WitnessVote};
use crate::driver::context::NodeContext;
use crate::membership::{Member, WitnessStatus};
use crate::results::event::EventKind;

impl Witnessing {
    /// Publishes the status of the witness, and since when this leader has committed without the
    /// other server (solo). Records an event if the variant of the status has changed, but not if
    /// only the text of an error has.
    pub(super) fn update_status(&mut self, node: &NodeContext) {
        let new_status =
            if is_voter(node) { self.status_of_voter(node) } else { self.status_of_learner(node) };
        let is_solo = matches!(node.core.witness_state(), State::Solo { .. });
        if self.status == new_status && self.solo_since.is_some() == is_solo {
            return;
        }

        if !is_solo {
            self.solo_since = None;
        } else if self.solo_since.is_none() {
            self.solo_since = Some(node.env.runtime.wall_clock());
        }
        let old_status = std::mem::replace(&mut self.status, new_status);
        node.shared.status.publish(|state, status| {
            state.witness.clone_from(&self.status);
            status.alone_since = self.solo_since;
            // Notify the watchers of the status.
            true
        });

        if let Some(new_status) = &self.status
            && old_status.as_ref().map(discriminant) != Some(discriminant(new_status))
        {
            node.shared.record(EventKind::Witness(new_status.clone()));
        }
    }

    /// Returns whether a quorum can count on the vote of the witness.
    pub(crate) fn vote_availability(&self, node: &NodeContext) -> WitnessVote {
        match &self.status {
            Some(WitnessStatus::Ready) => WitnessVote::Available,
            // A solo leader keeps its quorum without further operations on the store.
            Some(status) if status.cannot_vote() && self.solo_since.is_none() => {
                let witness = node.shared.with_state(|state| state.membership.witness());
                witness.map_or(WitnessVote::Uncertain, WitnessVote::Unavailable)
            }
            _ => WitnessVote::Uncertain,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.status == Some(WitnessStatus::Ready)
    }

    /// A learner needs no store, so it repeats what the leader reports.
    fn status_of_learner(&self, node: &NodeContext) -> Option<WitnessStatus> {
        node.core.membership().witness()?;
        let is_ready = self.sharing.reported_readiness(node)?;
        Some(if is_ready { WitnessStatus::Ready } else { WitnessStatus::NotReady })
    }

    /// Returns the status that a voter shows, or `None` if there is no witness to report on.
    fn status_of_voter(&self, node: &NodeContext) -> Option<WitnessStatus> {
        let members = node.core.membership();
        if node.env.config.witness.is_none() {
            return members.has_witness().then_some(WitnessStatus::NotConfigured);
        }
        if members.witness().is_none() && !members.wants_witness() {
            let is_pair = members.voters().count() == 2;
            return is_pair.then_some(WitnessStatus::Removed);
        }

        let Some(problem) = &self.health.problem else {
            return Some(self.status_with_healthy_store(node));
        };
        let reason = problem.reason().to_owned();
        if problem.needs_new_object() {
            Some(WitnessStatus::Lost { reason })
        } else {
            Some(WitnessStatus::Unreachable { reason })
        }
    }

    /// Returns whether the witness (the tiebreaker object of two servers) is ready for a failover,
    /// or else the first reason why not. Called on a voter that knows of no problem with the store.
    fn status_with_healthy_store(&self, node: &NodeContext) -> WitnessStatus {
        // While this leader commits without the other server, that server cannot take over.
        let state = node.core.witness_state();
        if matches!(state, State::Solo { .. }) {
            return WitnessStatus::Alone;
        }

        // This is `None` on a follower, and until the leader has found out.
        let see_same_object = self.voters_see_same_object(node);
        if see_same_object == Some(false) {
            return WitnessStatus::NotShared { server: other_voter(node) };
        }

        // The witness must be in the membership. If it refuses its vote to this server, report the
        // server for which it waits.
        let Some(witness) = node.core.membership().witness() else {
            return WitnessStatus::NotAdded;
        };
        if let Some(record) = node.core.witness_refusal() {
            return WitnessStatus::Waits { server: awaited_server(node, &record) };
        }

        // `Ready` tells an operator that a restart is safe. A server that restarts before its
        // network share is mounted may find a stale copy of the object's first record. To reject
        // that copy, it must have saved the number of a later record.
        if !self.numbers.rejects_first_record(witness) {
            return WitnessStatus::NotReady;
        }

        let leader_sees_ready =
            matches!(state, State::InSync { .. }) && see_same_object == Some(true);
        if leader_sees_ready || self.follower_sees_ready(node, witness) {
            WitnessStatus::Ready
        } else {
            WitnessStatus::NotReady
        }
    }

    /// Returns whether both voters see the same object in the store, or `None` if that is unknown.
    /// Only the leader checks this, also for a new witness that it has not added yet.
    fn voters_see_same_object(&self, node: &NodeContext) -> Option<bool> {
        if !node.core.is_leader() {
            return None;
        }
        let witness = node.core.membership().witness().or_else(|| self.exchange.successor())?;
        self.sharing.is_shared(node, witness)
    }

    fn follower_sees_ready(&self, node: &NodeContext, witness: RaftId) -> bool {
        !node.core.is_leader()
            && self.sharing.has_found(witness)
            && self.sharing.reported_readiness(node) == Some(true)
    }
}

/// Returns the name of the server that has the entries for which the witness refuses its vote.
fn awaited_server(node: &NodeContext, record: &Record) -> String {
    if !record.is_solo || record.server == Some(node.core.raft_id()) {
        return other_voter(node);
    }
    let member = record.server.and_then(|id| node.core.membership().by_raft_id(id));
    member.map_or_else(|| "the server that was removed last".to_owned(), Member::label)
}

fn other_voter(node: &NodeContext) -> String {
    let voter = node.core.membership().voters().find(|voter| voter.id != node.env.id);
    voter.map(Member::label).unwrap_or_default()
}
