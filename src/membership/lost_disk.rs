//! Decides whether a server without data takes the place of the voter that had its address.
//!
//! The old id is removed first, by an ordinary change. Its commit proves that a majority without
//! the lost voter has all earlier commands. The new server then joins like any other one.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::{Change, Member, Membership, Role};
use crate::common::id::NodeId;
use crate::common::version::Version;

/// A server that has lost its disk, on its way back into the cluster. The
/// [guide](crate::guide::lost_disks) describes the steps.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct LostDisk {
    /// The name of the server, or its address if it has none.
    pub server: String,
    /// What the server waits for.
    pub step: LostDiskStep,
    /// The id of the member at its address, for the command in a message.
    pub(crate) old_id: Option<NodeId>,
}

/// What a server that has lost its disk waits for. Except in [`Vacant`](Self::Vacant) and
/// [`KeepsOldData`](Self::KeepsOldData), it responds at the address of a member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum LostDiskStep {
    /// Its disk may still be mounted; see
    /// [`Config::replace_lost_after`](crate::Config::replace_lost_after).
    Waiting {
        /// The time until it takes the place, in whole seconds.
        remaining: Duration,
    },
    /// A voter has heard of the old server within the waiting time, or has not run for that long.
    OldServerResponds,
    /// The voters that respond are no majority.
    NoMajority,
    /// An operator's change of several members is in progress.
    ChangeInProgress,
    /// The place of another voter is still [vacant](Membership::vacant_place).
    OtherPlaceVacant,
    /// A group of the [`Host`](crate::Host) has no majority without this server, or is not settled.
    GroupsNeedIt,
    /// The leader replaces no voters, or the [active version](Membership::version) is too old for
    /// it.
    SwitchedOff,
    /// The old id was removed, and no new voter has caught up yet.
    Vacant,
    /// The server [joins again](crate::recovery::join_again()), and still has its old data. Only
    /// the server itself reports this.
    KeepsOldData,
    /// The server has another name than the voter, or would not become a voter because of its role,
    /// its release or its zone.
    Unsuitable,
    /// The cluster has a [witness](crate::guide::witness), so its voters are not replaced
    /// automatically.
    HasWitness,
}

/// A sentence without a period.
impl fmt::Display for LostDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let server = &self.server;
        let reason = match self.step {
            LostDiskStep::Waiting { remaining } => {
                let (minutes, seconds) = (remaining.as_secs() / 60, remaining.as_secs() % 60);
                let minutes = if minutes > 0 { format!("{minutes} min ") } else { String::new() };
                return write!(
                    f,
                    "{server} has no data, and takes the place of the voter at its address in \
                     {minutes}{seconds} s; no action is needed, unless its disk is only not \
                     mounted: then mount it, or stop the server"
                );
            }
            LostDiskStep::Vacant => {
                return write!(
                    f,
                    "the place of {server} is vacant; \
                     until a new voter has caught up, no other voter is replaced"
                );
            }
            LostDiskStep::KeepsOldData => {
                return write!(f, "{server} keeps its old data in the folder `replaced` for now");
            }
            LostDiskStep::ChangeInProgress => "a change of the members must end first",
            LostDiskStep::GroupsNeedIt => {
                "a group has no majority without it, or is still changing its members; \
                 mount its disk, or start the failed servers"
            }
            LostDiskStep::HasWitness => {
                let id = self.old_id.map_or_else(|| "ID".to_owned(), |id| id.to_string());
                &format!(
                    "the cluster has a witness; mount its disk, or run \
                     `kontiki operator raft remove-witness --with-peer {id}`"
                )
            }
            LostDiskStep::NoMajority => {
                "there is no majority without it; mount the missing disks and start all voters, \
                 or, if too many disks are lost, stop the server with the newest data and run \
                 `kontiki data recover` there"
            }
            LostDiskStep::OldServerResponds => {
                "a voter may have heard of the old server; check that only one has this address"
            }
            LostDiskStep::OtherPlaceVacant => "another place must be filled first",
            LostDiskStep::Unsuitable => {
                "another name, or a role, release or zone with which it cannot vote; \
                 correct this, or remove the old member"
            }
            LostDiskStep::SwitchedOff => {
                "voters are not replaced automatically; mount its disk, or remove the old member"
            }
        };
        write!(f, "{server} has no data and the address of a voter, but {reason}")
    }
}

impl Membership {
    /// Returns the voter whose place a joining server could take.
    pub(crate) fn voter_replaced_by(&self, joiner: &Member) -> Option<&Member> {
        let old = self.member_at(&joiner.address).filter(|old| old.id != joiner.id)?;
        let are_voters = old.role == Role::Voter && joiner.role == Role::Voter;
        (are_voters && old.may_have_name(&joiner.name)).then_some(old)
    }

    /// Returns whether a joining server has the name of `old`, and would become a voter after its
    /// removal. Otherwise, the place would stay vacant, for example because of an old release.
    pub(crate) fn can_replace(&self, old: NodeId, joiner: &Member) -> bool {
        if self.voter_replaced_by(joiner).is_none_or(|voter| voter.id != old) {
            return false;
        }
        let now = Self { outgoing: BTreeMap::new(), ..self.clone() };
        let Ok(Some(removal)) = now.plan(&Change::Remove(old)) else { return false };
        let added = removal.after.plan(&Change::Add(joiner.clone()));
        matches!(added, Ok(Some(added)) if !added.after.is_standby(joiner.id))
    }

    /// Returns whether a server is a voter, or a learner that does not wait for its promotion.
    pub(crate) fn has_final_role(&self, id: NodeId) -> bool {
        self.member(id).is_some() && (!self.is_staging(id) || self.is_standby(id))
    }

    /// Returns what in this membership forbids that a place becomes vacant. `responds` returns
    /// whether a voter has responded to the leader recently, by its [`raft_id`](NodeId::raft_id).
    pub(crate) fn replacement_obstacle(
        &self,
        responds: impl Fn(u64) -> bool,
    ) -> Option<LostDiskStep> {
        if self.version.kontiki < Version::VOTER_SLOTS {
            return Some(LostDiskStep::SwitchedOff);
        }
        if self.is_joint() || !self.leaving.is_empty() {
            return Some(LostDiskStep::ChangeInProgress);
        }
        if self.vacant.is_some() {
            return Some(LostDiskStep::OtherPlaceVacant);
        }
        (!self.has_majority(responds)).then_some(LostDiskStep::NoMajority)
    }
}
