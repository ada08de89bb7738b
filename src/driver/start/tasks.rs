//! Assembles and spawns the two tasks of a node: the event loop, and the state machine's task.

use std::sync::Arc;
use std::time::Instant;

use super::node::StartingNode;
use super::settings::Settings;
use crate::core::witness::WitnessVote;
use crate::core::{ApplyJob, Core};
use crate::driver::Driver;
use crate::driver::apply::applier::Applier;
use crate::driver::apply::queue::ApplyQueue;
use crate::driver::call::Call;
use crate::driver::context::{NodeContext, Shutdown};
use crate::driver::env::{Env, ServerDirectory};
use crate::driver::features::joining::permit::Permit;
use crate::driver::features::witness::Witnessing;
use crate::driver::features::witness::numbers::RecordNumbers;
use crate::driver::features::{Features, Found};
use crate::driver::log::writer::LogWriter;
use crate::driver::peers::network::Network;
use crate::driver::peers::pending_requests::PendingRequests;
use crate::driver::plain::Plain;
use crate::driver::report::metrics::Metrics;
use crate::driver::report::reporter::Reporter;
use crate::driver::shared::SharedNode;
use crate::driver::snapshots::Snapshots;
use crate::parts::Parts;
use crate::results::operations::StartError;
use crate::runtime::Files;
use crate::storage::StorageError;
use crate::transport::Transport;

/// Spawns the event loop and the state machine's task. Returns the state that they share with the
/// handles of the node.
pub(super) async fn spawn_tasks(
    parts: Parts,
    settings: Settings,
    node: StartingNode,
) -> Result<Arc<SharedNode>, StartError> {
    let StartingNode { mut core, shared, seed, restored, log_directory } = node;
    let position = restored.replayed.last.index;

    // Collect what both tasks need.
    let maintenance = parts.log.maintenance().map(|wrapper| wrapper.0);
    let apply_queue = ApplyQueue::new();
    let mut log = LogWriter::new(parts.log, Arc::clone(&parts.runtime));
    let log_reader = log.reader();
    let now = parts.runtime.now();
    // Identifies this start, so that responses to the requests of an earlier one are ignored.
    let incarnation = parts.runtime.random();
    let directory =
        data_directory(&settings).or_else(|| log_directory.clone().map(ServerDirectory::Log));
    let mut env = Env {
        config: parts.config,
        ticks: settings.ticks,
        group: parts.group,
        id: shared.id(),
        seed,
        incarnation,
        runtime: parts.runtime,
        snapshots: parts.snapshots,
        directory,
        first_fingerprint: None,
        maintenance,
        server: settings.server,
        existing_data: restored.existing_data,
    };
    let witness = load_witness(&env, log_directory.clone()).await?;

    // Prepare the state machine's task, and rebuild its client sessions from the log. That must end
    // before the node is reachable, because a snapshot from the leader can replace the log.
    let mut applier = Applier::new(
        parts.state_machine,
        log_reader,
        apply_queue.mailbox(),
        restored.sessions,
        &core,
        &env,
        &shared,
    );
    replay_sessions(&mut applier, &mut core, restored.replayed).await?;

    if may_found_with_others(&env, &shared) && restored.orphan.is_none() {
        env.first_fingerprint = applier.first_fingerprint().await;
    }
    let found = Found {
        has_fingerprints: applier.has_fingerprints(),
        comparisons: applier.comparison_record(),
        database_without_log: restored.orphan,
        log_directory,
        permit: Permit::new(settings.permit),
        witness,
    };

    // Prepare the event loop. From here on, other servers can reach this node.
    let mut node = connect(parts.transport, core, env, &shared, now);
    log.start_maintenance(&node);
    let snapshots = Snapshots::new(&node, position, restored.kind, restored.cost);
    let features = Features::new(&mut node, &snapshots, &applier.features, found);
    let plain = Plain::new(node, log, apply_queue, snapshots);

    let driver = Box::new(Driver { plain, features });
    driver.spawn(applier);
    Ok(shared)
}

/// Returns the data directory of the server, which the groups of a `Host` share.
fn data_directory(settings: &Settings) -> Option<ServerDirectory> {
    let data_dir = settings.server.data_dir.as_ref();
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    let data_dir = data_dir.or_else(|| settings.server.host()?.data_dir.get());
    data_dir.cloned().map(ServerDirectory::Data)
}

/// Returns whether this server may form a cluster with other listed servers.
fn may_found_with_others(env: &Env, shared: &SharedNode) -> bool {
    let listed = env.config.cluster.len();
    shared.local().cluster.is_nil() && listed > 1 && env.existing_data.may_found(listed)
}

/// Creates the component for the witness, with the stored numbers of its records.
async fn load_witness(
    env: &Env,
    log_directory: Option<Arc<dyn Files>>,
) -> Result<Witnessing, StorageError> {
    // The numbers are beside the log, or in the data directory if the log has no directory.
    let directory = if env.config.witness.is_none() {
        None
    } else if log_directory.is_some() {
        log_directory
    } else if let Some(data_dir) = &env.server.data_dir {
        Some(data_dir.files("")?)
    } else {
        tracing::warn!(
            "this server has a witness but no data directory, so it cannot recognize an old copy \
             of the witness's object after a restart; set Builder::data_dir"
        );
        None
    };

    let numbers = RecordNumbers::load(directory).await?;
    Ok(Witnessing::new(numbers))
}

/// Adds the commands that were applied after the snapshot to the sessions, and tells the core their
/// number.
async fn replay_sessions(
    applier: &mut Applier,
    core: &mut Core,
    replayed: ApplyJob,
) -> Result<(), StartError> {
    let snapshot_position = replayed.first - 1;
    let commands = applier.restore_sessions(replayed).await?;
    core.count_commands(snapshot_position, core.applied().index, commands);
    Ok(())
}

/// Attaches the node to its transport, and returns the context that all components receive.
fn connect(
    transport: Arc<dyn Transport>,
    core: Core,
    env: Env,
    shared: &Arc<SharedNode>,
    now: Instant,
) -> NodeContext {
    transport.attach(Arc::clone(shared) as _);
    if core.is_leader() {
        // Without a wake-up, the first turn of the event loop would wait for a tick.
        let _ = shared.calls.push(Call::Wake);
    }

    NodeContext {
        now,
        shared: Arc::clone(shared),
        network: Network::new(transport, &env, Arc::clone(shared)),
        requests: PendingRequests::new(&env.config),
        reporter: Reporter::default(),
        metrics: Metrics::new(&env),
        shutdown: Shutdown::default(),
        hidden_from: None,
        witness_vote: WitnessVote::default(),
        core,
        env,
    }
}
