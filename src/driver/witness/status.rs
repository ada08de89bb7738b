//! Derives and publishes the status of the witness.

use std::mem::discriminant;

use super::Witnessing;
use crate::core::witness::State;
use crate::driver::turn::Turn;
use crate::membership::WitnessStatus;
use crate::results::event::EventKind;

impl Witnessing {
    /// Each new kind of status is an event, but not each new reason.
    pub(super) fn publish(&self, turn: &Turn) {
        let new = self.status(turn);
        let is_alone = matches!(turn.core.witness_state(), State::Open { .. });
        let (old, since) = turn.shared.status.get(|one| (one.witness.clone(), one.alone_since));
        if (&old, since.is_some()) == (&new, is_alone) {
            return;
        }
        let since = is_alone.then(|| since.unwrap_or_else(|| turn.env.runtime.wall_clock()));
        turn.shared.announce(|status| (status.witness, status.alone_since) = (new.clone(), since));
        if let Some(new) =
            new.filter(|new| old.as_ref().map(discriminant) != Some(discriminant(new)))
        {
            turn.shared.record(EventKind::Witness(new));
        }
    }

    pub(super) fn status(&self, turn: &Turn) -> Option<WitnessStatus> {
        let (core, members) = (&turn.core, turn.core.membership());
        if turn.env.config.witness.is_none() {
            return members.has_witness().then_some(WitnessStatus::NotConfigured);
        }
        let witness = members.witness();
        if witness.is_none() && !members.wants_witness() {
            return None;
        }
        let server = || {
            let other = members.voters().find(|voter| voter.id != turn.env.id);
            other.map(|other| other.label().to_owned()).unwrap_or_default()
        };
        if let Some(problem) = &self.problem {
            let reason = problem.reason().to_owned();
            return Some(match problem.is_lost() {
                true => WitnessStatus::Lost { reason },
                false => WitnessStatus::Unreachable { reason },
            });
        }
        let id = witness.or_else(|| self.successor.map(|new| new.id));
        let is_shared = id.and_then(|id| self.sharing.is_shared(turn, id));
        Some(match (core.witness_state(), is_shared.filter(|_| core.is_leader())) {
            (State::Open { .. }, _) => WitnessStatus::Alone,
            (_, Some(false)) => WitnessStatus::NotShared { server: server() },
            _ if witness.is_none() => WitnessStatus::NotAdded,
            (State::Closed { .. }, Some(true)) => WitnessStatus::Ready,
            _ if core.waits_for_partner() => WitnessStatus::Waits { server: server() },
            _ if !core.is_leader() && self.sharing.is_reported_ready(turn) => WitnessStatus::Ready,
            _ => WitnessStatus::NotReady,
        })
    }
}
