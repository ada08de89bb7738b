//! The program that each machine runs. It is what a user deploys: a builder with a data directory
//! and a list of addresses, and the loop of the guide for a server that the cluster has removed.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kontiki::http::{Server as HttpServer, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::recovery::{RecoveryError, join_again_on};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::StorageError;
use kontiki::transport::Bound;
use kontiki::{Chain, Config, NodeId, Raft, StartError, StateMachine, Status, StopReason};

use super::{Cluster, State, http_address};
use crate::checker::Invariant;
use crate::failing_disk::{RegistersOnDisk, is_full, is_injected};
use crate::features::witness::Connection;
use crate::log_files::reported_lookalike;
use crate::machine::{Durable, Registers};
use crate::options::DiskKind;
use crate::own_id::OwnId;
use crate::releases::NEWEST_RELEASE;

impl Cluster {
    /// The main function of the simulated server `n`: starts its node, and runs it until it stops.
    /// The simulator then restarts the process, as a supervisor would.
    pub(super) async fn serve(self: Arc<Self>, n: u64, process: Arc<SimProcess>) {
        let started_at = process.now();
        let id = self.own_id(n);
        self.prepare_log(n, &process).await;
        // Without further groups, the server is a plain node. With them, it is a multi-group host.
        let started = match self.options.groups {
            0 => self.start_node(n, &process, id).await,
            _ => self.start_host(n, &process, id).await,
        };

        // Report corruption first, or the checker would count a failed start as a violation.
        self.report_injected_corruption(n);
        let raft = match started {
            Ok(raft) => raft,
            Err(error) => return self.handle_failed_start(n, &error),
        };
        self.record_start(n, &raft);

        let _http_server = self.serve_http(n, &process, &raft).await;
        self.bootstrap_if_founder(n, &raft).await;
        if self.options.lost_disks.is_some() {
            self.watch_removals(n, &raft);
        }
        // A client writes and reads at once, while the node may not know a leader yet.
        self.spawn_early_client(n, &raft);
        self.watch_first_ready(n, &raft, started_at);

        // Report each status to the checker, until the node stops, or learns that it was removed as
        // a failed server and must join again.
        let mut watch = raft.watch();
        let mut events = raft.events();
        let mut status = raft.status();
        while status.stop_reason.is_none() && !self.must_join_again(&status) {
            status = watch.changed().await;
            self.hash_status(&status);
            self.hash_events(&mut events);
            self.checker.status(&status, process.now(), self.disk_failed(n));
        }

        self.handle_end(n, &process, &raft, &status).await;
        self.request_restart(n);
    }

    /// Tells the checker if a fault has corrupted the data directory. This must precede the
    /// handling of a failed start, which would otherwise count as a violation.
    fn report_injected_corruption(&self, n: u64) {
        let is_damaged = self.with(n, |server| std::mem::take(&mut server.has_damaged_directory));
        if is_damaged {
            self.checker.damaged(self.id(n));
        }
    }

    /// Records the node that a server has started, and checks that it was allowed to start.
    fn record_start(&self, n: u64, raft: &Raft) {
        if self.with(n, |server| server.marked) == Some(raft.id()) {
            let what = format!("server {} has reported data loss, but takes part again", raft.id());
            self.checker.violated(Invariant::LossNoticed, what);
        }

        let is_removed = raft.status().removed.is_some();
        self.with(n, |server| {
            server.raft = Some(raft.clone());
            // The node has accepted its database, unless it is removed and does not use it.
            if !is_removed {
                server.has_changed_database = false;
            }
        });
    }

    /// Forms the cluster if the ids are fixed, and this server is one of the first voters.
    async fn bootstrap_if_founder(&self, n: u64, raft: &Raft) {
        let is_founder = !self.options.has_list && n <= self.options.voters && self.wipes(n) == 0;
        if is_founder && raft.status().cluster.is_nil() {
            let founders = (1..=self.options.voters).map(|n| self.member(n)).collect();
            // If this fails because the node has stopped, its status contains the reason.
            let _ = raft.bootstrap(founders, "sim").await;
        }
    }

    /// Prepares the next start of a node that has stopped, or that autopilot has removed.
    async fn handle_end(&self, n: u64, process: &Arc<SimProcess>, raft: &Raft, status: &Status) {
        match status.stop_reason {
            None => self.prepare_rejoin(n, process, raft).await,
            Some(StopReason::UnsupportedVersion(_)) => self.set_release(n, NEWEST_RELEASE),
            // A host still releases its files.
            Some(StopReason::Shutdown) if self.options.groups > 0 => {
                drop(self.shut_down(n, raft).await);
            }
            // A disk that fails or hangs cannot store the reason.
            Some(StopReason::DataLoss(_)) if !self.checker.is_writing(status.id) => {
                self.with(n, |server| server.marked = Some(status.id));
            }
            Some(_) => {}
        }
    }

    /// Shuts down the node of a server, or all its nodes if it has many groups.
    pub(crate) async fn shut_down(&self, n: u64, raft: &Raft) -> Result<(), StopReason> {
        match self.groups.host(n).filter(|host| host.raft().id() == raft.id()) {
            Some(host) => host.shutdown().await,
            None => raft.clone().shutdown().await,
        }
    }

    /// Like [`shut_down`](Self::shut_down), after the pending commands.
    pub(crate) async fn drain(&self, n: u64, raft: &Raft) {
        self.checker.sometimes("a server drained its commands");
        let mut stopping = pin!(async {
            match self.groups.host(n).filter(|host| host.raft().id() == raft.id()) {
                Some(host) => host.run_until(async {}).await,
                None => raft.clone().run_until(async {}).await,
            }
        });
        poll_fn(|cx| {
            // The server may have become the leader in the meantime.
            self.shutdown_requested(n, &raft.status());
            stopping.as_mut().poll(cx).map(drop)
        })
        .await;
    }

    /// Returns the configuration of the node with which a server takes part in this cluster.
    pub(crate) fn node_config(&self, n: u64) -> Config {
        let mut config = self.options.config();
        // A server either has a fixed id, or finds its peers with a list of addresses.
        if !self.options.has_list {
            config.id = Some(self.id(n));
        } else if !self.is_single(n) {
            config.cluster = self.list();
        }

        config.limits = Arc::clone(&self.limits);
        config.name = format!("n{n}");
        config.address = self.address(n);
        if self.options.priorities {
            // Every third server is preferred as leader.
            config.priority = i32::from(n.is_multiple_of(3));
        }

        // During a rolling upgrade, servers run different releases.
        let release = self.release(n);
        config.application_version = release;
        config.kontiki_version = self.options.kontiki_version(release);
        config.drain_timeout = config.election_timeout;
        config
    }

    /// Returns whether the program itself lets a removed server join again. `join_again` cannot
    /// empty the application's own stores, and a fixed id never returns.
    pub(crate) fn joins_again(&self) -> bool {
        self.options.has_list && self.options.disk == DiskKind::Bytes
    }

    /// Returns the addresses of the founders, and later those of all machines, because the list
    /// must name a present member.
    pub(crate) fn list(&self) -> Vec<String> {
        let is_formed = self.checker.membership().index() > 0;
        let listed = self.options.servers().filter(|&n| is_formed || n <= self.options.voters);
        listed.map(|n| self.address(n)).collect()
    }

    /// Returns the connection of a server to the store of the witness.
    pub(crate) fn witness_of(self: &Arc<Self>, n: u64) -> Connection {
        Connection { server: n, cluster: Arc::downgrade(self) }
    }

    /// Returns whether a server forms a cluster alone, because its list would name no other one.
    pub(crate) fn is_single(&self, n: u64) -> bool {
        self.options.has_list && self.list() == [self.address(n)]
    }

    fn own_id(self: &Arc<Self>, n: u64) -> OwnId {
        if !self.options.has_list {
            self.links.directory.add_id(n, self.id(n));
            return OwnId::fixed(self.id(n));
        }
        let cluster = Arc::clone(self);
        OwnId::unknown(self.id(n), move |id| cluster.identified(n, id))
    }

    /// Records the id that the library has read or chosen for a server.
    fn identified(&self, n: u64, id: NodeId) {
        let previous = self.with(n, |server| std::mem::replace(&mut server.id, id));
        if previous != id {
            // An operator may have added the machine while it had no id.
            self.checker.place_claimed(previous);
            self.checker.started(id);
        }

        self.note_start(n, id);
        let is_new = self.links.directory.add_id(n, id);
        if is_new {
            self.checker.join_requested(id);
        }
    }

    /// Builds and starts the node of server `n`, with all its parts wrapped for the checker.
    async fn start_node(
        self: &Arc<Self>,
        n: u64,
        process: &Arc<SimProcess>,
        id: OwnId,
    ) -> Result<Raft, StartError> {
        let transport = Bound::new(self.transport(n, process).await?, self.address(n));
        let unwatched = self.open_machine(n);
        let machine = self.watch_machine(n, process, &id, unwatched);

        let cluster = Arc::clone(self);
        let runtime = Arc::clone(process);
        let mut builder = Raft::builder(Arc::clone(process), Box::new(machine))
            .transport(transport)
            .configure(|config| *config = self.node_config(n))
            .wrap_parts(move |parts| cluster.watch_parts(n, &runtime, &id, parts));
        if self.is_single(n) {
            builder = builder.single_server();
        }
        if self.options.witness {
            // A node numbers its writes to the witness (the tiebreaker of two servers). It keeps
            // that number in the data directory, so it needs one even if its log is in memory.
            builder = builder.data_dir(self.data_dir(n)).witness(self.witness_of(n));
        }

        // Keep the log and the snapshots in simulated files (`Bytes`) or in memory (`Objects`).
        let builder = match self.options.disk {
            DiskKind::Bytes => builder.data_dir(self.data_dir(n)).store_config(self.store_config()),
            DiskKind::Objects => {
                let (log, snapshots) = self.stores(n, process).await?;
                builder.log_store(log).snapshot_store(snapshots)
            }
        };
        builder.start().await
    }

    /// Creates the state machine of a server. Also returns the stored state, if the simulator keeps
    /// one for it.
    fn open_machine(&self, n: u64) -> (Box<dyn StateMachine>, Option<Durable>) {
        if let Some(workload) = &self.workload {
            let machine = match (workload.database(), self.real_database(n)) {
                (Some(open), Some(database)) => open(database.path()),
                _ => workload.machine(),
            };
            return (machine, None);
        }

        let registers = Registers::default();
        self.with(n, |server| server.registers = registers.clone());
        let durable = self.open_durable(n, &registers);
        let machine = RegistersOnDisk { registers, failures: self.disk_failures(n) };
        (Box::new(machine), durable)
    }

    fn must_join_again(&self, status: &Status) -> bool {
        // A server that an operator has removed stays out.
        self.joins_again() && status.removed.is_some_and(|removed| removed.by_autopilot)
    }

    /// Shuts down a removed server and sets its data aside, so that it starts with a new id.
    async fn prepare_rejoin(&self, n: u64, process: &Arc<SimProcess>, raft: &Raft) {
        self.shutdown_requested(n, &raft.status());
        if self.shut_down(n, raft).await.is_err() {
            return;
        }

        self.checker.sometimes("a server with an old disk joined again");
        self.change_directory(n);
        // The library replaces an outdated database itself. Any other durable state must be cleared
        // by the application.
        self.with(n, |server| server.stored = Arc::default());

        if let Err(error) = self.move_data_aside(n, process).await {
            self.check_rejoin_error(n, &error);
        }
    }

    /// Moves the data of a stopped server aside, with the library's `join_again_on`.
    ///
    /// A snapshot that outlasts the shutdown keeps the stores busy, so this retries for longer than
    /// a fault can delay a snapshot.
    async fn move_data_aside(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
    ) -> Result<(), RecoveryError> {
        let deadline = process.now() + 4 * self.options.max_start_time() + MAX_HANGING;
        while let Err(error) = join_again_on(process.clone(), self.data_dir(n)).await {
            let is_busy = matches!(error, RecoveryError::Storage(StorageError::Busy { .. }));
            if !is_busy || process.now() >= deadline {
                return Err(error);
            }
            process.timer(process.now() + Duration::from_secs(1)).await;
        }
        Ok(())
    }

    /// Reports a violation, unless a full disk or an injected I/O error explains the error.
    fn check_rejoin_error(&self, n: u64, error: &RecoveryError) {
        let is_disk_full = matches!(error, RecoveryError::Storage(source) if is_full(source));
        if !is_disk_full && !is_injected(error) {
            let what = format!("server {n} cannot join again: {}", Chain(error));
            self.checker.violated(Invariant::NoPanic, what);
        }
    }

    async fn serve_http(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
        raft: &Raft,
    ) -> Option<HttpServer> {
        if !self.options.http {
            return None;
        }

        let allow = Arc::new(AllowAll::new());
        let runtime = process.clone();
        let api = OperatorApi::new(raft.clone(), allow, ApiConfig::default());
        let address = http_address(n);
        let config = ServerConfig::default();
        let server =
            HttpServer::bind(runtime, process.clone(), &address, Arc::new(api), config).await;
        server.ok()
    }

    /// Handles a failed start. If an injected fault explains the error, the server is restarted or
    /// replaced. Any other error is a violation.
    fn handle_failed_start(&self, n: u64, error: &StartError) {
        if matches!(error, StartError::UnsupportedVersion(_)) {
            // The release is too old for the stored data, so the operator upgrades it.
            self.checker.sometimes("a server with an old release did not start");
            self.set_release(n, NEWEST_RELEASE);
            self.request_restart(n);
        } else if self.database(n).is_from_before_kontiki() {
            // A node must reject a database with data that was never replicated.
            self.replace_after_retry(n);
        } else if matches!(error, StartError::Database(_)) {
            self.handle_rejected_database(n, error);
        } else {
            self.handle_disk_error_at_start(n, error);
        }
    }

    /// Handles a node that has rejected its database. This is a violation, unless a fault has hit
    /// the database or corrupted the disk.
    fn handle_rejected_database(&self, n: u64, error: &StartError) {
        let id = self.id(n);
        if self.has_wrong_database(n) {
            self.checker.sometimes("a server did not start with a wrong database");
            self.replace_after_retry(n);
        } else if self.with(n, |server| server.has_shared_database || server.has_hidden_database) {
            // A successor with another id has used the database, or its disk is not mounted. Retry
            // until a peer reports that this id was removed, or until the disk is mounted.
            self.request_restart(n);
        } else if self.checker.is_damaged(id) {
            self.handle_disk_error_at_start(n, error);
        } else {
            let what = format!("server {id} cannot start: {error}");
            self.checker.violated(Invariant::NoPanic, what);
        }
    }

    /// Handles a failed start that only a disk fault can explain. Without one, it is a violation.
    fn handle_disk_error_at_start(&self, n: u64, error: &StartError) {
        let id = self.id(n);
        if self.is_torn_lookalike(n, error) {
            // A documented limit of logs that were created by release 0.1.3 or earlier: a torn
            // write is mistaken for corruption if a command in it looks like a log record. This may
            // hit any number of servers, so the run ends without a violation.
            self.end_with_quorum_loss();
        } else if self.is_transient_failure(n, error) {
            self.request_restart(n);
        } else if self.checker.is_damaged(id) {
            self.checker.sometimes("a damaged disk was detected");
            self.replace_after_retry(n);
        } else {
            let what = format!("server {id} cannot start: {}", Chain(error));
            self.checker.violated(Invariant::NoPanic, what);
        }
    }

    /// Records that the node of a server does not run, so that the supervisor restarts it.
    fn request_restart(&self, n: u64) {
        self.with(n, |server| server.state = State::Stopped);
    }

    /// Returns whether a fault has changed the database with which a server starts.
    fn has_wrong_database(&self, n: u64) -> bool {
        self.with(n, |server| {
            // Another directory of this machine may have started with the changed database.
            let was_changed_earlier = server.has_shared_database && server.had_database_fault;
            server.has_changed_database || was_changed_earlier
        })
    }

    /// Returns whether a start has failed because of a disk fault that ends by itself.
    fn is_transient_failure(&self, n: u64, error: &StartError) -> bool {
        let lacks_space = match error {
            StartError::Storage(source) | StartError::DataDir { source, .. } => is_full(source),
            _ => false,
        };
        // Only a server without a log needs space to start.
        let needs_space = !self.checker.has_log(self.id(n));
        (needs_space && lacks_space)
            || is_injected(error)
            || self.disk_failures(n).has_damaged_snapshot()
    }

    /// Returns whether a torn write to an old log contains the record that `error` names.
    fn is_torn_lookalike(&self, n: u64, error: &StartError) -> bool {
        let Some(lookalike) = reported_lookalike(&Chain(error).to_string()) else { return false };
        let id = self.id(n);
        self.has_old_log(n)
            && !self.checker.is_damaged(id)
            && self.checker.torn_write_contains(id, &lookalike)
    }

    /// Lets an operator replace a server that cannot start, after the supervisor has tried again.
    fn replace_after_retry(&self, n: u64) {
        let state = if self.supervisor_has_retried(n) { State::Lost } else { State::Stopped };
        self.with(n, |server| server.state = state);
    }

    /// Records a retry of the supervisor. Returns whether there was an earlier one with this disk.
    pub(crate) fn supervisor_has_retried(&self, n: u64) -> bool {
        self.with(n, |server| std::mem::replace(&mut server.was_retried, true))
    }
}

/// Longer than any fault lets a state machine or a disk hang.
const MAX_HANGING: Duration = Duration::from_secs(60);
