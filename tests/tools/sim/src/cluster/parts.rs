//! The stores and the transport of a server, with and without the wrappers that report events.

use std::sync::{Arc, Mutex};

use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::{
    FileLogStore, FileSnapshotStore, FileStoreConfig, LogStore, SnapshotStore, StorageError,
};
use kontiki::transport::Transport;
use kontiki::{Parts, StateMachine};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use super::Cluster;
use super::network::MachineTransport;
use crate::features::companions::WatchedCompanion;
use crate::features::lost_disks::Detour;
use crate::leases::Leases;
use crate::log::WatchedLog;
use crate::machine::{Durable, Watch, WatchedMachine};
use crate::options::{DiskKind, IDLE_TIMEOUT, Kind};
use crate::own_id::OwnId;
use crate::random::{Stream, stream};
use crate::responses::Responses;
use crate::snapshots::WatchedSnapshots;
use crate::wire::WatchedTransport;

/// The log store and the snapshot store of a server.
pub(crate) type Stores = (Box<dyn LogStore>, Arc<dyn SnapshotStore>);

impl Cluster {
    /// Wraps the stores and the transport of server `n`, so that they report to the checker and
    /// inject faults.
    pub(crate) fn watch_parts(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
        id: &OwnId,
        parts: Parts,
    ) -> Parts {
        let is_in_memory = self.options.disk == DiskKind::Objects;
        let log = WatchedLog {
            inner: parts.log,
            process: Arc::clone(process),
            id: id.clone(),
            checker: self.checker.clone(),
            links: Arc::clone(&self.links),
            // Simulated files have their own delays, but a store in memory needs the wrapper's.
            disk_speed: is_in_memory.then(|| self.with(n, |server| Arc::clone(&server.disk_speed))),
            // Each start of each server gets its own random numbers.
            rng: stream(self.options.seed ^ (n << 32) ^ process.random(), Stream::Messages),
            read_us: self.options.read_us,
            // Tracks which writes a flipped bit can remove from the log files.
            files: self.options.has(Kind::BitFlip).then(|| Arc::clone(&self.log_files)),
        };

        let snapshots = WatchedSnapshots {
            inner: parts.snapshots,
            id: id.clone(),
            checker: self.checker.clone(),
            failures: self.disk_failures(n),
            knows_marks: parts.config.kontiki_version >= FIRST_VERSION_WITH_MARKS,
        };

        let transport = WatchedTransport {
            inner: parts.transport,
            sim: self.sim.clone(),
            process: Arc::clone(process),
            id: id.clone(),
            links: Arc::clone(&self.links),
            checker: self.checker.clone(),
            // `network` carries whole messages. Runs with byte streams have none.
            sends_whole_messages: self.network.is_some(),
            inbox: Mutex::default(),
        };

        Parts {
            log: Box::new(log),
            snapshots: Arc::new(snapshots),
            transport: Arc::new(transport),
            ..parts
        }
    }

    /// Wraps the state machine of server `n`, so that it reports to the checker and injects
    /// application errors. `durable` is the state that it has kept across a restart, if any.
    pub(crate) fn watch_machine(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
        id: &OwnId,
        (inner, durable): (Box<dyn StateMachine>, Option<Durable>),
    ) -> WatchedMachine {
        // On multi-group servers, this state machine only holds the list of groups. It is not the
        // application's, so it gets no application errors.
        let is_single_group = self.options.groups == 0;
        let injects_errors = self.options.has(Kind::Application) && is_single_group;
        let watch = Watch {
            id: id.clone(),
            application: injects_errors.then(|| self.application.clone()),
            apply_time: self.apply_time.clone(),
            release: self.release(n),
            checker: self.checker.clone(),
            process: Arc::clone(process),
            snapshot_ms: self.options.snapshot_ms,
            check_ms: self.options.election_ms(),
            state_bytes: self.options.state_bytes,
            responses: Responses::new(&self.options),
        };
        let uses_leases = self.options.lease_every > 0;
        let leases = uses_leases.then(Leases::default);

        // A companion adds values to commands before they are proposed. If the state machine has
        // none of its own, some runs use the simulator's.
        let user_companion = inner.companion();
        let uses_simulated_companion =
            user_companion.is_none() && self.options.has_companion(watch.release);
        let companion = uses_simulated_companion.then(|| WatchedCompanion::new(&watch));

        WatchedMachine {
            inner,
            is_from_user: self.workload.is_some(),
            is_compared: self.options.compare_states,
            watch,
            last_command: 0,
            commands_hash: 0,
            leases,
            durable,
            real_database: self.real_database(n),
            companion,
            user_companion,
            checked_head: None,
        }
    }

    /// Opens the stores of a server.
    pub(crate) async fn stores(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
    ) -> Result<Stores, StorageError> {
        if self.options.disk == DiskKind::Objects {
            return Ok(self.with(n, |server| {
                let snapshots = server.snapshots.clone();
                (Box::new(server.log.clone()) as _, Arc::new(snapshots) as _)
            }));
        }

        let [log, snapshots] = self.directories(n, process);
        let log = FileLogStore::open(log, self.store_config()).await?;
        let snapshots = FileSnapshotStore::open(snapshots).await?;
        Ok((Box::new(log.with_snapshots(&snapshots)), Arc::new(snapshots)))
    }

    pub(crate) fn store_config(&self) -> FileStoreConfig {
        FileStoreConfig { segment_bytes: self.options.segment_bytes }
    }

    pub(crate) async fn transport(
        self: &Arc<Self>,
        n: u64,
        process: &Arc<SimProcess>,
    ) -> Result<Arc<dyn Transport>, StorageError> {
        let mut inner = self.bind(&self.address(n), process).await?;
        if self.options.lost_disks.is_some() && self.network.is_some() {
            inner = Arc::new(Detour { inner, machine: n, cluster: Arc::downgrade(self) });
        }

        let is_lossy = self.options.groups > 0 && self.network.is_some();
        let links = Arc::clone(&self.links);
        let without_sockets = self.network.is_some().then(|| Arc::clone(process));
        Ok(Arc::new(MachineTransport { inner, links, server: n, is_lossy, without_sockets }))
    }

    /// Opens an endpoint of the in-memory network if the run has one, and otherwise a TCP transport
    /// over simulated connections.
    pub(crate) async fn bind(
        &self,
        address: &str,
        process: &Arc<SimProcess>,
    ) -> Result<Arc<dyn Transport>, StorageError> {
        if let Some(network) = &self.network {
            return Ok(network.endpoint(address));
        }

        let runtime = process.clone();
        let net = process.clone();
        let mut config = TcpConfig::default();
        config.max_queue_bytes = self.options.queue_bytes;
        // Unused connections must be closed before the end of the run, which checks for leaks.
        config.idle_timeout = IDLE_TIMEOUT;
        config.unidentified_timeout = IDLE_TIMEOUT;
        config.max_unidentified_connections = 8;
        if self.options.spare_descriptors > 0 {
            // This run limits file descriptors. Unidentified peers get only half of the spare ones,
            // plus what discovery needs, so that they cannot lock out the members.
            let spare = self.options.spare_descriptors / 2 + self.options.discovery_connections();
            config.max_unidentified_connections = spare;
            config.max_outgoing_connections = self.options.servers().count() + spare;
        }

        let bound = TcpTransport::bind(runtime, net, address, config).await;
        Ok(bound.map_err(StorageError::io("binding"))?)
    }
}

/// The first version of kontiki's data formats with checkpoints (marks) of databases.
const FIRST_VERSION_WITH_MARKS: u32 = 4;
