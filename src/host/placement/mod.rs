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

use self::load::Load;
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
    let seed = catalog.revision.wrapping_add(pending.len() as u64);
    // These are enough to use all servers equally. With thousands of groups, it would take seconds
    // to count all others for each new one.
    let latest = pending.rev().take(servers.len().max(MIN_PENDING));
    let pending = latest.flat_map(|servers| roles(servers.iter().copied()));
    let mut load = Load::new(servers, existing_roles(catalog).chain(pending), seed);
    let mut chosen = Vec::new();
    while chosen.len() < size
        && let Some(server) = load.take_server(&chosen)
    {
        chosen.push(server);
    }
    load.put_leader_first(&mut chosen);
    chosen
}

/// Returns the next changes, at most `max`. Returns none if nothing remains to be done.
///
/// Replicas of removed servers get new servers, and groups with too few replicas get more. After
/// that, the preferred leaders are spread evenly. A group whose members are still changing stays as
/// it is, unless one of its servers was removed. `new_id` creates the ids of replicas.
///
/// A group stays on removed servers if it has no replica on another one, because only these have
/// its data. The `failed` servers get no new replicas, which could not receive this data.
pub(crate) fn plan(
    catalog: &Catalog,
    servers: &[NodeId],
    failed: &[NodeId],
    max: usize,
    new_id: &mut dyn FnMut() -> NodeId,
) -> Vec<CatalogCommand> {
    if servers.is_empty() {
        // The members are not known yet.
        return Vec::new();
    }
    let mut load = Load::new(servers, existing_roles(catalog), catalog.revision);
    let forgotten = forget_replicas(catalog, &load);
    let repaired = catalog.groups.iter().filter_map(|(number, group)| {
        let replicas = repair(group, &mut load, failed, new_id)?;
        Some(place(*number, group, replicas))
    });
    let commands: Vec<CatalogCommand> = forgotten.into_iter().chain(repaired).take(max).collect();
    if !commands.is_empty() || load.has_even_leaders() {
        return commands;
    }
    leaders::spread(catalog, servers, max)
}

/// Drops discarded replicas of removed servers, which cannot confirm that they deleted the data.
fn forget_replicas(catalog: &Catalog, load: &Load) -> Option<CatalogCommand> {
    let lost = catalog.discarded.iter().filter(|replica| !load.has_server(replica.server));
    let replicas: Vec<NodeId> = lost.map(|replica| replica.id).take(MAX_FORGOTTEN).collect();
    (!replicas.is_empty()).then_some(CatalogCommand::Deleted { replicas })
}

/// Returns the replicas that a group needs instead of its present ones, or `None` if it needs no
/// change.
fn repair(
    group: &GroupPlan,
    load: &mut Load,
    failed: &[NodeId],
    new_id: &mut dyn FnMut() -> NodeId,
) -> Option<Vec<PlannedReplica>> {
    let is_present = |replica: &&PlannedReplica| load.has_server(replica.server);
    let present = group.replicas.iter().filter(is_present).count();
    let has_lost_some = present < group.replicas.len();
    let can_grow = group.is_settled && present < group.size;
    let has_data = || group.members().any(|replica| is_present(&replica));
    if !(has_lost_some || can_grow) || !has_data() {
        return None;
    }
    let mut replicas: Vec<PlannedReplica> =
        group.replicas.iter().filter(is_present).copied().collect();
    // A server can have only one replica of a group, also while that one is leaving.
    let members = group.members().map(|replica| replica.server);
    let mut excluded: Vec<NodeId> = members.chain(failed.iter().copied()).collect();
    while replicas.len() < group.size
        && let Some(server) = load.take_server(&excluded)
    {
        replicas.push(PlannedReplica { id: new_id(), server });
        excluded.push(server);
    }
    (!replicas.is_empty() && replicas != group.replicas).then_some(replicas)
}

fn place(number: u64, group: &GroupPlan, replicas: Vec<PlannedReplica>) -> CatalogCommand {
    CatalogCommand::Place { group: number, token: group.token.clone(), replicas, size: group.size }
}

/// Returns the server of each replica, and whether it should lead its group.
fn existing_roles(catalog: &Catalog) -> impl Iterator<Item = (NodeId, bool)> {
    let groups = catalog.groups.values();
    groups.flat_map(|group| roles(group.replicas.iter().map(|replica| replica.server)))
}

fn roles(servers: impl Iterator<Item = NodeId>) -> impl Iterator<Item = (NodeId, bool)> {
    servers.enumerate().map(|(at, server)| (server, at == 0))
}

/// The number of pending groups that are counted in any case.
const MIN_PENDING: usize = 100;
/// The maximum number of discarded replicas that one command drops, because the size of commands is
/// limited. The next plan drops more.
const MAX_FORGOTTEN: usize = 1000;
