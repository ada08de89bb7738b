//! Starts a node: recovers the stores, restores the state machine, and spawns the tasks.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use futures::lock::Mutex;
use tracing::Instrument as _;

use super::context::Shutdown;
use super::env::Env;
use super::existing_data::ExistingData;
use super::foreign_database::{find_removal, spawn_removed};
use super::machine::applier::{Applier, Callbacks, Database};
use super::machine::call_times::CallTimes;
use super::machine::queue::ApplyQueue;
use super::machine::state_test::StateTests;
use super::messages::{ApplyTask, Budget, Call, Cost, SnapshotKind};
use super::peers::network::Network;
use super::peers::pending_requests::PendingRequests;
use super::report::metrics::Metrics;
use super::report::reporter::{Reporter, Source};
use super::sessions::table::SessionTable;
use super::shared::mailbox::Mailbox;
use super::shared::node_state::NodeState;
use super::shared::status_cell::StatusCell;
use super::snapshots::restore::{Restored, restore, usable_snapshots};
use super::snapshots::save::prune;
use super::witness::numbers::RecordNumbers;
use super::{
    Clock, Commands, Directory, Driver, EventLoop, Forming, GroupCommit, HealthExchange, HostShare,
    Leadership, LogClock, LogWriter, Machine, Members, NodeContext, Reads, RequestDeduplicator,
    ServerEnv, SharedNode, Sleep, Snapshots, Space, Timings, Witnessing,
};
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::common::version::UnsupportedVersion;
use crate::config::{Config, Ticks};
use crate::core::witness::WitnessVote;
use crate::core::{Core, DataLoss, HeadStart, Start, committed_membership};
use crate::error::Removed;
use crate::format_0;
use crate::membership::Membership;
use crate::parts::Parts;
use crate::results::database::RESET;
use crate::results::operations::StartError;
use crate::results::status::Status;
use crate::runtime::Files;
use crate::state::batch::Batch;
use crate::state::companion::{Companion, Starting};
use crate::state::machine::StateMachine;
use crate::state::sessions::COMMAND_HEAD_BYTES;
use crate::storage::{
    Identity, LogReader, Recovered, SnapshotMeta, StorageError, WriteBatch, log_dropped_write,
};
use crate::transport::Local;

/// Starts a node, which may be one of several in a [`Host`](crate::Host). Returns the state that
/// its handles share with it.
pub(crate) async fn start(
    mut parts: Parts,
    host: Option<Arc<HostShare>>,
    server: ServerEnv,
) -> Result<Arc<SharedNode>, StartError> {
    let (ticks, companion) = (parts.config.ticks()?, parts.state_machine.companion());
    companion.iter().for_each(|it| parts.config.support_envelopes(it.version()));
    host.iter().try_for_each(|_| parts.config.check_for_host())?;
    let (max_inflight_appends, is_in_memory) =
        (parts.config.max_inflight_appends, parts.log.is_in_memory());
    fit_to_transport(&mut parts)?;
    let mut recovered = parts.log.recover().await?;
    let log_directory = own_directory(parts.log.directory().filter(|_| host.is_none())).await?;
    server.check_not_moved().await?;
    (parts.log, parts.snapshots) = format_0::adapt(&mut recovered, parts.log, parts.snapshots);
    check_data_loss(&parts.config, &recovered, host.is_some())?;
    let identity = identify(&mut parts, &recovered).await?;
    server.check_old_data(identity.cluster)?;
    recovered.identity = Some(identity);
    warn_of_dropped_write(&parts, &recovered);
    let usable = usable_snapshots(&*parts.snapshots, &recovered, identity.node).await?;
    let membership = supported_membership(&parts.config, &recovered, usable.first())?;
    parts.state_machine.attach(Arc::clone(&parts.runtime));
    if let Some(removed) = find_removal(&mut parts, &recovered, &membership).await? {
        return start_removed(parts, recovered, usable.into_iter().next(), removed);
    }
    check_release(companion.as_deref(), &parts.config, &membership)?;
    let (existing, applied) =
        ExistingData::examine(&mut parts, companion.as_deref(), &recovered).await?;
    let (snapshot, restored) =
        restore(&mut parts, usable, &recovered, membership.positions(), existing, applied).await?;
    let seed = parts.config.seed.unwrap_or_else(|| parts.runtime.random());
    let start = Start {
        id: identity.node,
        config: &parts.config,
        ticks,
        seed,
        recovered,
        snapshot,
        applied: restored.replayed.last,
    };
    let mut core = Core::start(start).map_err(StartError::Inconsistent)?;
    shorten_first_election(&mut core, &parts.config, is_in_memory);
    let local = Local { cluster: identity.cluster, group: parts.group, node: identity.node };
    let mut state = NodeState::at_start(local.node, local.cluster, &core);
    // The state machine may still have to apply the membership again, but that is no joining.
    state.note_start(membership.member(identity.node).is_some());
    let status = first_status(state, &core, parts.runtime.now());
    let (snapshots, runtime) = (Arc::clone(&parts.snapshots), Arc::clone(&parts.runtime));
    let decoder = parts.state_machine.decoder();
    let budget = budget(&parts.config, host.as_deref());
    let shared = SharedNode::new(&parts.config, local, status, snapshots, runtime, decoder, budget);
    let shared = Arc::new(shared.with_companion(companion));
    if host.is_none() {
        log_start(&shared, &parts.config, server.path.as_deref(), &core, restored.replayed.last);
    }
    shared.warn_of_ignored(&ignored_settings(&parts, &shared, max_inflight_appends));
    if !identity.cluster.is_nil() && host.is_none() {
        shared.warn_if_open(&parts.config);
    }
    shared.record_stored_removal();
    if let Some(newest) = core.snapshot().map(|meta| meta.log_id) {
        // The process may have stopped before it removed older snapshots.
        let keep = restored.kind.files_to_keep(parts.config.snapshots_to_keep);
        prune(&*parts.snapshots, &shared, newest, keep).instrument(shared.span.clone()).await;
    }
    let extras = Extras { host, server, log_directory, ticks, seed, existing };
    spawn(parts, extras, core, restored, &shared).await?;
    Ok(shared)
}

/// Starts a node without an event loop, because its database belongs to the server that has
/// replaced it.
fn start_removed(
    parts: Parts,
    recovered: Recovered,
    snapshot: Option<SnapshotMeta>,
    removed: Removed,
) -> Result<Arc<SharedNode>, StartError> {
    let Parts { config, runtime, log, snapshots, .. } = parts;
    let Identity { cluster, node, group } = recovered.identity.expect("the server was a member");
    let applied = snapshot.as_ref().map_or_else(LogId::default, |meta| meta.log_id);
    let ticks = config.ticks()?;
    let start = Start { id: node, config: &config, ticks, seed: 0, recovered, snapshot, applied };
    // The core only provides the status.
    let core = Core::start(start).map_err(StartError::Inconsistent)?;
    let local = Local { cluster, group, node };
    let status = first_status(NodeState::at_start(node, cluster, &core), &core, runtime.now());
    let budget = Budget::new(config.max_pending_bytes);
    let shared = SharedNode::new(&config, local, status, snapshots, runtime.clone(), None, budget);
    let shared = Arc::new(shared);
    spawn_removed(&shared, &runtime, log, removed);
    Ok(shared)
}

/// Returns an error if this server has stopped with `DataLoss`, and was not recovered since.
fn check_data_loss(
    config: &Config,
    recovered: &Recovered,
    is_in_host: bool,
) -> Result<(), StartError> {
    let membership = supported_membership(config, recovered, None)?;
    let state = recovered.hard_state;
    let Some((loss, identity)) = DataLoss::stored_in(state).zip(recovered.identity) else {
        return Ok(());
    };
    let Identity { cluster, node, group } = identity;
    let mut text = loss.describe(state.term, node.to_raft(), &membership);
    if is_in_host && group != GroupId::default() {
        text += loss.advice_for_host();
    }
    Err(StartError::Inconsistent(format!(
        "server {node} of cluster {cluster} has stopped with data loss in group {group}: {text}"
    )))
}

fn budget(config: &Config, host: Option<&HostShare>) -> Arc<Budget> {
    host.map_or_else(|| Budget::new(config.max_pending_bytes), |host| host.budget.part())
}

/// A log in files has warned when it was opened, because a start need not follow.
fn warn_of_dropped_write(parts: &Parts, recovered: &Recovered) {
    if parts.log.maintenance().is_none() {
        log_dropped_write(recovered.dropped_bytes);
    }
}

/// What a node needs in addition to its [`Parts`].
struct Extras {
    host: Option<Arc<HostShare>>,
    server: ServerEnv,
    log_directory: Option<Arc<dyn Files>>,
    ticks: Ticks,
    seed: u64,
    existing: ExistingData,
}

/// Checks that the transport supports the configuration, and limits the appends to its queue.
fn fit_to_transport(parts: &mut Parts) -> Result<(), StartError> {
    let queue_bytes =
        parts.transport.check(&parts.config.address, parts.config.max_message_bytes())?;
    for address in &parts.config.cluster {
        parts.transport.check(address, 0)?;
    }
    parts.config.limit_appends_in_flight(queue_bytes);
    Ok(())
}

/// Returns an error if a disk was mounted while the log was read. The snapshots would belong to
/// another server then. In a host, the catalog compares the log of all groups.
async fn own_directory(
    log: Option<Arc<dyn Files>>,
) -> Result<Option<Arc<dyn Files>>, StorageError> {
    match &log {
        Some(log) if log.is_replaced().await => Err(StorageError::replaced(&**log)),
        _ => Ok(log),
    }
}

/// Returns a warning for each setting without an effect.
fn ignored_settings(
    parts: &Parts,
    shared: &SharedNode,
    max_inflight_appends: usize,
) -> Vec<String> {
    let mut ignored = parts.config.ignored(max_inflight_appends);
    let compares = !parts.config.compare_states_every.is_zero();
    if compares && shared.companion.is_none() && !parts.state_machine.has_comparable_snapshots() {
        let reason = "equal states of this state machine have different snapshots";
        ignored.push(format!("Config::compare_states_every is ignored: {reason}"));
    }
    if parts.config.fsync_watermark && parts.log.maintenance().is_none() {
        let reason = "the log is not in files, or its wrapper does not forward `maintenance`";
        ignored.push(format!("Config::fsync_watermark is ignored: {reason}"));
    }
    ignored
}

/// Logs what has started, and from which data. The state is that after the position `restored`.
fn log_start(
    shared: &SharedNode,
    config: &Config,
    directory: Option<&Path>,
    core: &Core,
    restored: LogId,
) {
    let (cluster, last) = (shared.local().cluster, core.last());
    tracing::info!(
        parent: &shared.span,
        version = %env!("CARGO_PKG_VERSION"),
        application_version = config.application_version,
        address = %config.address,
        directory = directory.map(|path| display(path.display())),
        cluster = (!cluster.is_nil()).then(|| display(cluster)),
        %restored,
        %last,
        "the server has started"
    );
}

/// Returns the newest committed membership, if this release supports its version.
fn supported_membership(
    config: &Config,
    recovered: &Recovered,
    newest: Option<&SnapshotMeta>,
) -> Result<Membership, StartError> {
    let membership = committed_membership(recovered, newest).map_err(StartError::Inconsistent)?;
    UnsupportedVersion::check(config.version(), membership.version())?;
    Ok(membership)
}

fn check_release(
    companion: Option<&dyn Companion>,
    config: &Config,
    membership: &Membership,
) -> Result<(), StartError> {
    let Some(companion) = companion else { return Ok(()) };
    let overhead = Batch::BYTES_AROUND_ONE + COMMAND_HEAD_BYTES;
    let is_alone = config.cluster.iter().all(|other| *other == config.address);
    let start = Starting {
        version: membership.version(),
        max_envelope_bytes: config.max_command_bytes.saturating_sub(overhead),
        may_found: is_alone && membership.members().next().is_none(),
    };
    companion.check(&start).map_err(StartError::state_machine)
}

/// Returns the identity in the store. On the first start, creates one and writes it.
async fn identify(parts: &mut Parts, recovered: &Recovered) -> Result<Identity, StartError> {
    if let Some(identity) = recovered.identity {
        if identity.group != parts.group {
            let (found, wanted) = (identity.group, parts.group);
            return Err(StartError::WrongGroup { found, wanted });
        }
        if let Some(id) = parts.config.id.filter(|id| *id != identity.node) {
            let reason = format!("the store belongs to server {}, not {id}", identity.node);
            return Err(StartError::Inconsistent(reason));
        }
        return Ok(identity);
    }
    // Snapshots of another cluster must not become the state of this one. They may also be all that
    // is left of the data, so they are not deleted.
    if !parts.snapshots.list().await?.is_empty() {
        let reason = format!("there are snapshots, but the log is missing; {RESET}");
        return Err(StartError::Inconsistent(reason));
    }
    let random = || {
        let high = parts.runtime.random() | 1 << 63;
        NodeId::from_random(high, parts.runtime.random())
    };
    let node = parts.config.id.unwrap_or_else(random);
    let identity = Identity { cluster: ClusterId::NIL, node, group: parts.group };
    let batch = WriteBatch { identity: Some(identity), sync: true, ..WriteBatch::default() };
    parts.log.write(batch).await?;
    Ok(identity)
}

fn shorten_first_election(core: &mut Core, config: &Config, is_in_memory: bool) {
    core.give_head_start(if is_in_memory { HeadStart::AtOnce } else { HeadStart::Restart });
    if !is_in_memory && has_listed_voters(core, config) {
        core.handle_restart();
    }
}

/// Returns whether all other listed servers are voters. If not, all known voters may have old
/// images from before the others have joined, whose leader needs time to stop these servers.
fn has_listed_voters(core: &Core, config: &Config) -> bool {
    let is_voter = |address| core.membership().voters().any(|voter| &voter.address == address);
    config.cluster.iter().all(|address| *address == config.address || is_voter(address))
}

fn first_status(state: NodeState, core: &Core, now: Instant) -> Arc<StatusCell> {
    let status = Status {
        no_leader_since: Some(now),
        base: core.base(),
        last: core.last(),
        log_bytes: core.log_bytes(),
        snapshot_bytes: core.snapshot().map_or(0, |meta| meta.size_bytes),
        positions: core.positions(),
        ..Status::new(state.id)
    };
    StatusCell::new(state, status)
}

/// Restores the sessions, and starts the tasks of the node.
async fn spawn(
    parts: Parts,
    Extras { host, server, log_directory, ticks, seed, existing }: Extras,
    mut core: Core,
    restored: Restored,
    shared: &Arc<SharedNode>,
) -> Result<(), StartError> {
    let maintenance = parts.log.maintenance().map(|maintenance| maintenance.0);
    let (runtime, apply_queue) = (parts.runtime, ApplyQueue::new());
    let (log, now) = (LogWriter::new(parts.log, Arc::clone(&runtime)), runtime.now());
    let env = Env {
        config: parts.config,
        ticks,
        group: parts.group,
        id: shared.id(),
        seed,
        incarnation: runtime.random(),
        runtime: Arc::clone(&runtime),
        snapshots: parts.snapshots,
        maintenance,
        host,
        server,
        existing_data: existing,
    };
    let (reader, tasks, machine) = (log.reader(), apply_queue.mailbox(), parts.state_machine);
    let witness = Witnessing::new(record_numbers(&env, log_directory.clone()).await?);
    let mut applier = new_applier(machine, reader, tasks, restored.sessions, &core, &env, shared);
    let (snapshot, state) = (restored.replayed.first - 1, restored.replayed.last.index);
    let first = First { state, kind: restored.kind, cost: restored.cost, orphan: restored.orphan };
    let count = applier.restore_sessions(restored.replayed).await?;
    core.count_commands(snapshot, core.applied().index, count);
    parts.transport.attach(Arc::clone(shared) as _);
    if core.is_leader() {
        // The first turn would otherwise wait for a tick.
        let _ = shared.calls.push(Call::Wake);
    }
    let node = NodeContext {
        now,
        shared: Arc::clone(shared),
        network: Network::new(parts.transport, &env, Arc::clone(shared)),
        requests: PendingRequests::new(&env.config),
        reporter: Reporter::default(),
        metrics: Metrics::new(&env),
        shutdown: Shutdown::default(),
        witness_vote: WitnessVote::default(),
        core,
        env,
    };
    let mut driver = new_driver(node, (log, log_directory), apply_queue, witness, first);
    // A state on disk may be between the parts of a backup, if a membership has changed there.
    driver.machine.replacement.set_applied(applier.current_upload(), now);
    driver.spawn(applier);
    Ok(())
}

/// Loads the numbers of the witness's records. They are beside the log, or in the data directory if
/// the log has no directory.
async fn record_numbers(
    env: &Env,
    log_directory: Option<Arc<dyn Files>>,
) -> Result<RecordNumbers, StorageError> {
    let files = match (log_directory, &env.server.data_dir) {
        _ if env.config.witness.is_none() => None,
        (None, Some(data_dir)) => Some(data_dir.files("")?),
        (None, None) => {
            tracing::warn!(
                "this server has a witness but no data directory, so it cannot recognize an old \
                 copy of the witness's object after a restart; set Builder::data_dir"
            );
            None
        }
        (log_directory, _) => log_directory,
    };
    RecordNumbers::load(files).await
}

/// The position of the state with which the node starts, and the other fields of [`Restored`].
struct First {
    state: u64,
    kind: SnapshotKind,
    cost: Cost,
    orphan: Option<LogId>,
}

/// Creates the features.
fn new_driver(
    mut node: NodeContext,
    (mut log, log_directory): (LogWriter, Option<Arc<dyn Files>>),
    apply_queue: ApplyQueue,
    witness: Witnessing,
    first: First,
) -> Box<Driver> {
    log.start_maintenance(&node);
    let snapshots = Snapshots::new(&node, first.state, first.kind, first.cost);
    let directory = Directory::new(&node, log_directory);
    node.report_lost_disks(Source::Directory, directory.lost_disks(&node));
    let NodeContext { core, env, now, shared, .. } = &node;
    Box::new(Driver {
        commands: Commands::new(&node),
        directory,
        forming: Forming::new(shared.local().cluster, first.orphan, core, env, *now),
        health: HealthExchange::default(),
        leadership: Leadership::default(),
        log,
        log_time: LogClock::default(),
        machine: Machine::new(apply_queue),
        members: Members::new(&node),
        reads: Reads::new(),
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

/// Creates the owner of the state machine.
fn new_applier(
    machine: Box<dyn StateMachine>,
    reader: Arc<dyn LogReader>,
    tasks: Arc<Mailbox<ApplyTask>>,
    sessions: SessionTable,
    core: &Core,
    env: &Env,
    shared: &Arc<SharedNode>,
) -> Applier {
    let entry_at = |position| core.positions().entry(position);
    Applier {
        keeps_commands: machine.keeps_commands(),
        is_comparable: machine.has_comparable_snapshots(),
        machine: Arc::new(Mutex::new(machine)),
        reader,
        runtime: Arc::clone(&env.runtime),
        snapshots: Arc::clone(&env.snapshots),
        shared: Arc::clone(shared),
        tasks,
        upload: None,
        accepted_upload: Arc::default(),
        upload_ended: false,
        applied: entry_at(core.applied().index),
        range: 0..u64::MAX,
        count: 0,
        cost: Cost::default(),
        sessions,
        callbacks: Callbacks::default(),
        database: Database::new(
            env.existing_data == ExistingData::Unknown && core.applied().index == 0,
        ),
        is_digesting: Arc::default(),
        call_times: CallTimes::new(env),
        last_at_start: entry_at(core.last().index),
        state_tests: StateTests::new(core.snapshot().map_or(0, |meta| meta.size_bytes)),
    }
}
