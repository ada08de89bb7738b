//! The members of a cluster, and their changes.

// This module has no clock, I/O or tasks. The consensus engine knows only numeric ids. All other
// data about members is part of the configuration entries and of the snapshot metadata, so each
// index of the log has exactly one membership.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::escape::Escaped;
use crate::common::id::{NodeId, RaftId};
use crate::common::position::{EntryIndex, Positions};
use crate::common::tree::CollectTree as _;
use crate::common::version::Version;
use crate::error::Removed;

mod activation;
mod autopilot;
mod change;
mod encoding;
mod error;
mod formation;
mod lost_disk;
mod target;
#[cfg(test)]
mod tests;
mod witness;

#[cfg(feature = "operator")]
pub(crate) use self::autopilot::MIN_DEAD_SERVER_TIMEOUT;
pub use self::autopilot::{AutopilotConfig, ServerHealth};
pub(crate) use self::autopilot::{Observation, Observations};
pub use self::change::Change;
pub(crate) use self::change::{ChangeOptions, ChangeRecord, Intent, StepKind};
pub use self::error::MembershipError;
pub use self::formation::FormationProblem;
pub(crate) use self::formation::{
    Cluster, Decision, Formation, Introduction, lost_data, state_without_log,
};
pub use self::lost_disk::{LostDisk, LostDiskStep};
pub use self::witness::WitnessStatus;
pub(crate) use self::witness::WitnessStep;
use self::witness::{SlotState, WitnessSlot};

/// The members of a cluster at one index of the log.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Membership {
    /// The index of the entry that created this membership.
    pub(crate) index: u64,
    /// The active version. It never decreases.
    pub(crate) version: Version,
    pub(crate) is_version_held: bool,
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// In a joint configuration (joint consensus), the voters of the old configuration.
    pub(crate) outgoing: BTreeMap<NodeId, Member>,
    /// Learners that become voters after they have caught up. A new leader continues the promotion.
    pub(crate) staging: BTreeSet<NodeId>,
    /// Members that leave when the [target](Change::SetTarget) is reached.
    pub(crate) leaving: BTreeMap<NodeId, Leaving>,
    /// Removed servers, oldest first. They must not join again.
    pub(crate) tombstones: Vec<Tombstone>,
    pub(crate) autopilot: AutopilotConfig,
    /// The index of the entry that changed `autopilot`. 0 in a change that is not in the log yet.
    pub(crate) autopilot_index: u64,
    /// The entry after which entries can contain several commands: the change that has activated
    /// [`Version::BATCHES`], or the first one of a cluster that was created from a backup. It never
    /// changes. `None` before, and in a change that is not in the log yet.
    pub(crate) batches_after: Option<u64>,
    /// The name or address of the voter that the leader has removed because it had lost its data,
    /// until the voters change again.
    pub(crate) vacant: Option<String>,
    /// `None` if the cluster never had a witness.
    pub(crate) witness_slot: Option<WitnessSlot>,
}

/// What happens to a member when the target is reached.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Leaving {
    /// It is removed from the cluster.
    Cluster = 0,
    /// It becomes a learner.
    Voters = 1,
}

/// A removed server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Tombstone {
    pub(crate) id: RaftId,
    /// The index of the entry that removed the server. 0 in a change that is not in the log yet.
    pub(crate) index: u64,
    /// Whether the server was removed because it had not responded.
    pub(crate) by_autopilot: bool,
}

impl Membership {
    /// The index of the first membership of a cluster.
    pub(crate) const FIRST_INDEX: u64 = 1;
    /// Stands for the index of a change that is not in the log yet. [`Self::after`] replaces it.
    const PENDING_INDEX: u64 = 0;

    /// Creates the first membership of a cluster. It must be the same on all founders, so they
    /// announce their versions later.
    pub(crate) fn first(members: impl IntoIterator<Item = Member>) -> Self {
        let members = members.into_iter().map(|member| (member.id, member)).collect_tree();
        Self {
            index: Self::FIRST_INDEX,
            version: Version::FIRST,
            members,
            autopilot_index: Self::FIRST_INDEX,
            ..Self::default()
        }
    }

    /// Returns the members after the change in the payload of an entry, without outgoing voters.
    /// Returns `None` for the end of a joint configuration. Only the simulator uses this.
    #[cfg(feature = "runtime-sim")]
    #[doc(hidden)]
    #[must_use]
    pub fn after_change(payload: bytes::Bytes) -> Option<Self> {
        ChangeRecord::decode(payload).ok().map(|record| record.after)
    }

    /// Returns this membership with only one of its members, or with its removal.
    pub(crate) fn only(&self, id: NodeId) -> Self {
        let mut members = BTreeMap::new();
        if let Some(member) = self.member(id) {
            members.insert(id, member.clone());
        }
        let mut tombstones = Vec::new();
        if self.removal(id).is_some() {
            tombstones.extend(self.tombstones.iter().filter(|removed| removed.id == id.to_raft()));
        }

        Self {
            index: self.index,
            version: self.version,
            members,
            tombstones,
            autopilot: self.autopilot.clone(),
            autopilot_index: self.autopilot_index,
            batches_after: self.batches_after,
            ..Self::default()
        }
    }

    /// Returns whether no change was made since the cluster was formed.
    pub(crate) fn is_first(&self) -> bool {
        self.index == Self::FIRST_INDEX
    }

    /// Returns the position of the log entry that created this membership.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.positions().of(EntryIndex(self.index))
    }

    /// Returns how positions follow from the entries of this cluster's log.
    pub(crate) fn positions(&self) -> Positions {
        Positions::new(self.batches_after)
    }

    /// Creates a membership with this active version of the application. Only the conformance kit
    /// uses it. Not part of the API.
    #[doc(hidden)]
    pub fn for_test(members: impl IntoIterator<Item = Member>, application: u32) -> Self {
        Self { version: Version { kontiki: Version::TIME, application }, ..Self::first(members) }
    }

    /// Returns the active version of the cluster, which all members support. It never decreases.
    ///
    /// The leader raises it when all members, including learners, support a newer one.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns whether an operator has stopped the automatic upgrade of the
    /// [version](Self::version) with [`Change::HoldVersion`].
    #[must_use]
    #[doc(alias("pinned"))]
    pub fn is_version_held(&self) -> bool {
        self.is_version_held
    }

    /// Returns the newest version that all members support. Members that have not announced one yet
    /// support the first one. A witness supports every version.
    pub(crate) fn supported_version(&self) -> Version {
        let announced = self.all_members().map(|member| member.version.max(Version::FIRST));
        let common = announced.reduce(Version::min).unwrap_or_default();
        common.without_witness().max(self.version)
    }

    /// Returns the settings by which the leader judges and maintains the servers.
    #[must_use]
    pub fn autopilot(&self) -> &AutopilotConfig {
        &self.autopilot
    }

    /// Returns the position of the log entry that last changed the [settings](Self::autopilot) of
    /// autopilot. The first removal that the leader itself makes also counts.
    #[must_use]
    pub fn autopilot_index(&self) -> u64 {
        self.positions().of(EntryIndex(self.autopilot_index))
    }

    /// Returns the name or address of the voter that was removed because it had lost its data,
    /// until a new voter is promoted or an operator changes the voters.
    ///
    /// The leader removes no other voter during this time. To end it without a new voter,
    /// [set the target](Change::SetTarget) to the present members.
    #[must_use]
    #[doc(alias("voter slot"))]
    pub fn vacant_place(&self) -> Option<&str> {
        self.vacant.as_deref()
    }

    /// Returns all members, sorted by id. In a joint configuration, these are the new ones.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the member with this id.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns the member with this address.
    #[must_use]
    pub fn member_at(&self, address: &str) -> Option<&Member> {
        self.members().find(|member| member.address == address)
    }

    /// Returns all voters, except a [witness](Self::has_witness).
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members().filter(|member| member.role == Role::Voter)
    }

    /// Returns whether both memberships have the same voters, including the witness.
    pub(crate) fn has_voters_of(&self, other: &Self) -> bool {
        self.voters().map(|voter| voter.id).eq(other.voters().map(|voter| voter.id))
            && self.voting_witness() == other.voting_witness()
    }

    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(|member| member.role == Role::Voter)
    }

    /// Returns this membership with the index of another one in the same log.
    pub(crate) fn with_index_of(self, other: &Self) -> Self {
        Self { index: other.index, batches_after: other.batches_after, ..self }
    }

    /// Returns whether the old and the new configuration are both in force (joint consensus).
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns the voters of the old configuration, if there are two
    /// ([`is_joint`](Self::is_joint)).
    pub fn outgoing_voters(&self) -> impl Iterator<Item = &Member> {
        self.outgoing.values()
    }

    /// Returns whether a majority of the voters has a property, by their
    /// [`raft_id`](NodeId::raft_id). In a joint configuration, this must also be true for the old
    /// voters. A witness is one of them.
    pub(crate) fn has_majority(&self, has_property: impl Fn(RaftId) -> bool) -> bool {
        self.quorums().all(|voters| {
            voters.iter().filter(|id| has_property(id.to_raft())).count() > voters.len() / 2
        })
    }

    /// Returns the voters with the witness, and in a joint configuration also the old ones.
    fn quorums(&self) -> impl Iterator<Item = Vec<NodeId>> {
        let new = voter_ids(self.voters(), self.voting_witness());
        let old =
            self.is_joint().then(|| voter_ids(self.outgoing_voters(), self.outgoing_witness()));
        [new].into_iter().chain(old)
    }

    /// Returns whether the member is a learner that the leader promotes after it has caught up.
    #[must_use]
    pub fn is_staging(&self, id: NodeId) -> bool {
        self.staging.contains(&id)
    }

    /// Returns all members, including voters that are about to leave.
    pub(crate) fn all_members(&self) -> impl Iterator<Item = &Member> {
        let leaving = self.outgoing.values().filter(|old| !self.members.contains_key(&old.id));
        self.members.values().chain(leaving)
    }

    pub(crate) fn by_raft_id(&self, id: RaftId) -> Option<&Member> {
        self.all_members().find(|member| member.id.to_raft() == id)
    }

    /// Returns how this server was removed. Returns `None` while the server is still a voter of the
    /// old configuration.
    pub(crate) fn removal(&self, id: NodeId) -> Option<Removed> {
        let tombstone = self.tombstones.iter().rfind(|removed| removed.id == id.to_raft())?;
        if self.by_raft_id(tombstone.id).is_some() {
            return None;
        }

        // Data of format version 0 lacks the index of a removal, so this membership limits it.
        let entry = tombstone.index.min(self.index);
        let position = self.positions().of(EntryIndex(entry));
        Some(Removed { index: position, by_autopilot: tombstone.by_autopilot })
    }

    /// Returns the position of the last removal by autopilot, or 0 if there is none.
    pub(crate) fn last_removal_by_autopilot(&self) -> u64 {
        let last = self.tombstones.iter().rfind(|removed| removed.by_autopilot);
        last.map_or(0, |removed| self.positions().of(EntryIndex(removed.index.min(self.index))))
    }

    /// Returns an id with the prefix of the last removed server. The rest of its id is not stored.
    #[cfg(feature = "operator")]
    pub(crate) fn last_removed(&self) -> Option<NodeId> {
        self.tombstones.last().map(|removed| removed.id.to_node())
    }

    /// Returns whether a cluster can have this membership: there is a voter, and all ids have
    /// different prefixes, because the engine uses only these.
    pub(crate) fn is_valid(&self) -> bool {
        let mut ids_by_prefix = BTreeMap::new();
        for id in self.members.keys().chain(self.outgoing.keys()) {
            let first_with_prefix = *ids_by_prefix.entry(id.to_raft()).or_insert(*id);
            if first_with_prefix != *id {
                return false;
            }
        }

        let has_voter = self.voters().next().is_some();
        let is_witness_valid =
            self.witness().is_none_or(|id| id.is_valid() && self.by_raft_id(id).is_none());
        has_voter && is_witness_valid
    }

    /// Returns whether this membership, and a joint configuration after it, fit into a message.
    pub(crate) fn fits_messages(&self) -> bool {
        self.encode().len() <= MAX_MEMBERSHIP_BYTES
    }
}

/// A member of the cluster.
///
/// ```
/// use kontiki::{Member, NodeId};
///
/// let member = Member::voter(NodeId::from(1), "10.0.0.1:4647").with_name("db-1");
/// assert_eq!(member.name, "db-1");
/// ```
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users change members with the update syntax")]
#[doc(alias("BasicNode"))]
pub struct Member {
    /// The id of the server.
    pub id: NodeId,
    /// A human-readable name. It may be empty. Otherwise, it is unique in the cluster.
    pub name: String,
    /// The address, in the format of the transport.
    pub address: String,
    /// The role, which determines whether the member votes.
    pub role: Role,
    /// Data for the application, such as the zone of the server or the address of its API. All
    /// servers see it. Keys and values may have 4 KiB in total.
    pub metadata: BTreeMap<String, String>,
    /// A leader transfers its leadership to a voter with a higher priority; see
    /// [`Config::priority`](crate::Config::priority). Servers update this field themselves.
    pub priority: i32,
    /// The newest versions that the server supports. 0 if it has not announced them yet. Servers
    /// update this field themselves.
    pub version: Version,
}

impl Member {
    /// Creates a voter without a name.
    pub fn voter(id: NodeId, address: impl Into<String>) -> Self {
        Self {
            id,
            name: String::new(),
            address: address.into(),
            role: Role::Voter,
            metadata: BTreeMap::new(),
            priority: 0,
            version: Version::default(),
        }
    }

    /// Creates a learner without a name.
    pub fn learner(id: NodeId, address: impl Into<String>) -> Self {
        Self { role: Role::Learner, ..Self::voter(id, address) }
    }

    /// Sets the name.
    #[must_use]
    pub fn with_name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Returns the name for log lines, or the address if there is no name. Control characters are
    /// escaped.
    pub(crate) fn label(&self) -> String {
        let text = if self.name.is_empty() { &self.address } else { &self.name };
        Escaped(text).to_string()
    }

    /// Returns whether a server with the name `name` in its certificate may be this member.
    ///
    /// A server adds its name after the cluster was formed. Until it receives a certificate, its
    /// address may serve as its name.
    pub(crate) fn may_have_name(&self, name: &str) -> bool {
        self.name.is_empty() || self.name == self.address || self.name == name
    }

    /// Returns whether both are different servers with the same name.
    pub(crate) fn has_name_of(&self, other: &Self) -> bool {
        self.id != other.id && self.name == other.name && !self.name.is_empty()
    }

    /// Returns whether the address, the name and the metadata have valid lengths.
    pub(crate) fn is_valid(&self) -> bool {
        let metadata_bytes: usize =
            self.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        !self.address.is_empty()
            && self.address.len().max(self.name.len()) <= MAX_TEXT_BYTES
            && metadata_bytes <= MAX_METADATA_BYTES
    }
}

/// The role of a member.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[expect(clippy::exhaustive_enums, reason = "Raft has no third role")]
pub enum Role {
    /// Receives the log but does not vote.
    Learner,
    /// Votes in elections and counts for commits.
    Voter,
}

/// Returns the ids of the voters of one configuration, including its witness.
fn voter_ids<'a>(voters: impl Iterator<Item = &'a Member>, witness: Option<RaftId>) -> Vec<NodeId> {
    voters.map(|voter| voter.id).chain(witness.map(RaftId::to_node)).collect()
}

/// Maximum length of a member's name or address.
pub(crate) const MAX_TEXT_BYTES: usize = 1024;
/// Maximum total length of the keys and values in a member's metadata.
pub(crate) const MAX_METADATA_BYTES: usize = 4 << 10;
/// Maximum encoded size of the members and removed servers of one configuration. Larger ones would
/// not fit into messages.
pub(crate) const MAX_MEMBERSHIP_BYTES: usize = 64 << 10;
