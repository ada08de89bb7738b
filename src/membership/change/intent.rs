//! The changes that a leader plans: the public ones, and those that only the leader itself makes.

use super::{Change, ChangeRecord};
use crate::common::id::NodeId;
use crate::membership::{Member, Membership, MembershipError, WitnessStep};

/// A change together with its cause. Other servers can only request a [`Plain`](Self::Plain) one.
#[derive(Clone, Debug)]
pub(crate) enum Intent {
    /// Updates a member whose address or name is still in the entry of the member `moved`, which
    /// the leader has found at another address.
    Exchange {
        member: Member,
        moved: NodeId,
    },
    Plain(Change),
    /// Removes or replaces a failed server. It learns that autopilot has removed it.
    RemoveFailed(Change),
    /// Removes a voter that has lost its disk, and marks its slot as vacant. No other voter is
    /// replaced until the slot is filled, so that several losses cannot shrink the quorum further.
    Vacate(NodeId),
    /// Adds or exchanges the witness.
    Witness(WitnessStep),
}

impl Intent {
    /// Returns the server that the change removes.
    pub(crate) fn removed(&self) -> Option<NodeId> {
        match self {
            Self::Exchange { .. } | Self::Witness(_) => None,
            Self::Plain(change) | Self::RemoveFailed(change) => change.removed(),
            Self::Vacate(id) => Some(*id),
        }
    }

    /// Plans the change of the `current` membership. Returns `None` if the change has no effect.
    pub(crate) fn plan(
        &self,
        current: &Membership,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        match self {
            Self::Exchange { member, moved } => current.plan_exchange(member, *moved),
            Self::Plain(change) => current.plan(change),
            Self::RemoveFailed(change) => Ok(current.plan(change)?.map(ChangeRecord::by_autopilot)),
            Self::Vacate(id) => {
                let Some(mut record) = current.plan(&Change::Remove(*id))? else { return Ok(None) };
                record.after.vacant = current.member(*id).map(Member::label);
                Ok(Some(record.by_autopilot()))
            }
            Self::Witness(step) => current.plan_witness(*step),
        }
    }
}
