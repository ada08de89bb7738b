//! The servers of a run. They are started, killed, wiped and restarted, and all their components
//! are wrapped to report events.

mod databases;
mod disks;
mod images;
mod network;
mod parts;
mod program;
mod readiness;
mod volumes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use kontiki::runtime::sim::{Sim, SimFiles, SimProcess};
use kontiki::runtime::{Files as _, Runtime as _};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotStore as _};
use kontiki::transport::Transport as _;
use kontiki::{GroupId, Limits, Member, NodeId, Raft, RaftRole, Status, StopReason};
use kontiki_transport_memory::{Faults, Network};

pub(crate) use self::databases::Volume;
pub(crate) use self::images::{Image, MemoryStores};
pub(crate) use self::parts::Stores;
use self::volumes::Space;
use crate::application::{Application, ApplyTime};
use crate::checker::Checker;
use crate::database::Database;
use crate::directory::{EACH_ID, address};
use crate::failing_disk::DiskFailures;
use crate::features::divergence::Divergence;
use crate::features::lost_disks::Losses;
use crate::features::witness::Objects;
use crate::groups::Groups;
use crate::history::History;
use crate::kit::Workload;
use crate::log::DiskSpeed;
use crate::log_files::LogFiles;
use crate::machine::{Registers, Stored};
use crate::options::{DiskKind, Kind, Options};
use crate::wire::Links;

/// The state of a run, or that of one group in a run with many.
pub(crate) struct Cluster {
    pub(crate) sim: Sim,
    pub(crate) options: Options,
    /// Shared by all servers, so that it counts how often each limit is reached in the whole run.
    pub(crate) limits: Arc<Limits>,
    pub(crate) checker: Checker,
    pub(crate) links: Arc<Links>,
    pub(crate) log_files: Arc<LogFiles>,
    /// The errors of the application.
    pub(crate) application: Application,
    pub(crate) apply_time: ApplyTime,
    pub(crate) history: Mutex<History>,
    /// The state machine and the commands of an application. Replaces those of the simulator.
    pub(crate) workload: Option<Arc<dyn Workload>>,
    /// The number of operators that are changing the membership.
    pub(crate) operators: AtomicU64,
    /// The number of pending changes that may remove a voter.
    pub(crate) risky_changes: AtomicU64,
    /// The number of requests for a change that wait for their response.
    pub(crate) requested_changes: AtomicU64,
    /// `true` while the operators must not request a change.
    pub(crate) holds_changes: AtomicBool,
    /// While this is set, the clients pause.
    pub(crate) holds_clients: AtomicBool,
    /// The number of clients that have called a server immediately after its start.
    pub(crate) callers: AtomicU64,
    /// The other groups of the servers, if each server has many.
    pub(crate) groups: Groups,
    divergence: Mutex<Divergence>,
    losses: Mutex<Losses>,
    /// The store of the witness.
    objects: Mutex<Objects>,
    network: Option<Network>,
    servers: Mutex<BTreeMap<u64, Server>>,
}

/// One server, over all its restarts.
struct Server {
    /// The id of its last node. Without a node, an id that no member has, unless ids are fixed.
    id: NodeId,
    /// The number of times that it has lost its id.
    lost_ids: u64,
    /// The data directory may contain another id at the next start.
    has_other_directory: bool,
    address: String,
    /// The number of times that it has lost all its data.
    wipes: u64,
    /// The number of times that it has moved to another address.
    moves: u64,
    /// The version of the application's commands that it supports.
    release: u32,
    state: State,
    raft: Option<Raft>,
    registers: Registers,
    /// The stored state of a durable state machine.
    stored: Arc<Mutex<Stored>>,
    /// Replaces `stored` if the state machine syncs.
    database: Arc<Mutex<Database>>,
    /// A fault has changed the database since the last start.
    has_changed_database: bool,
    /// A fault has changed a database of this machine at some time.
    had_database_fault: bool,
    /// The machine has got a directory back whose data is corrupt.
    has_damaged_directory: bool,
    /// Another id may have replaced the database while the data directory was hidden.
    has_shared_database: bool,
    /// The disk of the database is not mounted, so the server finds an empty one.
    has_hidden_database: bool,
    /// The newest checkpoint of the database cannot be read at the next start.
    has_damaged_mark: bool,
    log: MemoryLogStore,
    snapshots: MemorySnapshotStore,
    disk_speed: Arc<DiskSpeed>,
    disk_failures: Arc<DiskFailures>,
    /// `true` if a disk failure was injected. The failure may appear only after a restart.
    disk_failed: bool,
    /// `true` while the disk has little or no space.
    disk_is_full: bool,
    space: Space,
    /// Whether the log cannot remove some of its files.
    has_files_in_use: bool,
    /// The id that has stopped with `DataLoss`, and has stored this.
    marked: Option<NodeId>,
    /// Whether the supervisor has repeated a start that cannot succeed.
    was_retried: bool,
}

/// The state of a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum State {
    /// It was never started.
    Absent,
    /// Its process is not running.
    Down,
    /// Its process is running. Its node may have stopped.
    Up,
    /// Its data is lost or damaged, so it must return with a new id.
    Lost,
    /// Its node has stopped. Its process is still running.
    Stopped,
}

impl Cluster {
    /// Creates the simulation of a run, with network faults enabled and no server started yet.
    /// `workload` is a user's state machine with its commands, which replaces the simulator's own.
    pub(crate) fn new(mut options: Options, workload: Option<Arc<dyn Workload>>) -> Arc<Self> {
        options.drop_impossible_features();
        if let Some(workload) = &workload {
            options.disks.is_small = false;
            options.outgrowth = None;
            if workload.database().is_none() {
                options.database = false;
            }
        }
        if options.database {
            options.durable_state = true;
        }

        let sim = Sim::new(options.seed);
        // Servers use either simulated TCP connections, or an in-memory network of whole messages.
        let network = if options.network.is_streams() {
            None
        } else {
            let network = Network::new(sim.process(0));
            network.set_encoded(true);
            Some(network)
        };
        name_hosts(&sim, &options);

        let cluster = Self { network, workload, ..Self::in_sim(sim, options) };
        cluster.set_faulty(true);
        Arc::new(cluster)
    }

    /// Returns the state of another group on the same servers.
    pub(crate) fn other_group(&self) -> Self {
        let options = Options { groups: 0, ..self.options.clone() };
        let limits = Arc::clone(&self.limits);
        let links = Arc::clone(&self.links);
        Self {
            limits,
            links,
            log_files: Arc::clone(&self.log_files),
            ..Self::in_sim(self.sim.clone(), options)
        }
    }

    /// Returns the initial state of one Raft group in an existing simulation.
    fn in_sim(sim: Sim, options: Options) -> Self {
        let servers = options.servers().map(|n| (n, Server::new(n))).collect();
        let checker = Checker::new(sim.clone(), &options);
        Self {
            limits: Arc::new(options.limits()),
            links: Arc::new(Links::new(&options, sim.clone(), checker.clone())),
            checker,
            application: Application::default(),
            apply_time: ApplyTime::default(),
            log_files: Arc::default(),
            history: Mutex::default(),
            workload: None,
            operators: AtomicU64::new(0),
            risky_changes: AtomicU64::new(0),
            requested_changes: AtomicU64::new(0),
            holds_changes: AtomicBool::new(false),
            holds_clients: AtomicBool::new(false),
            callers: AtomicU64::new(0),
            groups: Groups::default(),
            divergence: Mutex::default(),
            losses: Mutex::default(),
            objects: Mutex::new(Objects::new(&options)),
            network: None,
            servers: Mutex::new(servers),
            sim,
            options,
        }
    }

    /// Switches the random faults of the network and of the witness's object store on or off. The
    /// options of the run determine their rates.
    pub(crate) fn set_faulty(&self, faulty: bool) {
        self.objects().set_faults(if faulty { self.options.store_fault_percent } else { 0 });
        self.links.set_faulty(&self.options, faulty);
        for n in self.options.servers() {
            for peer in self.options.servers() {
                self.sim.set_link(n, peer, self.options.link(faulty));
            }
        }

        // Runs with outages also interrupt the snapshot transfers of databases, at a random offset.
        // A snapshot is a little larger than its padding, `state_bytes`. A limit of 0 cuts nothing.
        let outages = [Kind::Crash, Kind::Partition, Kind::Wipe];
        let has_outages = outages.into_iter().any(|kind| self.options.has(kind));
        let cuts_transfers = faulty && self.options.database && has_outages;
        let max_cut_offset = if cuts_transfers { self.options.state_bytes as u64 + 200 } else { 0 };
        self.links.cut_transfers_within(max_cut_offset);

        let Some(network) = &self.network else { return };
        let rate = |ppm: u32| if faulty { f64::from(ppm) / 1e6 } else { 0.0 };
        let micros = Duration::from_micros;
        network.set_faults(Faults {
            loss: rate(self.options.loss_ppm),
            duplication: rate(self.options.duplication_ppm),
            delay: micros(self.options.min_delay_us)..micros(self.options.delay_us),
        });
    }

    /// Lets all messages arrive in the order in which they were sent, as with real transports.
    pub(crate) fn keep_message_order(&self) {
        let Some(network) = &self.network else { return };
        let delay = Duration::from_micros(200);
        network.set_faults(Faults { delay: delay..delay, ..Faults::default() });
    }

    /// Starts the process of a server with its stored data.
    pub(crate) fn start(self: &Arc<Self>, n: u64) {
        let is_off = matches!(self.state(n), State::Absent | State::Down);
        if !is_off || !self.options.servers().contains(&n) {
            return;
        }

        if self.has_other_directory(n) {
            self.forget_id(n);
        }
        self.with(n, |server| {
            server.state = State::Up;
            server.disk_failures = Arc::default();
        });
        self.checker.started(self.id(n));
        self.limit_resources(n);

        let cluster = Arc::clone(self);
        let process = self.sim.process(n);
        let running = process.clone();
        process.spawn(Box::pin(async move { cluster.serve(n, running).await }));
    }

    fn limit_resources(&self, n: u64) {
        self.limit_volume(n);
        if let Some(max) = self.options.max_descriptors() {
            self.sim.set_max_descriptors(n, max);
        }

        let Options { threads, database, .. } = self.options;
        // A leader permits two transfers, and each blocks a thread. One must remain for the node.
        let min = if threads > 1 && database { 3 } else { 0 };
        if threads > 0 {
            self.sim.set_threads(n, threads.max(min));
        }
    }

    /// Returns whether the node of a server was shut down and has stored everything.
    pub(crate) fn has_shut_down(&self, n: u64) -> bool {
        let Some(status) = self.raft(n).map(|raft| raft.status()) else { return false };
        if status.stop_reason != Some(StopReason::Shutdown) {
            return false;
        }

        // A long pause uses up the time limit of a shutdown, which then skips its last write.
        let since = self.sim.elapsed().saturating_sub(self.max_shutdown_time());
        let may_lack_commit =
            self.options.durable_state || self.checker.was_paused(status.id, since);
        self.checker.exited(&status, may_lack_commit)
    }

    /// Kills the process of a server. Returns whether it was running.
    pub(crate) fn kill(&self, n: u64) -> bool {
        let running = matches!(self.state(n), State::Up | State::Stopped);
        if running {
            self.sim.kill(n);
            self.process_ended(n);
        }
        running
    }

    /// Ends the process of a server after a clean shutdown. Returns `false` if its node stopped for
    /// another reason, or did not complete its writes before the timeout.
    pub(crate) fn exit(&self, n: u64) -> bool {
        let clean = self.has_shut_down(n);
        if clean {
            self.sim.exit(n);
            self.groups.exited(n);
            self.clear(n, |unsynced| unsynced);
        }
        clean
    }

    /// Ends the process of a server that has stopped with an error. Data that it has written
    /// without a sync stays readable until a power loss.
    pub(crate) fn end_failed(&self, n: u64) {
        if self.sim.tasks(n) > 0 {
            self.kill(n);
            return;
        }
        self.sim.exit(n);
        self.process_ended(n);
    }

    /// Updates the state after a process has ended.
    pub(crate) fn process_ended(&self, n: u64) {
        self.groups.process_ended(n);
        let leads = self.raft(n).is_some_and(|raft| raft.status().role == RaftRole::Leader);
        self.checker.crashed(self.id(n), leads);

        // A random number of the writes without an fsync survives.
        let keep = usize::try_from(self.sim.process(n).random()).unwrap_or(0);
        self.clear(n, |unsynced| keep % (unsynced + 1));
    }

    /// Removes the state of a process. `keep` returns how many of the writes without a sync
    /// survive.
    pub(crate) fn clear(&self, n: u64, keep: impl FnOnce(usize) -> usize) {
        let raft = self.with(n, |server| {
            server.state = State::Down;
            server.log = server.log.crash(keep(server.log.unsynced()));
            server.raft.take()
        });
        drop(raft);

        if let Some(network) = &self.network {
            // The inbox of the server must not receive messages any more.
            let _ = network.endpoint(self.address(n)).detach(GroupId::default()).now_or_never();
            self.report_ended_process(n);
        }
    }

    /// Removes all data of a server that is down, and gives it a new id.
    pub(crate) fn wipe(&self, n: u64) {
        let old = self.with(n, |server| {
            let wiped = Server {
                id: server.id,
                lost_ids: server.lost_ids,
                address: server.address.clone(),
                // This number selects other directories.
                wipes: server.wipes + 1,
                moves: server.moves,
                release: server.release,
                state: State::Down,
                // A full disk stays full, because the free space belongs to the machine.
                disk_is_full: server.disk_is_full,
                disk_failed: server.disk_is_full,
                ..Server::new(n)
            };
            std::mem::replace(server, wiped)
        });
        drop(old);

        self.log_files.erased(n);
        self.forget_id(n);
    }

    /// Takes a machine that is down out of the cluster, with its disk.
    pub(crate) fn discard(&self, n: u64) {
        self.wipe(n);
        self.with(n, |server| server.state = State::Absent);
    }

    /// Records that the directory of a server that is down no longer contains its last id.
    pub(crate) fn forget_id(&self, n: u64) {
        // A learner is replaced even if the replacement of voters is switched off.
        self.checker.place_claimed(self.id(n));
        self.release_old_data(n);
        self.with(n, |server| {
            server.lost_ids += 1;
            server.has_other_directory = false;
            server.id = NodeId::from(n + EACH_ID * server.lost_ids);
        });
        self.groups.wiped(n);
    }

    /// Records that the data directory of a machine may contain another id at its next start.
    pub(crate) fn change_directory(&self, n: u64) {
        self.release_old_data(n);
        self.with(n, |server| server.has_other_directory = true);
    }

    /// Returns whether the program of a machine is opening or moving its data directory. The
    /// library does not notice a mount in these few milliseconds.
    pub(crate) fn uses_path(&self, n: u64) -> bool {
        self.with(n, |server| {
            server.state == State::Up && (server.raft.is_none() || server.has_other_directory)
        })
    }

    /// Returns whether the directory of a machine is no longer that of its last id.
    pub(crate) fn has_other_directory(&self, n: u64) -> bool {
        self.with(n, |server| server.has_other_directory)
    }

    /// Returns whether some machine would start with this id and its data.
    pub(crate) fn has_data_of(&self, id: NodeId) -> bool {
        let has_data = |server: &Server| {
            !server.has_other_directory
                && !server.has_changed_database
                && !server.has_hidden_database
        };
        self.lock().values().any(|server| server.id == id && has_data(server))
    }

    /// Exchanges the addresses of two servers that are down.
    pub(crate) fn exchange_addresses(&self, a: u64, b: u64) {
        for (n, address) in [(a, self.address(b)), (b, self.address(a))] {
            self.links.directory.set_address(n, &address);
            self.with(n, |server| {
                server.address = address;
                server.moves += 1;
            });
        }
    }

    /// Records that the shutdown of a server is requested.
    pub(crate) fn shutdown_requested(&self, n: u64, status: &Status) {
        self.checker.shutdown_requested(status);
        self.groups.shutdown_requested(n);
    }

    /// Removes everything that is known about a server, because it has lost all its data.
    pub(crate) fn reset_server(&self, n: u64) {
        let old = self.with(n, |server| std::mem::replace(server, Server::new(n)));
        drop(old);
    }

    /// Returns the servers whose process has ended unexpectedly.
    pub(crate) fn ended_processes(&self) -> Vec<u64> {
        let up = self.numbers(|state| matches!(state, State::Up | State::Stopped));
        // The simulation has killed the process, but the server was not restarted yet.
        up.into_iter().filter(|&n| self.sim.tasks(n) == 0).collect()
    }

    pub(crate) fn directories(&self, n: u64, process: &Arc<SimProcess>) -> [Arc<SimFiles>; 2] {
        let data_dir = self.data_dir(n);
        ["log", "snapshots"].map(|name| process.files(&format!("{data_dir}/{name}")))
    }

    /// Returns the data directory of a server.
    pub(crate) fn data_dir(&self, n: u64) -> String {
        format!("data-{}", self.wipes(n))
    }

    pub(crate) fn numbers(&self, matches: impl Fn(State) -> bool) -> Vec<u64> {
        self.lock().iter().filter(|(_, server)| matches(server.state)).map(|(&n, _)| n).collect()
    }

    pub(crate) fn raft(&self, n: u64) -> Option<Raft> {
        self.lock().get(&n).and_then(|server| server.raft.clone())
    }

    /// Returns the number of times that servers have lost their data or moved.
    pub(crate) fn earlier_identities(&self) -> usize {
        let count: u64 = self.lock().values().map(|server| server.lost_ids + server.moves).sum();
        usize::try_from(count).unwrap_or(usize::MAX)
    }

    /// Returns the number of snapshots that a server stores.
    pub(crate) fn snapshots(&self, n: u64) -> usize {
        if self.options.disk == DiskKind::Objects {
            let store = self.with(n, |server| server.snapshots.clone());
            let listed = async move { store.list().await }.now_or_never();
            return listed.and_then(Result::ok).map_or(0, |snapshots| snapshots.len());
        }

        let [_, files] = self.directories(n, &self.sim.process(n));
        let names = files.list().now_or_never().and_then(Result::ok).unwrap_or_default();
        names.iter().filter(|(name, _)| name != "lock").count()
    }

    pub(crate) fn registers(&self, n: u64) -> Registers {
        self.with(n, |server| server.registers.clone())
    }

    pub(crate) fn state(&self, n: u64) -> State {
        self.lock().get(&n).map_or(State::Absent, |server| server.state)
    }

    pub(crate) fn id(&self, n: u64) -> NodeId {
        self.lock().get(&n).map_or_else(|| NodeId::from(n), |server| server.id)
    }

    /// Returns the current address of a server.
    pub(crate) fn address(&self, n: u64) -> String {
        self.with(n, |server| server.address.clone())
    }

    pub(crate) fn release(&self, n: u64) -> u32 {
        self.with(n, |server| server.release)
    }

    /// Sets the release with which a server starts next.
    pub(crate) fn set_release(&self, n: u64, release: u32) {
        self.with(n, |server| server.release = release);
    }

    /// Moves a server that is down to another address.
    pub(crate) fn relocate(&self, n: u64) {
        self.with(n, |server| {
            server.moves += 1;
            server.address = address(n, server.moves);
        });
    }

    pub(crate) fn member(&self, n: u64) -> Member {
        Member::voter(self.id(n), self.address(n)).with_name(format!("n{n}"))
    }

    fn wipes(&self, n: u64) -> u64 {
        self.with(n, |server| server.wipes)
    }

    /// Records that a server opens a replica of this group.
    pub(crate) fn open_replica(&self, n: u64, id: NodeId, registers: Registers) {
        let old = self.with(n, |server| {
            server.id = id;
            server.registers = registers;
            server.state = State::Up;
            server.raft.take()
        });
        drop(old);
        self.checker.started(id);
    }

    /// Updates the node with which a server takes part in this group. A node that has ended stays,
    /// because its last status is checked when the process ends.
    pub(crate) fn update_replica(&self, n: u64, raft: Option<Raft>) {
        let old = self.with(n, |server| {
            let is_ended = |raft: &Raft| raft.status().stop_reason.is_some();
            match raft.filter(|raft| raft.id() == server.id) {
                Some(raft) => server.raft.replace(raft),
                None if server.raft.as_ref().is_some_and(is_ended) => {
                    server.state = State::Stopped;
                    None
                }
                None => None,
            }
        });
        drop(old);
    }

    /// Returns the recorded requests of clients and their results.
    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the network of whole messages, unless the servers use connections.
    pub(crate) fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    pub(crate) fn divergence(&self) -> MutexGuard<'_, Divergence> {
        self.divergence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn losses(&self) -> MutexGuard<'_, Losses> {
        self.losses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, n: u64, act: impl FnOnce(&mut Server) -> T) -> T {
        act(self.lock().get_mut(&n).expect("the numbers in a plan were checked earlier"))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Server>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Server {
    /// Returns server `n` before its first start, with empty stores and no faults.
    fn new(n: u64) -> Self {
        let moves = 0;
        Self {
            id: NodeId::from(n),
            lost_ids: 0,
            has_other_directory: false,
            address: address(n, moves),
            wipes: 0,
            moves,
            release: 1,
            state: State::Absent,
            raft: None,
            registers: Registers::default(),
            stored: Arc::default(),
            database: Arc::default(),
            has_changed_database: false,
            had_database_fault: false,
            has_damaged_directory: false,
            has_shared_database: false,
            has_hidden_database: false,
            has_damaged_mark: false,
            log: MemoryLogStore::new(),
            snapshots: MemorySnapshotStore::new(),
            disk_speed: Arc::default(),
            disk_failures: Arc::default(),
            disk_failed: false,
            disk_is_full: false,
            space: Space::default(),
            has_files_in_use: false,
            marked: None,
            was_retried: false,
        }
    }
}

/// Gives each server two addresses, of which the first receives no packets, and delays lookups.
fn name_hosts(sim: &Sim, options: &Options) {
    sim.set_lookup_time(Duration::from_millis(options.lookup_ms));
    if !options.has_lost_addresses {
        return;
    }

    for n in options.servers() {
        let lost = format!("[2001:db8::{n}]");
        sim.set_addresses(&format!("server-{n}"), &[&lost, &format!("10.0.0.{n}")]);
        sim.lose_packets_to(&lost, true);
    }
}

/// Returns the address of a server's operator API.
pub(crate) fn http_address(server: u64) -> String {
    format!("server-{server}:80")
}
