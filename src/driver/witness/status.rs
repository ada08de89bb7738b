//! Derives and publishes the status of the witness.

use std::mem::discriminant;

use super::Witnessing;
use super::operation::is_voter;
use crate::common::id::RaftId;
use crate::core::witness::{Record, State, WitnessVote};
use crate::driver::context::NodeContext;
use crate::membership::WitnessStatus;
use crate::results::event::EventKind;

impl Witnessing {
    /// Derives and publishes the status. Records an event if the variant has changed, but not if
    /// only the text of an error has.
    pub(super) fn update_status(&mut self, node: &NodeContext) {
        let new =
            if is_voter(node) { self.status_of_voter(node) } else { self.status_of_learner(node) };
        let is_solo = matches!(node.core.witness_state(), State::Solo { .. });
        if (&self.status, self.solo_since.is_some()) == (&new, is_solo) {
            return;
        }
        let now = || node.env.runtime.wall_clock();
        self.solo_since = is_solo.then(|| self.solo_since.unwrap_or_else(now));
        let old = std::mem::replace(&mut self.status, new);
        node.shared.status.publish(|state, status| {
            state.witness.clone_from(&self.status);
            status.alone_since = self.solo_since;
            true
        });
        if let Some(new) = &self.status
            && old.as_ref().map(discriminant) != Some(discriminant(new))
        {
            node.shared.record(EventKind::Witness(new.clone()));
        }
    }

    /// Returns whether a quorum can count on the vote of the witness.
    pub(in crate::driver) fn vote_availability(&self, node: &NodeContext) -> WitnessVote {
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

    fn status_of_voter(&self, node: &NodeContext) -> Option<WitnessStatus> {
        let (core, members) = (&node.core, node.core.membership());
        if node.env.config.witness.is_none() {
            return members.has_witness().then_some(WitnessStatus::NotConfigured);
        }
        let witness = members.witness();
        if witness.is_none() && !members.wants_witness() {
            return (members.voters().count() == 2).then_some(WitnessStatus::Removed);
        }
        if let Some(problem) = &self.health.problem {
            let reason = problem.reason().to_owned();
            return Some(match problem.needs_new_object() {
                true => WitnessStatus::Lost { reason },
                false => WitnessStatus::Unreachable { reason },
            });
        }
        let id = witness.or_else(|| self.exchange.successor());
        let is_shared = id.and_then(|id| self.sharing.is_shared(node, id));
        let (state, is_shared) = (core.witness_state(), is_shared.filter(|_| core.is_leader()));
        Some(match (state, witness, core.witness_refusal()) {
            (State::Solo { .. }, ..) => WitnessStatus::Alone,
            _ if is_shared == Some(false) => WitnessStatus::NotShared { server: other_voter(node) },
            (_, None, _) => WitnessStatus::NotAdded,
            (.., Some(record)) => WitnessStatus::Waits { server: awaited_server(node, &record) },
            // `Ready` tells an operator that a restart is safe. A server that restarts before its
            // share is mounted needs a stored number to recognize an old copy of the object.
            (_, Some(id), _) if !self.numbers.rejects_first_record(id) => WitnessStatus::NotReady,
            (State::InSync { .. }, ..) if is_shared == Some(true) => WitnessStatus::Ready,
            (_, Some(id), _) if self.follower_sees_ready(node, id) => WitnessStatus::Ready,
            _ => WitnessStatus::NotReady,
        })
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
    member.map_or("the server that was removed last", |member| member.label()).to_owned()
}

fn other_voter(node: &NodeContext) -> String {
    let other = node.core.membership().voters().find(|voter| voter.id != node.env.id);
    other.map(|other| other.label().to_owned()).unwrap_or_default()
}
