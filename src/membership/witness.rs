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
    /// The cluster has no witness yet. It needs exactly two healthy voters, the setting on all
    /// servers, and a version that is not pinned.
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
    /// compare-and-swap. While both servers are healthy, the leader creates a new object.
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
                "the witness is not added yet; it needs exactly two healthy voters, the witness \
                 setting on all servers, and a version that is not pinned",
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
        let may_raise_version = self.version.kontiki >= Version::VOTER_SLOTS
            && !self.is_version_held
            && self.all_members().all(|member| member.version.kontiki >= Version::WITNESS);
        let is_supported = self.version.kontiki >= Version::WITNESS || may_raise_version;

        // A new witness would keep a third server that is catching up from ever being promoted.
        let is_pair = self.keeps_pair() || (self.voters().count() == 2 && self.staging.is_empty());
        let is_settled = !self.is_joint() && self.leaving.is_empty() && self.vacant.is_none();
        is_supported && is_pair && is_settled
    }

    /// Returns the next step towards the new witness `id`.
    pub(crate) fn next_witness_step(&self, id: RaftId) -> WitnessStep {
        if self.version.kontiki < Version::WITNESS {
            WitnessStep::RaiseVersion
        } else if self.has_witness() {
            WitnessStep::Vacate
        } else {
            WitnessStep::Add(id)
        }
    }

    /// Plans one step towards a new witness. Returns `None` if the step has no effect.
    pub(crate) fn plan_witness(
        &self,
        step: WitnessStep,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        if !self.permits_witness() {
            return Err(MembershipError::InProgress);
        }

        let mut after = self.clone();
        let engine_step = match step {
            WitnessStep::RaiseVersion => {
                after.version.kontiki = Version::WITNESS;
                None
            }
            WitnessStep::Vacate => after.remove_witness(SlotState::Wanted),
            WitnessStep::Add(id) => Some(after.add_witness(id)?),
        };
        self.record_of(after, Vec::from_iter(engine_step))
    }

    /// Makes `id` the witness. Returns the step that adds it to the Raft engine as a voter.
    fn add_witness(&mut self, id: RaftId) -> Result<Step, MembershipError> {
        if self.by_raft_id(id).is_some() {
            return Err(MembershipError::UsedId { id: id.to_node() });
        }

        // The slot of the witness is encoded after the settings of autopilot, which are omitted
        // while they are unchanged. Marking them as changed forces them in.
        if self.has_first_autopilot() {
            self.autopilot_index = Self::PENDING_INDEX;
        }
        self.witness_slot = Some(WitnessSlot { id, state: SlotState::Voter, is_outgoing: false });
        Ok(Step { kind: StepKind::Voter, id })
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

        if let Some(slot) = &mut self.witness_slot
            && slot.state == SlotState::Removed
        {
            slot.state = SlotState::Wanted;
        }
        Ok(())
    }

    /// Gives the slot a `state` without a vote. Returns the step that removes the voter from the
    /// Raft engine, unless the witness had no vote.
    pub(super) fn remove_witness(&mut self, state: SlotState) -> Option<Step> {
        let slot = self.witness_slot.as_mut()?;
        let was_voter = slot.state == SlotState::Voter;
        slot.state = state;
        was_voter.then_some(Step { kind: StepKind::Remove, id: slot.id })
    }

    /// Returns an error if a witness would vote with more or fewer than two servers, now or on the
    /// way to a target. With one server, each commit would be on a single disk. With three,
    /// the record could not say which of them have an entry.
    pub(super) fn check_pair(&self) -> Result<(), MembershipError> {
        if !self.has_witness() {
            return Ok(());
        }
        if self.voters().count() != 2 {
            return Err(MembershipError::WitnessNeedsPair);
        }

        // A target must also be a pair, and keep at least one of the current voters.
        if !self.leaving.is_empty() {
            let keeps_voter = self.voters().any(|voter| !self.leaving.contains_key(&voter.id));
            if !keeps_voter || self.target().voters().count() != 2 {
                return Err(MembershipError::WitnessNeedsPair);
            }
        }
        Ok(())
    }
}
