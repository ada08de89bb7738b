//! State that the event loop shares with its handles, its jobs and the transport.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tracing::Span;

pub(super) mod applying_callers;
pub(super) mod budget;
pub(crate) mod fence;
pub(super) mod host_share;
pub(crate) mod load;
pub(super) mod mailbox;
pub(super) mod node_state;
pub(crate) mod queries;
pub(super) mod reception;
pub(crate) mod skipped_positions;
pub(super) mod status_cell;
pub(super) mod time_estimate;

use self::applying_callers::ApplyingCallers;
use self::budget::Budget;
use self::fence::Fence;
use self::load::Load;
use self::mailbox::Mailbox;
use self::node_state::NodeState;
use self::queries::PendingQueries;
use self::reception::SnapshotReception;
use self::skipped_positions::SkippedPositions;
use self::status_cell::StatusCell;
use self::time_estimate::TimeEstimate;
use super::call::Call;
use super::job_done::JobDone;
use super::peers::inbound::Inbound;
use crate::common::error_chain::Chain;
use crate::common::gate::Gate;
use crate::common::id::{ClusterId, NodeId};
use crate::common::limits::Limits;
use crate::common::lock::lock;
use crate::config::settings::Settings;
use crate::config::{Config, ConfigError};
use crate::error::{Removed, StopReason, panic_text};
use crate::results::event::{Event, EventKind, Severity};
use crate::results::operations::ProposeError;
use crate::results::status::{Counters, Status};
use crate::runtime::Runtime;
use crate::state::applying::Applying;
use crate::state::companion::Companion;
use crate::state::machine::Decoder;
use crate::state::stragglers::Stragglers;
use crate::storage::{SnapshotStore, StorageError};
use crate::transport::Local;

#[derive(Debug)]
pub(crate) struct SharedNode {
    pub(crate) calls: Mailbox<Call>,
    /// Counts the commands of callers in this process, including their retries.
    pub(crate) commands: Gate,
    pub(crate) budget: Arc<Budget>,
    pub(crate) load: Load,
    pub(crate) max_command_bytes: usize,
    /// The maximum size of a list of responses that are kept for late callers. There are at most
    /// two.
    pub(super) max_response_bytes: usize,
    pub(crate) status: Arc<StatusCell>,
    pub(super) limits: Arc<Limits>,
    pub(super) inbound: Mailbox<Inbound>,
    pub(super) jobs: Mailbox<JobDone>,
    /// Number of tasks that may use the stores: the event loop, the state machine's task, and jobs.
    pub(super) store_users: AtomicUsize,
    pub(super) stragglers: Stragglers,
    pub(super) applying_callers: Arc<ApplyingCallers>,
    pub(crate) applying: Arc<Applying>,
    pub(crate) fence: Arc<Fence>,
    /// Set while the state is hashed for a comparison, which happens only once at a time.
    pub(crate) is_fingerprinting: AtomicBool,
    pub(crate) log_time: TimeEstimate,
    /// Decodes commands before they are proposed, and snapshots.
    decoder: Option<Arc<dyn Decoder>>,
    pub(crate) companion: Option<Arc<dyn Companion>>,
    pub(crate) queries: PendingQueries,
    pub(crate) skipped_positions: SkippedPositions,
    /// Set until a recovered server has skipped ahead. Its new snapshot does not belong to the log
    /// yet, so a start after a crash needs the older ones.
    pub(crate) keeps_all_snapshots: AtomicBool,
    /// Locked by the backup that reads a state for which the disk has no space.
    #[cfg(feature = "backup")]
    pub(crate) backup_turn: Arc<futures::lock::Mutex<()>>,
    pub(crate) reception: SnapshotReception,
    config: Mutex<SharedConfig>,
    /// Held while an application changes the settings. Protects no value, so that foreign code may
    /// panic.
    configuring: Mutex<()>,
    runtime: Arc<dyn Runtime>,
    /// Adds the id and the name of this server to log lines.
    pub(super) span: Span,
    /// The address at which other servers reach this one.
    pub(crate) address: String,
    /// Also part of `local`, but each turn needs it.
    id: NodeId,
    local: Mutex<Local>,
    /// `None` once the node has stopped. Handles may exist longer, and must not keep the store
    /// locked.
    snapshots: Mutex<Option<Arc<dyn SnapshotStore>>>,
    store_call: Mutex<StoreCall>,
    /// The last time at which the transport found no free file descriptor.
    lacked_descriptors_at: Mutex<Option<Instant>>,
    /// The time of the last tick of the event loop, or `None` while it sleeps.
    pub(super) last_tick: Mutex<Option<Instant>>,
    /// The size of the written part of the snapshot that this server is taking.
    pub(super) written_bytes: AtomicU64,
    /// The space on the volume of the database beyond its reserve, if the application reports it.
    pub(crate) database_spare_bytes: Mutex<Option<i64>>,
    /// The reason why the node accepts no further calls. Set before the node has stopped
    /// completely.
    stop_reason: OnceLock<StopReason>,
}

#[derive(Debug)]
struct SharedConfig {
    current: Config,
    /// Whether the event loop has to replace its copy.
    is_changed: bool,
}

/// Whether this server waits for the snapshot store while it writes a snapshot.
#[derive(Clone, Copy, Debug)]
enum StoreCall {
    IdleSince(Instant),
    PendingSince(Instant),
}

impl SharedNode {
    /// Creates the shared state of a node that is about to start, with empty mailboxes.
    pub(super) fn new(
        config: &Config,
        local: Local,
        status: Arc<StatusCell>,
        snapshots: Arc<dyn SnapshotStore>,
        runtime: Arc<dyn Runtime>,
        decoder: Option<Arc<dyn Decoder>>,
        budget: Arc<Budget>,
    ) -> Self {
        let name = config.name.as_str();
        // The span has the level `ERROR`, so that it is enabled at every log level. Omit it without
        // a subscriber, because the `log` feature of `tracing` would log it as an error.
        let span = if tracing::span_enabled!(tracing::Level::ERROR, node, name) {
            tracing::error_span!("raft", node = %local.node, name)
        } else {
            Span::none()
        };

        Self {
            span,
            calls: Mailbox::new(config.max_pending_requests),
            commands: Gate::default(),
            budget,
            load: Load::new(Arc::clone(&config.limits)),
            max_command_bytes: config.max_command_bytes,
            // The state machine's task and the event loop each keep a list of recent responses, so
            // each list gets half of the limit.
            max_response_bytes: config.max_pending_bytes / 2,
            status,
            limits: Arc::clone(&config.limits),
            inbound: Mailbox::new(config.max_inbound_messages),
            jobs: Mailbox::new(MAX_JOBS),
            store_users: AtomicUsize::new(0),
            stragglers: Stragglers::default(),
            applying_callers: Arc::default(),
            applying: Arc::default(),
            fence: Arc::default(),
            is_fingerprinting: AtomicBool::new(false),
            log_time: TimeEstimate::default(),
            decoder,
            companion: None,
            queries: PendingQueries::default(),
            skipped_positions: SkippedPositions::default(),
            keeps_all_snapshots: AtomicBool::new(false),
            #[cfg(feature = "backup")]
            backup_turn: Arc::default(),
            reception: SnapshotReception::default(),
            config: Mutex::new(SharedConfig { current: config.clone(), is_changed: false }),
            configuring: Mutex::default(),
            store_call: Mutex::new(StoreCall::IdleSince(runtime.now())),
            lacked_descriptors_at: Mutex::default(),
            last_tick: Mutex::new(Some(runtime.now())),
            runtime,
            address: config.address.clone(),
            id: local.node,
            local: Mutex::new(local),
            snapshots: Mutex::new(Some(snapshots)),
            written_bytes: AtomicU64::new(0),
            database_spare_bytes: Mutex::default(),
            stop_reason: OnceLock::new(),
        }
    }

    /// Changes the settings of the running node, unless the result would be invalid.
    pub(crate) fn configure(&self, change: impl FnOnce(&mut Settings)) -> Result<(), ConfigError> {
        let _configuring = lock(&self.configuring);

        // `change` works on a copy, because it may call the node, which locks the configuration.
        let mut settings = self.with_config(Settings::of);
        change(&mut settings);

        let mut config = lock(&self.config);
        settings.apply(&mut config.current)?;
        config.is_changed = true;
        drop(config);

        // The node reads the configuration at its next tick, for which it must be awake.
        if self.with_state(|node| node.is_asleep) {
            // If the mailbox is full, the other calls wake the node.
            let _ = self.calls.push(Call::Wake);
        }
        Ok(())
    }

    pub(super) fn takes_snapshots(&self) -> bool {
        self.with_config(Config::takes_snapshots)
    }

    /// Returns the decoder that checks snapshots, unless the check is switched off.
    pub(super) fn snapshot_decoder(&self) -> Option<Arc<dyn Decoder>> {
        let decoder = self.decoder.as_ref()?;
        let is_enabled = self.with_config(|config| config.check_snapshots);
        is_enabled.then(|| Arc::clone(decoder))
    }

    /// Returns an error if the state machine could not decode this command. All servers would stop
    /// when they apply it.
    pub(crate) fn check_command(&self, command: &[u8]) -> Result<(), ProposeError> {
        let Some(decoder) = &self.decoder else { return Ok(()) };
        let checked = catch_unwind(AssertUnwindSafe(|| decoder.check_command(command)));
        let reason = match checked {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => Chain(&*error).to_string(),
            Err(panic) => format!("decoding it again panicked: {}", panic_text(&*panic)),
        };
        Err(ProposeError::Encoding { reason })
    }

    pub(crate) fn with_config<T>(&self, get: impl FnOnce(&Config) -> T) -> T {
        get(&lock(&self.config).current)
    }

    /// Returns the name of this server, or its id if it has none.
    #[cfg(all(feature = "metrics", feature = "storage-file", feature = "typed"))]
    pub(crate) fn name(&self) -> String {
        let name = self.with_config(|config| config.name.clone());
        if name.is_empty() { self.id().to_string() } else { name }
    }

    pub(super) fn now(&self) -> Instant {
        self.runtime.now()
    }

    /// Returns the configuration if it was changed since the last call.
    pub(super) fn take_changed_config(&self) -> Option<Config> {
        let mut config = lock(&self.config);
        if !config.is_changed {
            return None;
        }

        config.is_changed = false;
        Some(config.current.clone())
    }

    /// Returns whether the configuration was changed since it was last taken.
    pub(super) fn has_changed_config(&self) -> bool {
        lock(&self.config).is_changed
    }

    /// Changes the state of the node. Watchers are notified if `change` returns `true`.
    pub(super) fn publish(&self, change: impl FnOnce(&mut NodeState) -> bool) {
        self.status.publish(|node, _| change(node));
    }

    /// Changes the state of the node, without a notification.
    pub(super) fn update(&self, change: impl FnOnce(&mut NodeState)) {
        self.publish(|node| {
            change(node);
            false
        });
    }

    /// Changes the state of the node, and notifies its watchers.
    pub(super) fn announce(&self, change: impl FnOnce(&mut NodeState)) {
        self.publish(|node| {
            change(node);
            true
        });
    }

    /// Changes fields that only the status has, and notifies its watchers.
    pub(crate) fn show(&self, change: impl FnOnce(&mut Status)) {
        self.status.publish(|_, status| {
            change(status);
            true
        });
    }

    /// Like [`show`](Self::show), without a notification.
    pub(super) fn show_quietly(&self, change: impl FnOnce(&mut Status)) {
        self.status.show_quietly(change);
    }

    /// Changes a counter of the status, without a notification.
    pub(crate) fn count(&self, change: impl FnOnce(&mut Counters)) {
        self.show_quietly(|status| change(&mut status.counters));
    }

    /// Passes a result to the event loop. After the event loop has stopped, no result matters.
    pub(super) fn job_done(&self, done: JobDone) {
        let _ = self.jobs.push(done);
    }

    /// Lets the event loop stop the node.
    pub(crate) fn fail(&self, reason: StopReason) {
        self.job_done(JobDone::Failed(reason));
    }

    /// Logs an event with the name of the other server in it, and keeps it for readers.
    pub(crate) fn record(&self, kind: EventKind) {
        let name = kind
            .other_server()
            .and_then(|id| self.with_state(|node| Some(node.membership.member(id)?.label())));
        self.record_with(kind, name.unwrap_or_default());
    }

    /// Like [`record`](Self::record), with details for display. A `tracing` subscriber that blocks
    /// also blocks the node.
    pub(crate) fn record_with(&self, kind: EventKind, details: String) {
        // The number is assigned when the event is stored.
        let event = Event { number: 0, at: self.runtime.wall_clock(), kind, details };
        match event.kind.severity() {
            Severity::Error => tracing::error!(parent: &self.span, "{event}"),
            Severity::Info => tracing::info!(parent: &self.span, "{event}"),
            Severity::Warning => tracing::warn!(parent: &self.span, "{event}"),
        }
        self.status.record(event);
    }

    pub(super) fn count_snapshot_failure(&self) {
        self.count(|counters| counters.snapshot_failures += 1);
    }

    /// Records whether a call is pending with which this server writes a snapshot. Every report
    /// counts as progress, except that a pending call is still pending.
    pub(super) fn note_store_call(&self, is_pending: bool) {
        let mut call = lock(&self.store_call);
        if !is_pending {
            *call = StoreCall::IdleSince(self.runtime.now());
        } else if matches!(*call, StoreCall::IdleSince(_)) {
            *call = StoreCall::PendingSince(self.runtime.now());
        }
    }

    /// Marks a call of the snapshot store as pending while it runs, so that a hang is detected.
    pub(super) async fn watch_store<T>(&self, call: impl Future<Output = T>) -> T {
        self.note_store_call(true);
        let result = call.await;
        self.note_store_call(false);
        result
    }

    /// Returns since when the snapshot store has not responded while this server writes a snapshot.
    pub(super) fn store_call(&self) -> Option<Instant> {
        match *lock(&self.store_call) {
            StoreCall::IdleSince(_) => None,
            StoreCall::PendingSince(since) => Some(since),
        }
    }

    /// Returns since when the state machine has written nothing to a snapshot, unless it waits for
    /// the store.
    pub(super) fn snapshot_idle_since(&self) -> Option<Instant> {
        match *lock(&self.store_call) {
            StoreCall::IdleSince(since) => Some(since),
            StoreCall::PendingSince(_) => None,
        }
    }

    /// Logs the warnings about settings that have no effect.
    pub(crate) fn warn_of_ignored(&self, settings: &[String]) {
        for setting in settings {
            tracing::warn!(parent: &self.span, "{setting}");
        }
    }

    pub(super) fn note_lack_of_descriptors(&self) {
        *lock(&self.lacked_descriptors_at) = Some(self.runtime.now());
    }

    /// Notes whether the snapshot store has failed for lack of file descriptors. Waiting calls may
    /// hold them, and would then prevent the next attempt too.
    pub(super) fn note_snapshot_error(&self, error: &StorageError) {
        if error.is_out_of_files() {
            self.note_lack_of_descriptors();
        }
    }

    /// Returns whether the transport or a store currently fails for lack of file descriptors.
    pub(crate) fn lacks_descriptors(&self) -> bool {
        self.lacked_descriptors_within(DESCRIPTOR_REPORT_LIFETIME)
    }

    pub(crate) fn lacked_descriptors_within(&self, period: Duration) -> bool {
        let now = self.runtime.now();
        lock(&self.lacked_descriptors_at).is_some_and(|at| now < at + period)
    }

    pub(super) fn warn_out_of_files(&self, error: &StorageError) {
        self.note_lack_of_descriptors();

        let error = Chain(error);
        let text = "cannot read the log: too many open files; retrying";
        tracing::warn!(parent: &self.span, %error, "{text}");
    }

    /// Records the reason why the node stops, unless there already is one.
    pub(super) fn set_stop_reason(&self, reason: StopReason) {
        let _ = self.stop_reason.set(reason);
    }

    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        lock(&self.local).cluster = cluster;
    }

    /// Drops the snapshot store, so that it can be opened again while handles still exist.
    pub(super) fn release_store(&self) {
        let store = lock(&self.snapshots).take();
        drop(store);
        self.reception.discard_up_to(u64::MAX);
    }

    /// Publishes that the node has stopped, if this is not known yet. Callers then expect that the
    /// stores can be opened again.
    pub(super) fn publish_stop(&self) {
        self.applying_callers.fail_all();
        self.release_store();

        self.publish(|node| {
            let is_new = node.stop_reason.is_none();
            if is_new {
                node.stop_reason = Some(self.stop_reason().unwrap_or(StopReason::Shutdown));
                node.leader = None;
                node.can_serve = false;
            }
            is_new
        });
    }

    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&NodeState) -> T) -> T {
        self.status.with_state(read)
    }

    /// Returns an error if the cluster has removed this server.
    pub(crate) fn check_member(&self) -> Result<(), Removed> {
        match self.with_state(|node| node.removed) {
            Some(removed) => Err(removed),
            None => Ok(()),
        }
    }

    /// Returns the removal of the server `id` from the cluster.
    ///
    /// Reports a removal only if this server remembers it after a restart: an operator who learns
    /// that a server was removed may delete that server.
    pub(super) fn removal(&self, id: NodeId) -> Option<Removed> {
        self.with_state(|node| node.membership.removal(id))
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(super) fn local(&self) -> Local {
        lock(&self.local).clone()
    }

    /// Returns the reason why the node has stopped or is about to stop.
    pub(crate) fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().cloned()
    }

    /// Returns the snapshot store, unless the node has stopped.
    pub(crate) fn snapshots(&self) -> Option<Arc<dyn SnapshotStore>> {
        lock(&self.snapshots).clone()
    }
}

/// Each job reports once, and the driver limits their number. This limit is far above that.
const MAX_JOBS: usize = 1 << 16;
/// The time for which a reported lack of descriptors counts as current. It must exceed the pause
/// between two attempts of a transport to connect.
const DESCRIPTOR_REPORT_LIFETIME: Duration = Duration::from_secs(10);
/// The delay before the next attempt to read the log after file descriptors ran out.
pub(super) const READ_RETRY_DELAY: Duration = Duration::from_secs(1);
