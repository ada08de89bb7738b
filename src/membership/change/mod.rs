//! Membership changes: requests, and the resulting log entries.

use std::collections::BTreeMap;

use bytes::Bytes;

mod intent;

pub(crate) use self::intent::Intent;
use super::{
    AutopilotConfig, Leaving, MAX_MEMBERSHIP_BYTES, Member, Membership, MembershipError, Role,
    SlotState, Tombstone,
};
use crate::common::codec::{Encoder, invalid, read};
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
    /// Makes a voter a learner. A leader first transfers its leadership.
    Demote(NodeId),
    /// Pins the [active version](Membership::version), which stops its automatic upgrade. `false`
    /// unpins it.
    ///
    /// While the version is pinned, all servers can roll back to the previous release of the
    /// application.
    #[doc(alias("downgrade", "pin", "rollback"))]
    HoldVersion(bool),
    /// Makes a learner a voter. The learner must have acknowledged entries of the current leader.
    /// The change does not wait until the learner has caught up, so check
    /// [`Raft::progress`](crate::Raft::progress) first.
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
    ///
    /// [`Raft::preview_membership_change`](crate::Raft::preview_membership_change) has an example.
    /// [`Membership::member_at`] finds the servers that have already joined as learners.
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

/// An instruction for the Raft engine to give a server a role, or to remove it.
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
    fn new(steps: Vec<Step>, mut after: Membership) -> Self {
        // These fields depend on the log index of the entry, which is not known yet. Each server
        // fills them in when the entry takes effect.
        after.index = Membership::PENDING_INDEX;
        after.batches_after = None;
        Self { steps, after }
    }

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
        if after.index != Membership::PENDING_INDEX || !after.outgoing.is_empty() {
            return Err(invalid("members of a change"));
        }
        Ok(Self { steps, after })
    }

    /// Records that autopilot removes the servers that this change removes.
    fn by_autopilot(mut self) -> Self {
        if self.after.has_first_autopilot() {
            // The flags are encoded after the settings of autopilot, which are omitted while they
            // are unchanged. Marking the settings as changed forces both in.
            self.after.autopilot_index = Membership::PENDING_INDEX;
        }

        for removed in self.after.pending_tombstones() {
            removed.by_autopilot = true;
        }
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
    /// The moved member gets the old address or name of the updated member. This is correct if two
    /// servers have swapped them. If more servers have, each update corrects one more member.
    fn plan_exchange(
        &self,
        new: &Member,
        moved: NodeId,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        let mut exchanged = self.clone();
        if let Some(mut updated) = exchanged.members.remove(&new.id) {
            if let Some(moved_member) = exchanged.members.get_mut(&moved) {
                if moved_member.address == new.address {
                    std::mem::swap(&mut moved_member.address, &mut updated.address);
                }
                if moved_member.has_name_of(new) {
                    std::mem::swap(&mut moved_member.name, &mut updated.name);
                }
            }
            exchanged.members.insert(new.id, updated);
        }
        self.plan_after(exchanged, &Change::Update(new.clone()))
    }

    /// Plans a change by applying it to `after`, a copy of this membership.
    fn plan_after(
        &self,
        mut after: Self,
        change: &Change,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        if self.is_joint() {
            return Err(MembershipError::InProgress);
        }
        let steps = after.apply(change)?;

        if matches!(change, Change::SetTarget(_)) {
            after.vacant = None;
            // `check_pair` covers only targets with leaving members. The additional voters of any
            // other target would never be promoted beside a witness.
            if after.has_witness() && after.target().voters().count() != 2 {
                return Err(MembershipError::WitnessNeedsPair);
            }
        }
        self.record_of(after, steps)
    }

    /// Applies a change to this membership. Returns the steps that make the same change in the Raft
    /// engine, which knows only ids and roles.
    fn apply(&mut self, change: &Change) -> Result<Vec<Step>, MembershipError> {
        let mut steps = Vec::new();
        match change {
            // Changes of members.
            Change::Add(member) => steps.push(self.add(member)?),
            Change::Demote(id) => steps.push(self.set_role(*id, Role::Learner)?),
            Change::Promote(id) => steps.push(self.set_role(*id, Role::Voter)?),
            Change::Remove(id) => steps.push(self.remove(*id)?),
            Change::Replace { old, new } => {
                // Remove first, so that the new member may reuse the address or the name. The
                // engine makes both steps in one change.
                let removal = self.remove(*old)?;
                let addition = self.insert(new.clone())?;
                steps = vec![addition, removal];
            }
            Change::Update(member) => {
                // An update never changes the role.
                let role = self.existing(member.id)?.role;
                steps.push(self.insert(Member { role, ..member.clone() })?);
            }

            // A target is a desired membership, which is reached when its new voters have caught
            // up.
            Change::SetTarget(members) => steps = self.set_target(members)?,
            Change::ReachTarget => steps = self.reach_target()?,

            // Changes of settings, which do not concern the engine.
            Change::HoldVersion(held) => self.is_version_held = *held,
            Change::RaiseVersion => self.version = self.supported_version(),
            Change::SetAutopilot(config) => self.set_autopilot(config),

            // Changes of the witness, the tiebreaker of two servers. `remove_witness` returns a
            // step only if the witness has a vote. The leader later adds a new witness if the slot
            // is `Wanted`, but not if it is `Removed`.
            Change::AddWitness => self.want_witness()?,
            Change::RemoveWitness => steps.extend(self.remove_witness(SlotState::Removed)),
            Change::RemoveWithWitness(id) => {
                steps.push(self.remove(*id)?);
                // A cluster that uses a witness gets a new one when it has two voters again.
                let state =
                    if self.keeps_witness() { SlotState::Wanted } else { SlotState::Removed };
                steps.extend(self.remove_witness(state));
            }
            Change::ReplaceWitness(id) => {
                // The learner `id` becomes the third voter, instead of the witness.
                steps.push(self.set_role(*id, Role::Voter)?);
                steps.extend(self.remove_witness(SlotState::Removed));
            }
        }
        Ok(steps)
    }

    /// Checks the membership `after` a planned change, and returns the content of its log entry.
    /// Returns `None` if the change has no effect.
    pub(super) fn record_of(
        &self,
        mut after: Self,
        mut steps: Vec<Step>,
    ) -> Result<Option<ChangeRecord>, MembershipError> {
        let Some(voter) = after.voters().next() else { return Err(MembershipError::LastVoter) };
        if steps.is_empty() {
            // The engine rejects changes without steps, so add a step that changes nothing.
            let unchanged = voter.clone();
            steps.push(after.insert(unchanged)?);
        }

        // Drop pending promotions and removals that are obsolete now.
        after.prune_target();
        // A witness (tiebreaker) must still have exactly two voters beside it.
        after.check_pair()?;

        // `vacant` names a voter that was removed after it lost its disk. Any further change of the
        // voters ends that vacancy.
        if !after.has_voters_of(self) {
            after.vacant = None;
        }

        if after == *self {
            return Ok(None);
        }
        if !after.fits_messages() {
            return Err(MembershipError::TooLarge);
        }

        Ok(Some(ChangeRecord::new(steps, after)))
    }

    /// Returns a change without an effect, which only tells state machines this membership again.
    pub(crate) fn plan_repetition(&self) -> ChangeRecord {
        let unchanged = |voter: &Member| Step { kind: StepKind::Voter, id: voter.id.to_raft() };
        let steps = self.voters().take(1).map(unchanged).collect();
        ChangeRecord::new(steps, self.clone())
    }

    /// Drops the pending promotions, demotions and removals that a change has made obsolete.
    fn prune_target(&mut self) {
        let role_of = |id: &NodeId| self.members.get(id).map(|member| member.role);
        self.staging.retain(|id| role_of(id) == Some(Role::Learner));
        self.leaving.retain(|id, leaving| match role_of(id) {
            None => false,
            Some(Role::Learner) => *leaving == Leaving::Cluster,
            Some(Role::Voter) => true,
        });

        // A target without voters could never be reached, and would block all later promotions.
        if self.target().voters().next().is_none() {
            self.leaving.clear();
        }
    }

    /// Returns the membership after the entry at `index`, which contains `record`. The entry that
    /// leaves a joint configuration has no record.
    ///
    /// Returns `None` if the record does not match this membership. Such an entry has no effect on
    /// any server.
    pub(crate) fn after(&self, record: Option<&ChangeRecord>, index: u64) -> Option<Self> {
        let mut after = match record {
            Some(record) if self.results_in(record) => record.after.clone(),
            None if self.is_joint() => self.clone(),
            _ => return None,
        };

        // In a joint configuration, the current voters and their witness become the old half.
        after.outgoing.clear();
        if record.is_some_and(ChangeRecord::is_joint) {
            after.outgoing = self.voters().map(|old| (old.id, old.clone())).collect_tree();
        }
        if let Some(slot) = &mut after.witness_slot {
            slot.is_outgoing = !after.outgoing.is_empty() && self.has_witness();
        }

        after.fill_in_index(index);
        after.inherit_batches_start(self);
        Some(after)
    }

    /// Fills in the index of a change's entry, which was unknown when the change was planned.
    fn fill_in_index(&mut self, index: u64) {
        self.index = index;
        for removed in self.pending_tombstones() {
            removed.index = index;
        }
        if self.autopilot_index == Self::PENDING_INDEX {
            self.autopilot_index = index;
        }
    }

    /// Remembers the first change whose version permits log entries with several commands
    /// (batches), because commands are numbered differently after it.
    fn inherit_batches_start(&mut self, previous: &Self) {
        self.batches_after = previous.batches_after;
        if self.batches_after.is_none() && self.version.kontiki >= Version::BATCHES {
            self.batches_after = Some(self.index);
        }
    }

    /// Returns whether `record` is a valid change of this membership.
    ///
    /// A record describes its change twice: as steps that raft-rs executes, and as the resulting
    /// membership that the servers publish. Both must agree.
    fn results_in(&self, record: &ChangeRecord) -> bool {
        if self.is_joint() || record.steps.is_empty() {
            return false;
        }

        let roles = self.engine_roles_after(&record.steps);
        let after = &record.after;
        if roles != after.engine_roles() {
            return false;
        }

        if after.has_shared_raft_id(&roles) || self.passes_on_raft_id(after) {
            return false;
        }

        // The id of a voting witness must stay recorded, even if the witness loses its vote.
        let keeps_witness_id =
            self.voting_witness().is_none_or(|id| after.newest_witness() == Some(id));

        let has_voter = after.voters().next().is_some();
        let is_downgrade = !after.version.includes(self.version);
        keeps_witness_id && has_voter && !is_downgrade
    }

    /// Returns the roles that result if raft-rs executes `steps`.
    fn engine_roles_after(&self, steps: &[Step]) -> BTreeMap<RaftId, Role> {
        let mut roles = self.engine_roles();
        for step in steps {
            match step.kind {
                StepKind::Learner => roles.insert(step.id, Role::Learner),
                StepKind::Remove => roles.remove(&step.id),
                StepKind::Voter => roles.insert(step.id, Role::Voter),
            };
        }
        roles
    }

    /// Returns whether two servers have the same Raft id, the prefix of their ids by which raft-rs
    /// identifies them. They then share an entry in `roles`, the engine's view of this membership.
    fn has_shared_raft_id(&self, roles: &BTreeMap<RaftId, Role>) -> bool {
        // A witness (tiebreaker) has a role, but is no member.
        let witnesses = if self.has_witness() { 1 } else { 0 };
        roles.len() != self.members.len() + witnesses
    }

    /// Returns whether the Raft id of a current member belongs to another server `after` a change.
    fn passes_on_raft_id(&self, after: &Self) -> bool {
        after.members().any(|member| {
            self.by_raft_id(member.id.to_raft()).is_some_and(|known| known.id != member.id)
        })
    }

    /// Returns the roles as the Raft engine sees them: a witness is a voter.
    fn engine_roles(&self) -> BTreeMap<RaftId, Role> {
        let members = self.members().map(|member| (member.id.to_raft(), member.role));
        let witness = self.voting_witness().map(|id| (id, Role::Voter));
        members.chain(witness).collect_tree()
    }

    /// Returns the tombstones of the servers that a planned change removes.
    fn pending_tombstones(&mut self) -> impl Iterator<Item = &mut Tombstone> {
        self.tombstones.iter_mut().filter(|removed| removed.index == Self::PENDING_INDEX)
    }

    fn existing(&self, id: NodeId) -> Result<&Member, MembershipError> {
        self.members.get(&id).ok_or(MembershipError::NotFound { id })
    }

    /// Adds or updates a member. A new voter is a learner until it has caught up.
    pub(super) fn add(&mut self, member: &Member) -> Result<Step, MembershipError> {
        let mut member = member.clone();
        let current_role = self.members.get(&member.id).map(|known| known.role);
        self.leaving.remove(&member.id);

        match (current_role, member.role) {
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

    /// Checks a new or changed member and stores it. Returns the step that gives it its role.
    fn insert(&mut self, mut member: Member) -> Result<Step, MembershipError> {
        if !member.is_valid() {
            return Err(MembershipError::BadMember);
        }

        // A member must support the active version. An update without a version keeps the old one.
        let has_version = !member.version.is_unknown();
        if has_version {
            UnsupportedVersion::check(member.version, self.version)?;
        } else if let Some(known) = self.members.get(&member.id) {
            member.version = known.version;
        }

        // The id, the address and the name must not belong to another server. All three checks
        // ignore the existing entry of `member` itself, so that an update passes.
        if self.is_id_used(member.id) {
            return Err(MembershipError::UsedId { id: member.id });
        }
        if let Some(owner) = self.member_at(&member.address)
            && owner.id != member.id
        {
            return Err(MembershipError::AddressTaken { address: member.address, id: owner.id });
        }
        if let Some(owner) = self.members().find(|known| known.has_name_of(&member)) {
            return Err(MembershipError::NameTaken { id: owner.id, name: member.name });
        }

        let kind = match member.role {
            Role::Learner => StepKind::Learner,
            Role::Voter => StepKind::Voter,
        };
        let step = Step { kind, id: member.id.to_raft() };
        self.members.insert(member.id, member);
        Ok(step)
    }

    /// Returns whether another member, a removed server or the witness has the same Raft id.
    fn is_id_used(&self, id: NodeId) -> bool {
        let raft_id = id.to_raft();
        let is_taken = self.members.keys().any(|known| *known != id && known.to_raft() == raft_id);
        let is_removed = self.tombstones.iter().any(|removed| removed.id == raft_id);
        is_taken || is_removed || self.newest_witness() == Some(raft_id)
    }

    pub(super) fn set_role(&mut self, id: NodeId, role: Role) -> Result<Step, MembershipError> {
        let member = self.existing(id)?;
        if member.role == role {
            return Err(MembershipError::AlreadyHasRole { id, role });
        }
        let member = Member { role, ..member.clone() };
        self.insert(member)
    }

    /// Removes a member, and remembers its id so that it cannot join again.
    pub(super) fn remove(&mut self, id: NodeId) -> Result<Step, MembershipError> {
        self.existing(id)?;
        if self.staging.contains(&id) {
            // Cancel the target: the remaining new voters may be too few to replace the members
            // that were to leave.
            self.leaving.clear();
        }

        self.members.remove(&id);
        self.tombstones.push(Tombstone {
            id: id.to_raft(),
            index: Self::PENDING_INDEX,
            by_autopilot: false,
        });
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
