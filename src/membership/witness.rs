//! The witness as a part of the membership, and its status.
//!
//! The engine sees it as a voter. It is no [`Member`](super::Member), because it has no address and
//! no log. So nothing is sent to it, and it never leads.

use std::fmt;

use super::change::Step;
use super::{ChangeRecord, Membership, MembershipError, StepKind};
use crate::common::id::RaftId;
use crate::common::version::Version;

/// The newest witness of a cluster that has or had one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct WitnessSlot {
    /// The Raft id of the witness. Each new object in the store gets a new id.
    pub(crate) id: RaftId,
    pub(crate) state: SlotState,
    /// Whether it votes in the old half of a joint configuration.
    pub(crate) is_outgoing: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SlotState {
    Voter,
    /// It was removed, and the leader adds a new one.
    Wanted,
    /// It was removed, and only an operator brings a new one.
    Removed,
}

/// A change with which the leader adds or exchanges the witness.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WitnessStep {
    /// Activates [`Version::WITNESS`]. Earlier releases would take a change with a witness for an
    /// invalid one, so they must stop at an earlier entry.
    RaiseVersion,
    /// Removes a lost witness, so that a new one can follow.
    Vacate,
    Add(RaftId),
}

/// What a server knows about the witness; see [`Status::witness`](crate::Status::witness).
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum WitnessStatus {
    /// Both servers have all commands and can use the witness, so either one may fail.
    Ready,
    /// The cluster is degraded: this server commits without the other server. If this server
    /// fails, the cluster is down until it returns.
    #[doc(alias("degraded"))]
    Alone,
    /// The cluster has no witness yet. It needs exactly two voters that work, the setting on
    /// all servers, and a version that is not pinned.
    NotAdded,
    /// The cluster has a witness, but this server has no [store](crate::Config::witness). It cannot
    /// continue alone.
    NotConfigured,
    /// There is no leader, or it has not confirmed that both servers have all commands and can use
    /// the store.
    NotReady,
    /// The other server does not find what this leader has written.
    NotShared {
        /// The name of the other server.
        server: String,
    },
    /// The object is missing, corrupt or an old copy, or the store has ignored the condition of a
    /// replacement. While both servers work, the leader creates a new object.
    Lost {
        /// What is wrong.
        reason: String,
    },
    /// The last operation on the object has failed.
    Unreachable {
        /// The error.
        reason: String,
    },
    /// The witness does not vote for this server.
    Waits {
        /// The name of the server that may have more commands.
        server: String,
    },
    /// Two voters have a [store](crate::Config::witness), but an operator has removed the witness.
    /// A failure of either server stops the cluster.
    Removed,
}

impl WitnessStatus {
    /// Returns whether the witness would not vote for this server in an election.
    pub(crate) fn cannot_vote(&self) -> bool {
        matches!(
            self,
            Self::Lost { .. } | Self::NotConfigured | Self::Unreachable { .. } | Self::Waits { .. }
        )
    }
}

/// Describes the status and what an operator can do, without a final period.
impl fmt::Display for WitnessStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("the witness is ready"),
            Self::Alone => f.write_str(
                "degraded: this server commits alone until the other has kept up for some \
                 seconds; new commands are on one disk only",
            ),
            Self::NotAdded => f.write_str(
                "the witness is not added yet; it needs exactly two voters that work, \
                 the setting on all servers, and a version that is not pinned",
            ),
            Self::NotConfigured => {
                f.write_str("the cluster has a witness; call `.witness(…)` on this server")
            }
            Self::NotReady => f.write_str(
                "the witness is not ready until both servers have all commands \
                 and can use its store",
            ),
            Self::NotShared { server } => write!(
                f,
                "{server} does not find the object of the witness; \
                 check that both servers use the same store"
            ),
            Self::Lost { reason } => write!(f, "the witness is lost: {reason}"),
            Self::Unreachable { reason } => write!(f, "the witness is unreachable: {reason}"),
            Self::Waits { server } => write!(
                f,
                "this server waits for {server}, which may have commands that this server lacks; \
                 start it with its data, or, if that data is lost, run `kontiki data recover` here"
            ),
            Self::Removed => f.write_str(
                "the witness was removed, so both servers are needed; \
                 run `kontiki operator raft add-witness`, or remove the setting",
            ),
        }
    }
}

impl Membership {
    /// Returns whether a [witness](crate::guide::witness) votes. It is not among the
    /// [`voters`](Self::voters).
    #[must_use]
    pub fn has_witness(&self) -> bool {
        self.voting_witness().is_some()
    }

    /// Returns the witness of the new configuration.
    pub(crate) fn voting_witness(&self) -> Option<RaftId> {
        self.witness_slot.filter(|slot| slot.state == SlotState::Voter).map(|slot| slot.id)
    }

    pub(crate) fn outgoing_witness(&self) -> Option<RaftId> {
        self.witness_slot.filter(|slot| slot.is_outgoing && self.is_joint()).map(|slot| slot.id)
    }

    /// Returns the witness that votes in either half of the configuration.
    pub(crate) fn witness(&self) -> Option<RaftId> {
        self.voting_witness().or_else(|| self.outgoing_witness())
    }

    /// Returns the last witness that the cluster had, also if it was removed.
    pub(crate) fn newest_witness(&self) -> Option<RaftId> {
        self.witness_slot.map(|slot| slot.id)
    }

    /// Returns whether a leader with a store should add a witness.
    pub(crate) fn wants_witness(&self) -> bool {
        self.witness_slot.is_none_or(|slot| slot.state == SlotState::Wanted)
    }

    /// Returns whether the cluster has a witness, or gets a new one instead of a removed one.
    pub(super) fn keeps_witness(&self) -> bool {
        self.witness_slot.is_some_and(|slot| slot.state != SlotState::Removed)
    }

    /// Returns whether there are two voters that have a witness, or get a new one.
    pub(crate) fn keeps_pair(&self) -> bool {
        self.keeps_witness() && self.voters().count() == 2
    }

    /// Returns whether the members permit a new witness now.
    pub(crate) fn permits_witness(&self) -> bool {
        let may_raise = self.version.kontiki >= Version::VOTER_SLOTS
            && !self.is_version_held
            && self.all_members().all(|member| member.version.kontiki >= Version::WITNESS);
        let is_settled = !self.is_joint() && self.leaving.is_empty() && self.vacant.is_none();
        // A third server that is catching up would never be promoted.
        let is_pair = self.keeps_pair() || self.voters().count() == 2 && self.staging.is_empty();
        is_pair && is_settled && (may_raise || self.version.kontiki >= Version::WITNESS)
    }

    /// Returns the next step towards the new witness `id`.
    pub(crate) fn next_witness_step(&self, id: RaftId) -> WitnessStep {
        match self.version.kontiki < Version::WITNESS {
            true => WitnessStep::RaiseVersion,
            false if self.has_witness() => WitnessStep::Vacate,
            false => WitnessStep::Add(id),
        }
    }

    pub(crate) fn plan_witness(
        &self,
        step: WitnessStep,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        if !self.permits_witness() {
            return Err(MembershipError::InProgress);
        }
        let (mut after, mut steps) = (self.clone(), Vec::new());
        match step {
            WitnessStep::RaiseVersion => after.version.kontiki = Version::WITNESS,
            WitnessStep::Vacate => steps.extend(after.remove_witness(SlotState::Wanted)),
            WitnessStep::Add(id) => {
                if self.by_raft_id(id).is_some() {
                    return Err(MembershipError::UsedId { id: id.to_node() });
                }
                if after.has_first_autopilot() {
                    // The encoding omits the initial settings of autopilot. This forces them in,
                    // because the slot of the witness is encoded after them.
                    after.autopilot_index = 0;
                }
                after.witness_slot =
                    Some(WitnessSlot { id, state: SlotState::Voter, is_outgoing: false });
                steps.push(Step { kind: StepKind::Voter, id });
            }
        }
        self.record_of(after, steps)
    }

    /// Plans that the cluster forgets a witness that was removed.
    pub(crate) fn plan_without_witness_slot(
        &self,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        self.record_of(Self { witness_slot: None, ..self.clone() }, Vec::new())
    }

    /// Lets the leader add a new witness, if the last one was removed.
    pub(super) fn want_witness(&mut self) -> Result<(), MembershipError> {
        // After `RemoveWithWitness`, the second server may not have returned yet.
        let is_waiting = self.keeps_witness() && self.voters().count() == 1;
        if self.voters().count() != 2 && !is_waiting {
            return Err(MembershipError::WitnessNeedsPair);
        }
        if let Some(slot) =
            self.witness_slot.as_mut().filter(|slot| slot.state == SlotState::Removed)
        {
            slot.state = SlotState::Wanted;
        }
        Ok(())
    }

    /// Gives the slot a `state` without a vote. Returns the step that removes the voter from the
    /// Raft engine, unless the witness had no vote.
    pub(super) fn remove_witness(&mut self, state: SlotState) -> Option<Step> {
        let id = self.voting_witness();
        self.witness_slot.as_mut()?.state = state;
        Some(Step { kind: StepKind::Remove, id: id? })
    }

    /// Returns an error if a witness would vote with more or fewer than two servers, now or on the
    /// way to a target. With one server, each commit would be on a single disk. With three,
    /// the record could not say which of them have an entry.
    pub(super) fn check_pair(&self) -> Result<(), MembershipError> {
        let stays = self.voters().any(|voter| !self.leaving.contains_key(&voter.id));
        let has_valid_target = || stays && self.target().voters().count() == 2;
        let is_pair = self.voters().count() == 2 && (self.leaving.is_empty() || has_valid_target());
        if is_pair || !self.has_witness() { Ok(()) } else { Err(MembershipError::WitnessNeedsPair) }
    }
}
