//! Starts the consensus core, and creates the state that the node shares with its handles.

use std::sync::Arc;
use std::time::Instant;

use super::settings::Settings;
use super::stored_state::Restored;
use super::stores::StoredData;
use crate::config::Config;
use crate::core::{Core, HeadStart, Start};
use crate::driver::SharedNode;
use crate::driver::features::lost_disks::foreign_database::spawn_removed;
use crate::driver::report::status::copy_log_positions;
use crate::driver::shared::budget::Budget;
use crate::driver::shared::node_state::NodeState;
use crate::driver::shared::status_cell::StatusCell;
use crate::error::Removed;
use crate::parts::Parts;
use crate::results::operations::StartError;
use crate::results::status::Status;
use crate::runtime::Files;
use crate::storage::Identity;
use crate::transport::Local;

/// A node that has a core, but no tasks yet.
pub(super) struct StartingNode {
    pub(super) core: Core,
    pub(super) shared: Arc<SharedNode>,
    pub(super) seed: u64,
    pub(super) restored: Restored,
    pub(super) log_directory: Option<Arc<dyn Files>>,
}

/// Starts the consensus core from the recovered log, and publishes its first status.
pub(super) fn start_core(
    parts: &Parts,
    settings: &Settings,
    stored: StoredData,
    restored: Restored,
) -> Result<StartingNode, StartError> {
    let StoredData { recovered, identity, membership, log_directory, is_in_memory, .. } = stored;
    let seed = match parts.config.seed {
        Some(seed) => seed,
        None => parts.runtime.random(),
    };

    let start = Start {
        id: identity.node,
        config: &parts.config,
        ticks: settings.ticks,
        seed,
        recovered,
        snapshot: restored.snapshot.clone(),
        applied: restored.replayed.last,
    };
    let mut core = Core::start(start).map_err(StartError::Inconsistent)?;

    // Where it is safe, campaign without waiting for a whole election timeout.
    shorten_first_election(&mut core, &parts.config, is_in_memory);

    // After a restart, a member may replay the entry that once added it. Record that it was a
    // member already, so that the replay does not count as joining the cluster.
    let was_member = membership.member(identity.node).is_some();
    let mut state = NodeState::at_start(identity.node, identity.cluster, &core);
    state.note_start(was_member);

    let status = first_status(state, &core, parts.runtime.now());
    let shared = new_shared_node(parts, settings, identity, status);
    Ok(StartingNode { core, shared, seed, restored, log_directory })
}

/// Starts a node that only reports its removal. It has no event loop, because its database belongs
/// to the server that has replaced it.
pub(super) fn start_removed(
    parts: Parts,
    settings: &Settings,
    stored: StoredData,
    removed: Removed,
) -> Result<Arc<SharedNode>, StartError> {
    let Parts { config, runtime, log, snapshots, .. } = parts;
    let Identity { cluster, node, group } = stored.identity;

    // The Raft core never runs. It only derives the status from the log, so any seed will do.
    let newest_snapshot = stored.snapshots.into_iter().next();
    let applied = newest_snapshot.as_ref().map(|meta| meta.log_id).unwrap_or_default();
    let start = Start {
        id: node,
        config: &config,
        ticks: settings.ticks,
        seed: 0,
        recovered: stored.recovered,
        snapshot: newest_snapshot,
        applied,
    };
    let core = Core::start(start).map_err(StartError::Inconsistent)?;
    let state = NodeState::at_start(node, cluster, &core);
    let status = first_status(state, &core, runtime.now());

    let local = Local { cluster, group, node };
    let budget = Budget::new(config.max_pending_bytes);
    let decoder = None;
    let shared =
        SharedNode::new(&config, local, status, snapshots, runtime.clone(), decoder, budget);
    let shared = Arc::new(shared);

    // Publish the removal, and spawn a task that rejects calls until the shutdown.
    spawn_removed(&shared, &runtime, log, removed);
    Ok(shared)
}

/// Lets the node campaign before its first election timeout, where that is safe.
fn shorten_first_election(core: &mut Core, config: &Config, is_in_memory: bool) {
    if is_in_memory {
        core.give_head_start(HeadStart::AtOnce);
        return;
    }

    core.give_head_start(HeadStart::Restart);
    // If a listed server is not known as a voter, the known voters may all run on old disk images
    // from before that server has joined. The real leader needs time to stop them.
    if are_listed_servers_voters(core, config) {
        core.handle_restart();
    }
}

/// Returns whether all other servers in [`Config::cluster`] are voters.
fn are_listed_servers_voters(core: &Core, config: &Config) -> bool {
    let mut peers = config.cluster.iter().filter(|address| **address != config.address);
    peers.all(|address| core.membership().voters().any(|voter| voter.address == *address))
}

fn first_status(mut state: NodeState, core: &Core, now: Instant) -> Arc<StatusCell> {
    let mut status = Status { no_leader_since: Some(now), ..Status::new(state.id) };
    copy_log_positions(core, &mut state, &mut status);
    StatusCell::new(state, status)
}

fn new_shared_node(
    parts: &Parts,
    settings: &Settings,
    identity: Identity,
    status: Arc<StatusCell>,
) -> Arc<SharedNode> {
    let local = Local { cluster: identity.cluster, group: parts.group, node: identity.node };
    let snapshots = Arc::clone(&parts.snapshots);
    let runtime = Arc::clone(&parts.runtime);
    let decoder = parts.state_machine.decoder();

    // The nodes of a `Host` share one limit on pending commands.
    let budget = match settings.server.host() {
        Some(host) => host.budget.part(),
        None => Budget::new(parts.config.max_pending_bytes),
    };

    let mut shared =
        SharedNode::new(&parts.config, local, status, snapshots, runtime, decoder, budget);
    shared.companion.clone_from(&settings.companion);
    if let Some(host) = settings.server.host() {
        shared.load.leaderless_calls = Arc::clone(&host.leaderless_calls);
    }
    Arc::new(shared)
}
