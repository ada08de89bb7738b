//! The rules of the membership for the replacement of a voter that has lost its disk.
//!
//! The server must not return under its old id. It has forgotten the entries that it acknowledged,
//! so it could help to elect a leader that lacks a committed command. The leader first removes the
//! old id by an ordinary change. Its commit proves that a quorum without the lost voter has all
//! earlier commands. The server then joins with a new id. In between, the voter's slot (its *place*
//! in public names) is vacant.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::{Change, Member, Membership, Role};
use crate::common::id::{NodeId, RaftId};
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
    /// The id of the old member at its address, if that member has not been removed yet.
    pub(crate) old_id: Option<NodeId>,
}

/// What a server that has lost its disk waits for. Except in [`Vacant`](Self::Vacant) and
/// [`KeepsOldData`](Self::KeepsOldData), the server runs without data at the address of its old id.
///
/// The leader removes the old member only when all of these conditions hold:
///
/// - The leader reaches the new server at the old member's address, and the names match. Another
///   machine may have received the address by mistake.
/// - For [`replace_lost_after`](crate::Config::replace_lost_after), the old member has not
///   responded, and the new server has kept asking to join. The old disk may yet be mounted. The
///   timer restarts after a leader change, or if the new server stops asking for 30 s.
/// - No reachable voter has heard from the old member during that time. It may be running, and only
///   cut off from the leader.
/// - A quorum responds without the old member. That quorum commits the removal, and then has every
///   acknowledged command.
/// - No other voter is [being replaced](Membership::vacant_place). A faulty script that wipes every
///   server must not remove one voter after another.
/// - No operator's change of several members is pending, and the new server is eligible to become a
///   voter. The removal could cancel that change, or leave the cluster with one voter fewer.
/// - On a [`Host`](crate::Host), no replica is moving, and every group has a quorum without the old
///   member. A removed id can never rejoin, and each group needs its quorum to add a new replica.
///
/// A learner that has lost its disk is replaced at once. On a `Host`, the leader first waits until
/// each group with a replica on that learner has stopped moving, and has a quorum without it.
///
/// To decide whether the groups have a quorum, a `Host` counts a server only if all replicas that
/// it shares with the lost server run and have a leader. One broken replica can therefore delay the
/// replacement.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum LostDiskStep {
    /// Its disk may still be mounted; see
    /// [`Config::replace_lost_after`](crate::Config::replace_lost_after).
    Waiting {
        /// The time until it replaces the old voter, in whole seconds.
        remaining: Duration,
    },
    /// Another voter has received a message from the old voter within the waiting time, or has been
    /// running too briefly to rule that out.
    OldServerResponds,
    /// The voters that respond are no quorum.
    NoMajority,
    /// An operator's change of several members is in progress.
    ChangeInProgress,
    /// Another voter is being replaced, and its slot is still [vacant](Membership::vacant_place).
    OtherPlaceVacant,
    /// A group of the [`Host`](crate::Host) has no quorum without this server, or is still changing
    /// its members.
    GroupsNeedIt,
    /// Automatic replacement is disabled on the leader, or the [active
    /// version](Membership::version) is too old for it.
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

/// Describes the step and what an operator can do, without a final period.
impl fmt::Display for LostDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let server = &self.server;
        let reason = match self.step {
            // The normal steps of a replacement each have a sentence of their own.
            LostDiskStep::Waiting { remaining } => {
                let remaining = minutes_and_seconds(remaining);
                return write!(
                    f,
                    "{server} has no data, and replaces the voter at its address in \
                     {remaining}; no action is needed, but if its disk is merely \
                     unmounted, mount it, or stop the server"
                );
            }
            LostDiskStep::Vacant => {
                return write!(
                    f,
                    "the voter slot of {server} is vacant; \
                     until a new voter has caught up, no other voter is replaced"
                );
            }
            LostDiskStep::KeepsOldData => {
                return write!(f, "{server} still keeps old data in the directory `replaced`");
            }

            // In the other steps, something blocks the replacement.
            LostDiskStep::ChangeInProgress => "a membership change must finish first",
            LostDiskStep::GroupsNeedIt => {
                "a group has no quorum without it, or is still changing its members; \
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
                "there is no quorum without it; mount the missing disks and start all voters, \
                 or, if too many disks are lost, stop the server with the newest data and run \
                 `kontiki data recover` there"
            }
            LostDiskStep::OldServerResponds => {
                "the old server may still be running; check that only one server has this address"
            }
            LostDiskStep::OtherPlaceVacant => "another voter slot must be filled first",
            LostDiskStep::Unsuitable => {
                "its name differs, or its role, release or zone prevents it from voting; \
                 correct this, or remove the old member"
            }
            LostDiskStep::SwitchedOff => {
                "voters are not replaced automatically; mount its disk, or remove the old member"
            }
        };
        write!(f, "{server} has no data and cannot replace the voter at its address: {reason}")
    }
}

impl Membership {
    /// Returns the voter that a joining server could replace.
    pub(crate) fn voter_replaced_by(&self, joiner: &Member) -> Option<&Member> {
        let old = self.member_at(&joiner.address).filter(|old| old.id != joiner.id)?;
        let are_voters = old.role == Role::Voter && joiner.role == Role::Voter;
        // The name must match. Otherwise, an unrelated server that gets the address through DHCP
        // would replace a voter that is only switched off.
        (are_voters && old.may_have_name(&joiner.name)).then_some(old)
    }

    /// Returns whether a joining server has the name of `old`, and would become a voter after the
    /// removal of `old`. If it would not, for example because its release is too old, the cluster
    /// would lose a voter and gain none.
    pub(crate) fn can_replace(&self, old: NodeId, joiner: &Member) -> bool {
        if self.voter_replaced_by(joiner).is_none_or(|voter| voter.id != old) {
            return false;
        }

        // Try both changes on a copy. A joint configuration only delays them, so it is ignored.
        let trial = Self { outgoing: BTreeMap::new(), ..self.clone() };
        let Ok(Some(removal)) = trial.plan(&Change::Remove(old)) else { return false };
        let Ok(Some(addition)) = removal.after.plan(&Change::Add(joiner.clone())) else {
            return false;
        };
        !addition.after.is_standby(joiner.id)
    }

    /// Returns whether a server is a voter, or a learner that does not wait for its promotion.
    pub(crate) fn has_final_role(&self, id: NodeId) -> bool {
        self.member(id).is_some() && (!self.is_staging(id) || self.is_standby(id))
    }

    /// Returns the reason why a voter that has lost its disk must not be replaced now, if there is
    /// one. A replacement removes the voter, and marks its slot as `vacant` until a new voter is
    /// promoted. `responds` returns whether a voter has responded to the leader recently.
    pub(crate) fn replacement_obstacle(
        &self,
        responds: impl Fn(RaftId) -> bool,
    ) -> Option<LostDiskStep> {
        // An older release cannot store that a slot is vacant, and would forget it as the leader.
        if self.version.kontiki < Version::VOTER_SLOTS {
            return Some(LostDiskStep::SwitchedOff);
        }

        // The removal could cancel a change that an operator has ordered.
        if self.is_joint() || !self.leaving.is_empty() {
            return Some(LostDiskStep::ChangeInProgress);
        }

        // One voter at a time. If a wrong mount hit all servers in turn, the cluster would
        // otherwise shrink until few disks had the new commands.
        if self.vacant.is_some() {
            return Some(LostDiskStep::OtherPlaceVacant);
        }

        // Without a quorum, the removal could not be committed, and would block other changes.
        if !self.has_majority(responds) {
            return Some(LostDiskStep::NoMajority);
        }
        None
    }
}

/// Formats a time like `2 min 5 s`, or like `5 s` if it is shorter than a minute.
fn minutes_and_seconds(time: Duration) -> String {
    let minutes = time.as_secs() / 60;
    let seconds = time.as_secs() % 60;
    if minutes > 0 { format!("{minutes} min {seconds} s") } else { format!("{seconds} s") }
}
