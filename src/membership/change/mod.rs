//! Membership changes: requests, and the resulting log entries.

use std::collections::BTreeMap;

use bytes::Bytes;

mod intent;

pub(crate) use self::intent::Intent;
use super::{
    AutopilotConfig, Leaving, MAX_MEMBERSHIP_BYTES, Member, Membership, MembershipError, Role,
    SlotState, Tombstone,
};
use crate::common::codec::{Encoder, decode, encode, invalid, read};
use crate::common::id::{NodeId, RaftId};
use crate::common::tree::CollectTree as _;
use crate::common::version::{UnsupportedVersion, Version};
use crate::error::DecodeError;

/// A change of the membership.
///
/// A new server is first added as a learner and promoted after it has caught up (section 4.2.1 of
/// the Raft thesis). A voter with an empty log would count for commits and delay them.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Change {
    /// Adds a server that will join later, or changes a learner.
    ///
    /// Servers usually add themselves when they [join](crate::Raft::join). Use this change to fix
    /// the role of a server in advance: it keeps the role when it joins. It receives no data before
    /// that.
    ///
    /// The leader adds a voter as a learner first and promotes it after it has caught up. Has no
    /// effect if the same member already exists.
    Add(Member),
    /// Makes a voter a learner.
    Demote(NodeId),
    /// Pins the [active version](Membership::version), which stops its automatic upgrade. `false`
    /// unpins it.
    ///
    /// While the version is pinned, all servers can roll back to the previous release of the
    /// application.
    #[doc(alias("downgrade", "pin", "rollback"))]
    HoldVersion(bool),
    /// Makes a learner a voter. The learner must have acknowledged entries of the current leader.
    Promote(NodeId),
    /// Makes the newest version that all members support the [active
    /// version](Membership::version). Servers cannot return to a release that does not support it.
    ///
    /// The leader makes this change itself, unless the version is [pinned](Self::HoldVersion).
    RaiseVersion,
    /// Reaches the [target](Self::SetTarget) in one step (joint consensus). Members that have not
    /// caught up yet may delay commits.
    ///
    /// The leader makes this change itself when all new voters have caught up.
    ReachTarget,
    /// Removes a member. Its id cannot be used again while it is among the last 1,024 removed ids.
    ///
    /// A leader that removes itself first transfers its leadership. If the transfer fails, it
    /// removes itself anyway. In that case, do not stop it before another server leads: in a
    /// cluster of two voters, the other one cannot be elected without it until it has received the
    /// change.
    Remove(NodeId),
    /// Replaces a member in one step (joint consensus, section 4.3 of the Raft thesis). A new voter
    /// must already be a member and must have acknowledged entries of the current leader.
    ///
    /// A leader first transfers its leadership, as for [`Remove`](Self::Remove). The only voter of
    /// a cluster cannot do that: do not stop it before the new voter leads.
    Replace {
        /// The member to remove.
        old: NodeId,
        /// The new member.
        new: Member,
    },
    /// Changes how the leader judges and maintains the servers.
    SetAutopilot(AutopilotConfig),
    /// Replaces the members with the given ones, in two steps.
    ///
    /// This change adds missing servers as learners, and marks members that are not listed. When
    /// all new voters have caught up, the leader makes them voters and removes the marked members,
    /// in one change (joint consensus). A new leader continues this. Until then, the old voters
    /// decide, and [`Membership::target`] differs from the membership. Of the members that already
    /// exist, only the role may change.
    ///
    /// The call returns after the first step. The old servers are needed until the target is
    /// reached. While a new voter cannot catch up, or a quorum of the new voters cannot be
    /// reached, no other learner is promoted. If you
    /// [remove](Self::Remove) such a server, or if no voter of the target is left, the target is
    /// cancelled, and no member leaves. To keep a single marked member, [add](Self::Add) it again.
    SetTarget(Vec<Member>),
    /// Changes the name, the address and the metadata of the member with the same id. The role
    /// stays the same.
    ///
    /// A running server makes this change itself if its [`Config`](crate::Config) differs from the
    /// membership. Servers that have not applied the change yet respond to the address that the
    /// member reports.
    Update(Member),
    /// Lets the leader add a new [witness](crate::guide::witness) after the last one was removed.
    /// The first one needs only [`Config::witness`](crate::Config::witness).
    ///
    /// The call returns at once. [`Status::witness`](crate::Status::witness) shows when the witness
    /// is ready, or what it waits for.
    AddWitness,
    /// Removes the witness. Afterwards, both servers are needed. A restart does not add it again.
    RemoveWitness,
    /// Removes a voter and the witness in one step, so that the other server is the only voter.
    /// Use it if a lost server must return with its old address or name.
    ///
    /// The leader adds a new witness when the cluster has two voters again. To prevent that, follow
    /// this change with [`RemoveWitness`](Self::RemoveWitness).
    RemoveWithWitness(NodeId),
    /// Makes a learner the third voter instead of the witness, in one step.
    ReplaceWitness(NodeId),
}

impl Change {
    /// Returns the server that the change removes.
    pub(crate) fn removed(&self) -> Option<NodeId> {
        match self {
            Self::Remove(id) | Self::RemoveWithWitness(id) | Self::Replace { old: id, .. } => {
                Some(*id)
            }
            _ => None,
        }
    }

    /// Returns whether a message can contain the change.
    pub(crate) fn fits_messages(&self) -> bool {
        self.encode().len() <= MAX_MEMBERSHIP_BYTES
    }

    pub(crate) fn encode(&self) -> Bytes {
        encode(self)
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        match bytes[..] {
            _ if bytes.len() > MAX_MEMBERSHIP_BYTES => Err(invalid("length of a change")),
            // These changes have a fixed length.
            [6] | [6, 2..=255] | [6, _, _, ..] | [7 | 9 | 11 | 12, _, ..] => Err(invalid("change")),
            // An unknown change is expected to begin with an id.
            [15..=255, ..] if bytes.len() <= size_of::<NodeId>() => Err(DecodeError::Truncated),
            _ => decode(bytes),
        }
    }
}

/// How to make a change.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ChangeOptions {
    /// The index of the membership for which the change was planned. If there is a newer one, the
    /// change is rejected.
    pub(crate) planned_on: Option<u64>,
    /// Only checks the change, and returns the membership that it would result in.
    pub(crate) is_preview: bool,
    /// Makes the change even if the leader could then not reach a quorum of the voters.
    pub(crate) is_forced: bool,
}

/// The content of a configuration entry: the steps for the engine, and the resulting members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ChangeRecord {
    pub(crate) steps: Vec<Step>,
    /// The new membership, without index and voters of the old configuration. The entry that leaves
    /// the joint configuration has no record.
    pub(crate) after: Membership,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Step {
    pub(crate) kind: StepKind,
    pub(crate) id: RaftId,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum StepKind {
    Learner = 0,
    Remove = 1,
    Voter = 2,
}

impl ChangeRecord {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Encoder::default();
        out.put(&self.steps).raw(&self.after.encode());
        out.into_bytes()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let steps = read(&mut bytes)?;
        if bytes.is_empty() {
            return Err(DecodeError::Truncated);
        }
        let after = Membership::decode(bytes)?;
        if after.index != 0 || !after.outgoing.is_empty() {
            return Err(invalid("members of a change"));
        }
        Ok(Self { steps, after })
    }

    /// Records that autopilot removes the servers that this change removes.
    fn by_autopilot(mut self) -> Self {
        if self.after.has_first_autopilot() {
            // The flags are encoded after the settings of autopilot, which are omitted while they
            // are unchanged. Index 0 forces both in.
            self.after.autopilot_index = 0;
        }
        let new = self.after.tombstones.iter_mut().filter(|removed| removed.index == 0);
        new.for_each(|removed| removed.by_autopilot = true);
        self
    }

    /// Returns whether the engine uses a joint configuration for this change.
    pub(crate) fn is_joint(&self) -> bool {
        self.steps.len() > 1
    }
}

impl Membership {
    /// Plans a change. Returns `None` if the change has no effect.
    pub(crate) fn plan(&self, change: &Change) -> Result<Option<ChangeRecord>, MembershipError> {
        self.plan_after(self.clone(), change)
    }

    /// Plans an update of a member whose address or name belongs to a member that has
    /// [moved](Intent::Exchange). Without this condition, two servers with the same configured
    /// address would take it from each other forever.
    ///
    /// The moved member gets the old ones. They are those that it needs if two servers have
    /// exchanged them, and each update corrects one more entry if there are several.
    fn plan_exchange(
        &self,
        new: &Member,
        moved: NodeId,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        let mut exchanged = self.clone();
        if let Some(mut updated) = exchanged.members.remove(&new.id) {
            if let Some(other) = exchanged.members.get_mut(&moved) {
                if other.address == new.address {
                    std::mem::swap(&mut other.address, &mut updated.address);
                }
                if other.has_name_of(new) {
                    std::mem::swap(&mut other.name, &mut updated.name);
                }
            }
            exchanged.members.insert(new.id, updated);
        }
        self.plan_after(exchanged, &Change::Update(new.clone()))
    }

    fn plan_after(
        &self,
        mut after: Self,
        change: &Change,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        if self.is_joint() {
            return Err(MembershipError::InProgress);
        }
        let steps = match change {
            Change::Add(member) => vec![after.add(member)?],
            Change::Demote(id) => vec![after.set_role(*id, Role::Learner)?],
            Change::HoldVersion(held) => {
                after.is_version_held = *held;
                Vec::new()
            }
            Change::Promote(id) => vec![after.set_role(*id, Role::Voter)?],
            Change::RaiseVersion => {
                after.version = self.supported_version();
                Vec::new()
            }
            Change::ReachTarget => after.reach_target()?,
            Change::Remove(id) => vec![after.remove(*id)?],
            Change::Replace { old, new } => {
                let leave = after.remove(*old)?;
                vec![after.insert(new.clone())?, leave]
            }
            Change::SetAutopilot(config) => {
                after.set_autopilot(config);
                Vec::new()
            }
            Change::SetTarget(members) => after.set_target(members)?,
            Change::Update(member) => {
                let role = self.existing(member.id)?.role;
                vec![after.insert(Member { role, ..member.clone() })?]
            }
            Change::AddWitness => after.want_witness().map(|()| Vec::new())?,
            Change::RemoveWitness => Vec::from_iter(after.remove_witness(SlotState::Removed)),
            Change::RemoveWithWitness(id) => {
                let step = after.remove(*id)?;
                // The pair would otherwise stay without a witness after the return of the server.
                let state =
                    if after.keeps_witness() { SlotState::Wanted } else { SlotState::Removed };
                [step].into_iter().chain(after.remove_witness(state)).collect()
            }
            Change::ReplaceWitness(id) => {
                let step = after.set_role(*id, Role::Voter)?;
                [step].into_iter().chain(after.remove_witness(SlotState::Removed)).collect()
            }
        };
        if matches!(change, Change::SetTarget(_)) {
            after.vacant = None;
            // Without leaving members, its new voters would never be promoted.
            if after.has_witness() && after.target().voters().count() != 2 {
                return Err(MembershipError::WitnessNeedsPair);
            }
        }
        self.record_of(after, steps)
    }

    /// Completes a planned change. Returns `None` if it has no effect.
    pub(super) fn record_of(
        &self,
        mut after: Self,
        mut steps: Vec<Step>,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        let Some(voter) = after.voters().next() else { return Err(MembershipError::LastVoter) };
        if steps.is_empty() {
            // The engine rejects changes without steps, so this step changes nothing.
            let unchanged = voter.clone();
            steps.push(after.insert(unchanged)?);
        }
        let role = |id: &NodeId| after.members.get(id).map(|member| member.role);
        after.staging.retain(|id| role(id) == Some(Role::Learner));
        after.leaving.retain(|id, leaving| match role(id) {
            None => false,
            Some(Role::Learner) => *leaving == Leaving::Cluster,
            Some(Role::Voter) => true,
        });
        if after.target().voters().next().is_none() {
            // Such a target could never be reached, and would block all later promotions.
            after.leaving.clear();
        }
        after.check_pair()?;
        if !after.has_voters_of(self) {
            after.vacant = None;
        }
        if after == *self {
            return Ok(None);
        }
        if !after.fits_messages() {
            return Err(MembershipError::TooLarge);
        }
        (after.index, after.batches_after) = (0, None);
        Ok(Some(ChangeRecord { steps, after }))
    }

    /// Returns the membership after the entry at `index`, which contains `record`. The entry that
    /// leaves a joint configuration has no record.
    ///
    /// Returns `None` if the record does not match this membership. Such an entry has no effect on
    /// any server.
    pub(crate) fn after(&self, record: Option<&ChangeRecord>, index: u64) -> Option<Self> {
        let follows = record.map_or_else(|| self.is_joint(), |record| self.results_in(record));
        if !follows {
            return None;
        }
        let mut after = record.map_or(self, |record| &record.after).clone();
        after.index = index;
        after.outgoing.clear();
        if record.is_some_and(ChangeRecord::is_joint) {
            after.outgoing = self.voters().map(|old| (old.id, old.clone())).collect_tree();
        }
        if let Some(slot) = &mut after.witness_slot {
            slot.is_outgoing = !after.outgoing.is_empty() && self.has_witness();
        }
        let new = after.tombstones.iter_mut().filter(|removed| removed.index == 0);
        new.for_each(|removed| removed.index = index);
        if after.autopilot_index == 0 {
            after.autopilot_index = index;
        }
        after.batches_after = match self.batches_after {
            None if after.version.kontiki >= Version::BATCHES => Some(index),
            known => known,
        };
        Some(after)
    }

    /// Returns whether the steps of a record, which the engine executes, result in the members of
    /// the record, which the servers publish.
    fn results_in(&self, record: &ChangeRecord) -> bool {
        let role = |member: &Member| (member.id.to_raft(), member.role);
        let roles_in = |one: &Self| -> BTreeMap<RaftId, Role> {
            one.members()
                .map(role)
                .chain(one.voting_witness().map(|id| (id, Role::Voter)))
                .collect_tree()
        };
        let mut roles = roles_in(self);
        for step in &record.steps {
            match step.kind {
                StepKind::Learner => roles.insert(step.id, Role::Learner),
                StepKind::Remove => roles.remove(&step.id),
                StepKind::Voter => roles.insert(step.id, Role::Voter),
            };
        }
        let members = &record.after.members;
        let after = roles_in(&record.after);
        let known = |member: &Member| self.by_raft_id(member.id.to_raft());
        let has_id_conflict =
            |member: &Member| known(member).is_some_and(|known| known.id != member.id);
        !self.is_joint()
            && !record.steps.is_empty()
            && roles == after
            && after.len() == members.len() + usize::from(record.after.has_witness())
            && record.after.voters().next().is_some()
            && self.voting_witness().is_none_or(|id| record.after.newest_witness() == Some(id))
            && !members.values().any(has_id_conflict)
            && record.after.version.includes(self.version)
    }

    fn existing(&self, id: NodeId) -> Result<&Member, MembershipError> {
        self.members.get(&id).ok_or(MembershipError::NotFound { id })
    }

    pub(super) fn add(&mut self, member: &Member) -> Result<Step, MembershipError> {
        let mut member = member.clone();
        let known = self.members.get(&member.id).map(|known| known.role);
        self.leaving.remove(&member.id);
        match (known, member.role) {
            (Some(Role::Voter), Role::Learner) => {
                return Err(MembershipError::AlreadyHasRole { id: member.id, role: Role::Voter });
            }
            (Some(Role::Voter), Role::Voter) => {}
            (None | Some(Role::Learner), Role::Voter) => {
                self.staging.insert(member.id);
                member.role = Role::Learner;
            }
            (None | Some(Role::Learner), Role::Learner) => {
                self.staging.remove(&member.id);
            }
        }
        self.insert(member)
    }

    fn insert(&mut self, mut member: Member) -> Result<Step, MembershipError> {
        if !member.is_valid() {
            return Err(MembershipError::BadMember);
        }
        if member.version.is_unknown() {
            member.version =
                self.members.get(&member.id).map_or(member.version, |known| known.version);
        } else {
            UnsupportedVersion::check(member.version, self.version)?;
        }
        let id = member.id.to_raft();
        let taken = self.members.keys().any(|known| *known != member.id && known.to_raft() == id);
        let removed = self.tombstones.iter().any(|removed| removed.id == id);
        if taken || removed || self.newest_witness() == Some(id) {
            return Err(MembershipError::UsedId { id: member.id });
        }
        if let Some(other) = self.member_at(&member.address)
            && other.id != member.id
        {
            return Err(MembershipError::AddressTaken { address: member.address, id: other.id });
        }
        if let Some(other) = self.members().find(|other| other.has_name_of(&member)) {
            return Err(MembershipError::NameTaken { id: other.id, name: member.name });
        }
        let kind = match member.role {
            Role::Learner => StepKind::Learner,
            Role::Voter => StepKind::Voter,
        };
        self.members.insert(member.id, member);
        Ok(Step { kind, id })
    }

    pub(super) fn set_role(&mut self, id: NodeId, role: Role) -> Result<Step, MembershipError> {
        let member = self.existing(id)?;
        if member.role == role {
            return Err(MembershipError::AlreadyHasRole { id, role });
        }
        let member = Member { role, ..member.clone() };
        self.insert(member)
    }

    pub(super) fn remove(&mut self, id: NodeId) -> Result<Step, MembershipError> {
        self.existing(id)?;
        if self.staging.contains(&id) {
            // The others may be too few to replace the members that were to leave.
            self.leaving.clear();
        }
        self.members.remove(&id);
        self.tombstones.push(Tombstone { id: id.to_raft(), index: 0, by_autopilot: false });
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.tombstones.remove(0);
        }
        Ok(Step { kind: StepKind::Remove, id: id.to_raft() })
    }
}

/// Maximum number of removed ids to remember. The oldest is dropped first. The documentation of
/// [`Change::Remove`] contains this number.
const MAX_TOMBSTONES: usize = 1024;

#[cfg(test)]
mod tests;
