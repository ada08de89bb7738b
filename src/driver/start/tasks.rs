//! Assembles and spawns the two tasks of a node: the event loop, and the state machine's task.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use super::node::StartingNode;
use super::settings::Settings;
use crate::common::id::LogId;
use crate::core::witness::WitnessVote;
use crate::core::{ApplyJob, Core};
use crate::driver::apply::applier::Applier;
use crate::driver::apply::queue::ApplyQueue;
use crate::driver::call::Call;
use crate::driver::comparison_record::ComparisonRecord;
use crate::driver::context::Shutdown;
use crate::driver::env::{Env, ServerDirectory};
use crate::driver::features::joining::permit::Permit;
use crate::driver::features::witness::numbers::RecordNumbers;
use crate::driver::peers::network::Network;
use crate::driver::peers::pending_requests::PendingRequests;
use crate::driver::report::metrics::Metrics;
use crate::driver::report::reporter::{Reporter, Source};
use crate::driver::snapshots::restore::Restored;
use crate::driver::snapshots::results::{Cost, SnapshotKind};
use crate::driver::{
    Clock, Commands, Comparisons, Directory, Driver, EarlyAppends, EventLoop, FIRST_LOG_ID,
    Forming, GroupCommit, HealthExchange, LeaderWatch, Leadership, LogClock, LogWriter, Machine,
    Members, NodeContext, Reads, RequestDeduplicator, SharedNode, SkipAhead, Sleep, Snapshots,
    Space, Timings, Witnessing,
};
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
    let mut summary = RestoreSummary::of(&restored);

    // Collect what both tasks need.
    let maintenance = parts.log.maintenance().map(|wrapper| wrapper.0);
    let apply_queue = ApplyQueue::new();
    let log = LogWriter::new(parts.log, Arc::clone(&parts.runtime));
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
        host: settings.host,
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

    if may_found_with_others(&env, &shared) && summary.database_without_log.is_none() {
        env.first_fingerprint = applier.first_fingerprint().await;
    }
    summary.has_fingerprints = applier.has_fingerprints();
    summary.comparisons = applier.comparison_record();

    // Prepare the event loop. From here on, other servers can reach this node.
    let context = connect(parts.transport, core, env, &shared, now);
    let permit = Permit::new(settings.permit);
    let mut driver = new_driver(context, log, log_directory, apply_queue, witness, permit, summary);
    // A backup is restored by uploading it in several log entries. Tell the event loop if the
    // replay has ended amid such an upload, because a snapshot would compact its first entries.
    driver.machine.replacement.set_applied(applier.current_upload(), now);

    driver.spawn(applier);
    Ok(shared)
}

/// What the event loop needs to know of the [`Restored`] state.
struct RestoreSummary {
    position: u64,
    kind: SnapshotKind,
    cost: Cost,
    /// The position of a database whose log is lost.
    database_without_log: Option<LogId>,
    has_fingerprints: bool,
    comparisons: ComparisonRecord,
}

impl RestoreSummary {
    fn of(restored: &Restored) -> Self {
        Self {
            position: restored.replayed.last.index,
            kind: restored.kind,
            cost: restored.cost,
            database_without_log: restored.orphan,
            has_fingerprints: false,
            comparisons: ComparisonRecord::default(),
        }
    }
}

/// Returns the data directory of the server, which the groups of a `Host` share.
fn data_directory(settings: &Settings) -> Option<ServerDirectory> {
    let data_dir = settings.server.data_dir.as_ref();
    #[cfg(all(feature = "storage-file", feature = "typed"))]
    let data_dir = data_dir.or_else(|| settings.host.as_ref()?.data_dir.get());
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
        witness_vote: WitnessVote::default(),
        core,
        env,
    }
}

/// Creates the event loop with all its components. `summary` describes the state that the state
/// machine has restored at startup.
fn new_driver(
    mut node: NodeContext,
    mut log: LogWriter,
    log_directory: Option<Arc<dyn Files>>,
    apply_queue: ApplyQueue,
    witness: Witnessing,
    permit: Permit,
    summary: RestoreSummary,
) -> Box<Driver> {
    log.start_maintenance(&node);
    let snapshots = Snapshots::new(&node, summary.position, summary.kind, summary.cost);

    // If this server has rejoined under a new id and still keeps its old data, the status lists it
    // among the lost disks.
    let directory = Directory::new(&node, log_directory);
    node.report_lost_disks(Source::Directory, directory.lost_disks(&node));

    let NodeContext { core, env, now, shared, .. } = &node;
    Box::new(Driver {
        commands: Commands::new(&node),
        comparisons: Comparisons::new(
            &node,
            summary.comparisons,
            summary.has_fingerprints,
            core.last().index > FIRST_LOG_ID.index,
        ),
        directory,
        early_appends: EarlyAppends::default(),
        forming: Forming::new(
            shared.local().cluster,
            summary.database_without_log,
            permit,
            core,
            env,
            *now,
        ),
        health: HealthExchange::default(),
        leader_watch: LeaderWatch::new(node.now),
        leadership: Leadership::default(),
        log,
        log_time: LogClock::default(),
        machine: Machine::new(apply_queue),
        members: Members::new(&node),
        reads: Reads::new(),
        skip_ahead: SkipAhead::new(&node),
        sleep: Sleep::new(env.incarnation),
        space: Space::new(&node, snapshots.disk_use(&node)),
        snapshots,
        witness,
        event_loop: EventLoop {
            clock: Clock::new(&*env.runtime, *now, env.config.tick),
            deduplicator: RequestDeduplicator::new(core.term(), Arc::clone(&shared.limits)),
            group_commit: GroupCommit::default(),
            timings: Timings::default(),
            calls: Vec::new(),
            jobs: Vec::new(),
            inbound: Vec::new(),
            unprocessed: VecDeque::new(),
        },
        node,
    })
}
