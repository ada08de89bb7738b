//! The replicated list of all groups of a cluster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{Read as _, Write};
use std::mem;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::common::id::{LogId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::common::version::Version;
use crate::membership::{MAX_TEXT_BYTES, Member};
use crate::state::machine::BoxError;
use crate::typed::{Input, State};

mod encoding;
#[cfg(test)]
pub(super) mod tests;

/// Which groups exist, and which servers should have a replica of each.
///
/// A server repeats a command if it receives no response. A repeated command has no further effect,
/// even if it arrives late.
///
/// Snapshots of earlier releases lack the fields that were added later. Give these
/// `#[serde(default)]`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Catalog {
    /// The groups, by number. Clones of the catalog share them.
    #[serde(serialize_with = "encoding::write_groups", deserialize_with = "encoding::read_groups")]
    pub(crate) groups: BTreeMap<u64, Arc<GroupPlan>>,
    /// Replicas that no group has any more. Their servers must delete the data.
    pub(crate) discarded: Vec<PlannedReplica>,
    /// The [`raft_id`](NodeId::raft_id) of the replicas that were deleted last, oldest first.
    deleted: VecDeque<u64>,
    /// The position of the last command that was not rejected.
    pub(crate) revision: u64,
}

/// A group, as it should be.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct GroupPlan {
    /// The name of the kind, which determines the state machine.
    pub(crate) kind: String,
    /// Random. Distinguishes this group from an earlier one with the same number.
    pub(crate) token: String,
    /// The first members. They never change, because the id of the cluster follows from them.
    pub(crate) founders: Vec<PlannedReplica>,
    /// The members that the group should have. The first one is the preferred leader.
    pub(crate) replicas: Vec<PlannedReplica>,
    /// Other replicas, which may still be members.
    pub(crate) leaving: Vec<PlannedReplica>,
    /// The number of replicas that the group should have. There are fewer in a small cluster.
    pub(crate) size: usize,
    /// Whether the group has ever been settled, and therefore has data.
    pub(crate) is_formed: bool,
    /// Whether the group has had a leader, and its members were exactly the `replicas`.
    pub(crate) is_settled: bool,
    /// The position of the command that has determined the members.
    pub(crate) placed_at: u64,
    /// The version of kontiki's data that the founders support, if it is 3 or higher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<u32>,
}

/// A member of a group.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct PlannedReplica {
    /// The random id of the node. No other replica ever has it.
    #[serde(serialize_with = "encoding::write_id", deserialize_with = "encoding::read_id")]
    pub(crate) id: NodeId,
    /// The id of the server, in the membership of the catalog.
    #[serde(serialize_with = "encoding::write_id", deserialize_with = "encoding::read_id")]
    pub(crate) server: NodeId,
}

/// A change of the catalog.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum CatalogCommand {
    /// Creates a group.
    Create {
        group: u64,
        kind: String,
        token: String,
        replicas: Vec<PlannedReplica>,
        size: usize,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        version: Option<u32>,
    },
    /// The data of these discarded replicas was deleted, or their servers have left the cluster.
    Deleted {
        #[serde(serialize_with = "encoding::write_ids", deserialize_with = "encoding::read_ids")]
        replicas: Vec<NodeId>,
    },
    /// Sets the members that the group should have. A server that already has a replica keeps it
    /// with its present id.
    Place { group: u64, token: String, replicas: Vec<PlannedReplica>, size: usize },
    /// Runs an automatic `Place`, unless another command has changed the members of its group since
    /// the one at `placed_at`. Needs data version 10.
    Repair { group: u64, placed_at: u64, place: Box<Self> },
    /// Removes a group.
    Remove { group: u64, token: String },
    /// The members of the group are those that the catalog requires since the command at
    /// [`placed_at`](GroupPlan::placed_at). A later `Place` makes this report obsolete.
    Settled { group: u64, token: String, placed_at: u64 },
}

/// The reason why a command has no effect.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum CatalogRejection {
    /// There is another group with this number.
    Exists,
    /// The command contradicts the catalog or itself, for this reason.
    Invalid(String),
    /// There is no group with this number and token.
    NotFound,
}

impl State for Catalog {
    type Command = CatalogCommand;
    type Response = Result<(), CatalogRejection>;

    // The default formats would be a tenth of the library's code.
    const OMITS_DEFAULT_FORMATS: bool = true;

    /// Applies a command to the catalog, which lists the Raft groups and their planned replicas. A
    /// rejected command changes nothing, not even the revision.
    ///
    /// The number of a removed group can be reused, so commands also name the group's random
    /// `token`.
    fn apply(&mut self, log_id: LogId, command: CatalogCommand) -> Self::Response {
        match command {
            CatalogCommand::Create { group, kind, token, replicas, size, version } => {
                let plan = GroupPlan {
                    kind,
                    token,
                    founders: replicas.clone(),
                    replicas,
                    leaving: Vec::new(),
                    size,
                    is_formed: false,
                    is_settled: false,
                    placed_at: log_id.index,
                    version,
                };
                self.create(group, plan)?;
            }
            // Obsolete replicas stay in `discarded` until this command reports their data as gone.
            CatalogCommand::Deleted { replicas } => self.forget(replicas),
            // The group should move to these replicas.
            CatalogCommand::Place { group, token, replicas, size } => {
                let new_plan = self.find(group, &token)?.placed(replicas, size, log_id.index);
                self.replace(group, new_plan)?;
            }
            CatalogCommand::Repair { group, placed_at, place } => {
                if self.groups.get(&group).is_some_and(|known| known.placed_at != placed_at) {
                    return invalid("the group was placed again".to_owned());
                }
                return self.apply(log_id, *place);
            }
            CatalogCommand::Remove { group, token } => {
                let removed = self.find(group, &token)?;
                self.groups.remove(&group);
                self.discarded.extend(removed.members());
            }
            // The group's leader reports that its members match the plan of log index `placed_at`.
            CatalogCommand::Settled { group, token, placed_at } => {
                self.settle(group, &token, placed_at)?;
            }
        }

        self.revision = log_id.index;
        Ok(())
    }

    /// Every release writes the catalog as JSON.
    fn encode<T: Serialize>(value: &T, to: impl Write) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(to, value)?)
    }

    fn decode<T: DeserializeOwned>(mut from: Input<'_>) -> Result<T, BoxError> {
        let mut json = Vec::new();
        from.read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

impl Catalog {
    /// Returns the first members of a group, which are the same on all servers.
    pub(crate) fn first_members(group: &GroupPlan) -> Vec<Member> {
        // All releases with this catalog support batches. Without a version, each member would
        // announce it with a change of its own.
        let version =
            Version { kontiki: group.version.unwrap_or(Version::BATCHES), application: 1 };

        // The first founder is the preferred leader.
        let members = group.founders.iter().enumerate().map(|(index, founder)| Member {
            priority: i32::from(index == 0),
            version,
            ..Member::voter(founder.id, founder.server.to_string())
        });
        members.collect()
    }

    /// Returns whether a command keeps the replicas of its group, and only changes their order.
    pub(crate) fn only_changes_leader(&self, command: &CatalogCommand) -> bool {
        let CatalogCommand::Place { group, replicas, .. } = command else { return false };
        self.groups.get(group).is_some_and(|known| {
            known.replicas.len() == replicas.len() && missing(replicas, &known.replicas).is_empty()
        })
    }

    fn create(&mut self, number: u64, new: GroupPlan) -> Result<(), CatalogRejection> {
        if let Some(known) = self.groups.get(&number) {
            // The same token means that the command was repeated.
            return if known.token == new.token { Ok(()) } else { Err(CatalogRejection::Exists) };
        }
        if number == 0 {
            return invalid("the servers themselves are group 0".to_owned());
        }
        self.replace(number, new)
    }

    /// Marks a group as settled, and discards its leaving replicas. Ignores a report that is not
    /// about the current placement.
    fn settle(&mut self, number: u64, token: &str, placed_at: u64) -> Result<(), CatalogRejection> {
        let mut group = self.find(number, token)?;
        if group.placed_at != placed_at {
            return Ok(());
        }

        group.is_formed = true;
        group.is_settled = true;
        self.discarded.append(&mut group.leaving);
        self.groups.insert(number, Arc::new(group));
        Ok(())
    }

    /// Inserts a group, or a new version of it, if it is valid.
    fn replace(&mut self, number: u64, new: GroupPlan) -> Result<(), CatalogRejection> {
        new.check()?;
        let known = self.groups.get(&number).map(|group| &group.replicas[..]);
        let added = missing(&new.replicas, known.unwrap_or_default());
        self.check_ids(&added)?;

        self.groups.insert(number, Arc::new(new));
        Ok(())
    }

    /// Checks that these replicas have ids that no other one has or had.
    ///
    /// The servers store data under the id. The data of another replica would be taken for that of
    /// the new one, or be deleted with it. A returning id would belong to a node that has forgotten
    /// its votes.
    fn check_ids(&self, new: &[PlannedReplica]) -> Result<(), CatalogRejection> {
        if new.is_empty() {
            return Ok(());
        }

        let raft_id = |replica: &PlannedReplica| replica.id.raft_id();
        let ids: BTreeSet<u64> = new.iter().map(raft_id).collect_tree();
        let members = self.groups.values().flat_map(|group| group.members());
        let known = members.chain(&self.discarded).map(raft_id);
        let is_used = known.chain(self.deleted.iter().copied()).any(|id| ids.contains(&id));
        let has_duplicates = ids.len() < new.len();

        if is_used || has_duplicates {
            return invalid("the id of a new replica was already used".to_owned());
        }
        Ok(())
    }

    /// Drops discarded replicas whose data no longer exists.
    fn forget(&mut self, deleted: Vec<NodeId>) {
        let deleted: BTreeSet<NodeId> = deleted.into_iter().collect_tree();
        let forgotten = self.discarded.extract_if(.., |replica| deleted.contains(&replica.id));
        self.deleted.extend(forgotten.map(|replica| replica.id.raft_id()));

        let excess = self.deleted.len().saturating_sub(MAX_DELETED);
        self.deleted.drain(..excess);
    }

    /// Returns a copy of a group.
    fn find(&self, number: u64, token: &str) -> Result<GroupPlan, CatalogRejection> {
        match self.groups.get(&number) {
            Some(group) if group.token == token => Ok(GroupPlan::clone(group)),
            _ => Err(CatalogRejection::NotFound),
        }
    }
}

impl GroupPlan {
    /// Returns all replicas that may be members.
    pub(crate) fn members(&self) -> impl Iterator<Item = &PlannedReplica> {
        self.replicas.iter().chain(&self.leaving)
    }

    /// Returns the replica on `server`, even if that replica is leaving.
    pub(crate) fn member_on(&self, server: NodeId) -> Option<&PlannedReplica> {
        self.members().find(|replica| replica.server == server)
    }

    /// Returns the replica on `server`, unless that replica is leaving.
    pub(crate) fn replica_on(&self, server: NodeId) -> Option<&PlannedReplica> {
        self.replicas.iter().find(|replica| replica.server == server)
    }

    /// Returns this group with the replicas that the command at `position` requests.
    fn placed(mut self, wanted: Vec<PlannedReplica>, size: usize, position: u64) -> Self {
        // A server that already has a replica keeps it, with its present id.
        let old = mem::replace(&mut self.replicas, wanted);
        for replica in &mut self.replicas {
            if let Some(known) = old.iter().find(|known| known.server == replica.server) {
                *replica = *known;
            }
        }

        // A group stays settled if only the order of its replicas changes.
        let left = missing(&old, &self.replicas);
        if !left.is_empty() || !missing(&self.replicas, &old).is_empty() {
            self.is_settled = false;
            self.placed_at = position;
        }

        self.leaving.extend(left);
        self.size = size;
        self
    }

    /// Validates the plan of a group, as far as that is possible without the other groups. A group
    /// may have fewer replicas than its desired `size`, for example in a small cluster.
    fn check(&self) -> Result<(), CatalogRejection> {
        let count = self.replicas.len();
        let size = self.size;
        if count == 0 || count > size || size > MAX_REPLICAS {
            let limits = format!("a group has 1 to {MAX_REPLICAS} replicas");
            return invalid(format!("{limits}, but {count} of {size} were requested"));
        }

        let bytes = self.kind.len().max(self.token.len());
        if bytes > MAX_TEXT_BYTES {
            return invalid(format!("a name is {bytes} bytes long, the limit is {MAX_TEXT_BYTES}"));
        }

        // The address of a member is the id of its server, and two members cannot have the same.
        let mut servers = BTreeSet::new();
        for PlannedReplica { server, .. } in self.members() {
            let is_first = servers.insert(*server);
            if !is_first {
                return invalid(format!(
                    "server {server} cannot have two replicas of a group, and one may still be \
                     leaving"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the replicas that are only in the first list.
fn missing(first: &[PlannedReplica], second: &[PlannedReplica]) -> Vec<PlannedReplica> {
    first.iter().filter(|replica| !second.contains(replica)).copied().collect()
}

fn invalid(reason: String) -> Result<(), CatalogRejection> {
    Err(CatalogRejection::Invalid(reason))
}

/// The number of replicas from which on a group keeps its quorum without one of them.
pub(super) const MIN_FAULT_TOLERANT_SIZE: usize = 3;
/// The maximum number of replicas of a group. While a group moves, its membership contains the old
/// and the new ones, and must fit into a message.
const MAX_REPLICAS: usize = 100;
/// The number of deleted replicas whose ids are remembered. A command that is repeated this late
/// must not use them again.
const MAX_DELETED: usize = 4096;
