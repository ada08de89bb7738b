//! Derives and publishes the status of the witness.

use std::mem::discriminant;

use super::Witnessing;
use super::operation::is_voter;
use crate::core::witness::{Record, State};
use crate::driver::turn::Turn;
use crate::membership::WitnessStatus;
use crate::results::event::EventKind;

impl Witnessing {
    /// Publishes and returns the status. Each new kind of status is an event, but not each reason.
    pub(super) fn publish(&self, turn: &Turn) -> Option<WitnessStatus> {
        let new =
            if is_voter(turn) { self.status_of_voter(turn) } else { self.status_of_learner(turn) };
        let is_alone = matches!(turn.core.witness_state(), State::Solo { .. });
        let (old, since) = turn.shared.status.get(|one| (one.witness.clone(), one.alone_since));
        if (&old, since.is_some()) == (&new, is_alone) {
            return new;
        }
        let since = is_alone.then(|| since.unwrap_or_else(|| turn.env.runtime.wall_clock()));
        turn.shared.announce(|status| (status.witness, status.alone_since) = (new.clone(), since));
        if let Some(new) = &new
            && old.as_ref().map(discriminant) != Some(discriminant(new))
        {
            turn.shared.record(EventKind::Witness(new.clone()));
        }
        new
    }

    /// A learner needs no store, so it repeats what the leader reports.
    fn status_of_learner(&self, turn: &Turn) -> Option<WitnessStatus> {
        turn.core.membership().witness()?;
        let is_ready = self.sharing.reported_readiness(turn)?;
        Some(if is_ready { WitnessStatus::Ready } else { WitnessStatus::NotReady })
    }

    fn status_of_voter(&self, turn: &Turn) -> Option<WitnessStatus> {
        let (core, members) = (&turn.core, turn.core.membership());
        if turn.env.config.witness.is_none() {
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
        let is_shared = id.and_then(|id| self.sharing.is_shared(turn, id));
        let (state, is_shared) = (core.witness_state(), is_shared.filter(|_| core.is_leader()));
        Some(match (state, witness, core.witness_refusal()) {
            (State::Solo { .. }, ..) => WitnessStatus::Alone,
            _ if is_shared == Some(false) => WitnessStatus::NotShared { server: other_voter(turn) },
            (_, None, _) => WitnessStatus::NotAdded,
            (.., Some(record)) => WitnessStatus::Waits { server: awaited_server(turn, &record) },
            // `Ready` tells an operator that a restart is safe. A server that restarts before its
            // share is mounted needs a stored number to recognize an old copy of the object.
            (_, Some(id), _) if !self.numbers.rejects_first_record(id) => WitnessStatus::NotReady,
            (State::InSync { .. }, ..) if is_shared == Some(true) => WitnessStatus::Ready,
            (_, Some(id), _) if self.is_ready_for_follower(turn, id) => WitnessStatus::Ready,
            _ => WitnessStatus::NotReady,
        })
    }

    fn is_ready_for_follower(&self, turn: &Turn, witness: u64) -> bool {
        !turn.core.is_leader()
            && self.sharing.has_found(witness)
            && self.sharing.reported_readiness(turn) == Some(true)
    }
}

/// Returns the name of the server that has the entries for which the witness refuses its vote.
fn awaited_server(turn: &Turn, record: &Record) -> String {
    if !record.is_solo || record.server == turn.core.raft_id() {
        return other_voter(turn);
    }
    let member = turn.core.membership().by_raft_id(record.server);
    member.map_or("the server that was removed last", |member| member.label()).to_owned()
}

fn other_voter(turn: &Turn) -> String {
    let other = turn.core.membership().voters().find(|voter| voter.id != turn.env.id);
    other.map(|other| other.label().to_owned()).unwrap_or_default()
}
