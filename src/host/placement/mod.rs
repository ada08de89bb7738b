//! Plans which servers have the replicas of the groups, and which of them should lead.
//!
//! A replica moves only if its server was removed from the cluster. It does not move to give all
//! servers the same number of replicas, because this would copy the data of a whole group. A new
//! server therefore gets replicas of new groups, of groups that have too few, and those of removed
//! servers. A server that fails and returns changes nothing here: it stays the preferred leader of
//! its groups.
//!
//! The functions are deterministic. With r replicas and s servers, they take O((r + s) log s)
//! steps. Each change of a preferred leader can take as many, but usually takes few.

mod leaders;
mod load;
#[cfg(test)]
mod tests;

use self::load::{Load, ReplicaRole};
use super::catalog::{Catalog, CatalogCommand, GroupPlan, PlannedReplica};
use crate::common::id::NodeId;

/// Selects the servers of a new group: those with the fewest replicas, the preferred leader first.
/// Returns fewer than `size` if the cluster is smaller.
///
/// `pending` contains the servers of groups that are being created, but are not in the catalog yet,
/// the latest ones last. Groups that are created at the same time would otherwise get the same
/// servers.
pub(crate) fn choose<'a>(
    catalog: &Catalog,
    pending: impl IntoIterator<
        Item = &'a Vec<NodeId>,
        IntoIter: DoubleEndedIterator + ExactSizeIterator,
    >,
    servers: &[NodeId],
    size: usize,
) -> Vec<NodeId> {
    let pending = pending.into_iter();
    // The seed breaks ties between servers with the same number of replicas.
    let seed = catalog.revision.wrapping_add(pending.len() as u64);

    // Count only the latest pending groups, which are enough to use all servers equally. With
    // thousands of groups, it would take seconds to count all others for each new one.
    let latest = pending.rev().take(servers.len().max(MIN_PENDING));
    let pending_roles = latest.flat_map(|servers| roles(servers.iter().copied()));
    let mut load = Load::new(servers, existing_roles(catalog).chain(pending_roles), seed);

    let mut chosen = Vec::new();
    while chosen.len() < size
        && let Some(server) = load.take_server(&chosen)
    {
        chosen.push(server);
    }
    load.put_leader_first(&mut chosen);
    chosen
}

/// Plans up to `max_commands` commands that improve the placement of the Raft groups in `catalog`
/// on the `servers` of the cluster. The result is empty if nothing remains to be done.
///
/// Replicas of removed servers get new servers, and groups with too few replicas get more. After
/// that, the preferred leaders are spread evenly. A group whose members are still changing stays as
/// it is, unless one of its servers was removed. `new_id` creates the ids of replicas.
///
/// The `failed` servers are members that do not respond. They get no new replicas.
pub(crate) fn plan(
    catalog: &Catalog,
    servers: &[NodeId],
    failed: &[NodeId],
    max_commands: usize,
    new_id: &mut dyn FnMut() -> NodeId,
) -> Vec<CatalogCommand> {
    if servers.is_empty() {
        // The members are not known yet.
        return Vec::new();
    }

    // Count the replicas and leaders of each server. The seed breaks ties between servers.
    let seed = catalog.revision;
    let mut load = Load::new(servers, existing_roles(catalog), seed);

    // A removed server can never confirm that it has deleted its discarded replicas, so let the
    // catalog forget them.
    let mut commands = Vec::new();
    if max_commands > 0
        && let Some(command) = forget_replicas(catalog, &load)
    {
        commands.push(command);
    }

    // Repair the groups that lack replicas.
    for (number, group) in &catalog.groups {
        if commands.len() == max_commands {
            break;
        }
        if let Some(replicas) = repair(group, &mut load, failed, new_id) {
            commands.push(place(*number, group, replicas));
        }
    }

    // Balance the leaders only when nothing is left to repair.
    if !commands.is_empty() || load.has_even_leaders() {
        return commands;
    }
    leaders::spread(catalog, servers, max_commands)
}

/// Drops discarded replicas of removed servers, which cannot confirm that they deleted the data.
fn forget_replicas(catalog: &Catalog, load: &Load) -> Option<CatalogCommand> {
    let lost = catalog.discarded.iter().filter(|replica| !load.has_server(replica.server));
    let replicas: Vec<NodeId> = lost.map(|replica| replica.id).take(MAX_FORGOTTEN).collect();
    (!replicas.is_empty()).then_some(CatalogCommand::Deleted { replicas })
}

/// Returns a new list of replicas for a Raft group that lacks some, or `None` if no change is
/// needed or possible. `load` counts the replicas on each server of the cluster. The `failed`
/// servers get no new replica.
fn repair(
    group: &GroupPlan,
    load: &mut Load,
    failed: &[NodeId],
    new_id: &mut dyn FnMut() -> NodeId,
) -> Option<Vec<PlannedReplica>> {
    if !needs_replicas(group, load) {
        return None;
    }

    // New replicas need a member to copy the data from. `members()` also includes the replicas that
    // are leaving the group.
    let has_data = group.members().any(|replica| load.has_server(replica.server));
    if !has_data {
        return None;
    }

    // Keep the replicas whose servers are still in the cluster.
    let remaining = group.replicas.iter().filter(|replica| load.has_server(replica.server));
    let mut replicas: Vec<PlannedReplica> = remaining.copied().collect();

    // Add replicas on the servers with the lowest load, which `take_server` then increases. A
    // server can have only one replica of a group, even while that replica is leaving.
    let members = group.members().map(|replica| replica.server);
    let mut excluded: Vec<NodeId> = members.chain(failed.iter().copied()).collect();
    while replicas.len() < group.size
        && let Some(server) = load.take_server(&excluded)
    {
        replicas.push(PlannedReplica { id: new_id(), server });
        excluded.push(server);
    }

    // If no server was free, the list may be empty or unchanged.
    if replicas.is_empty() || replicas == group.replicas {
        return None;
    }
    Some(replicas)
}

/// Returns whether the cluster has removed a server of `group`, or the group can grow. A group that
/// is too small grows only when it is settled: its last membership change is complete.
fn needs_replicas(group: &GroupPlan, load: &Load) -> bool {
    let remaining = group.replicas.iter().filter(|replica| load.has_server(replica.server));
    let remaining_count = remaining.count();
    let has_lost_some = remaining_count < group.replicas.len();
    let can_grow = group.is_settled && remaining_count < group.size;
    has_lost_some || can_grow
}

pub(super) fn place(
    number: u64,
    group: &GroupPlan,
    replicas: Vec<PlannedReplica>,
) -> CatalogCommand {
    CatalogCommand::Place { group: number, token: group.token.clone(), replicas, size: group.size }
}

/// Returns the server of each replica, and whether it should lead its group.
fn existing_roles(catalog: &Catalog) -> impl Iterator<Item = ReplicaRole> {
    let groups = catalog.groups.values();
    groups.flat_map(|group| roles(group.replicas.iter().map(|replica| replica.server)))
}

fn roles(servers: impl Iterator<Item = NodeId>) -> impl Iterator<Item = ReplicaRole> {
    servers.enumerate().map(|(index, server)| ReplicaRole { server, should_lead: index == 0 })
}

/// The number of pending groups that are counted in any case.
const MIN_PENDING: usize = 100;
/// The maximum number of discarded replicas that one command drops, because the size of commands is
/// limited. The next plan drops more.
const MAX_FORGOTTEN: usize = 1000;
