//! The stores and the transport of a server, with and without the wrappers that report events.

use std::sync::{Arc, OnceLock};

use fastrand::Rng;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::SimProcess;
use kontiki::storage::{
    FileLogStore, FileSnapshotStore, FileStoreConfig, LogStore, SnapshotStore, StorageError,
};
use kontiki::transport::Transport;
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use super::Cluster;
use crate::log::WatchedLog;
use crate::options::{DiskKind, IDLE_TIMEOUT};
use crate::random::{Stream, stream};
use crate::snapshots::WatchedSnapshots;
use crate::wire::WatchedTransport;

/// The log store and the snapshot store of a server.
pub(crate) type Stores = (Box<dyn LogStore>, Arc<dyn SnapshotStore>);

impl Cluster {
    pub(super) async fn watched_stores(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
    ) -> Result<Stores, StorageError> {
        let rng = self.disk_rng(n, process);
        let stores = self.stores(n, process).await?;
        Ok(self.watch_stores(n, process, stores, rng))
    }

    pub(crate) fn disk_rng(&self, n: u64, process: &Arc<SimProcess>) -> Rng {
        stream(self.options.seed ^ (n << 32) ^ process.random(), Stream::Messages)
    }

    /// Reports the operations of stores to the checker.
    pub(crate) fn watch_stores(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
        (inner, snapshots): Stores,
        rng: Rng,
    ) -> Stores {
        let objects = self.options.disk == DiskKind::Objects;
        let log = WatchedLog {
            inner,
            process: Arc::clone(process),
            id: self.id(n),
            checker: self.checker.clone(),
            links: Arc::clone(&self.links),
            disk_speed: objects.then(|| self.with(n, |server| Arc::clone(&server.disk_speed))),
            rng,
            read_us: self.options.read_us,
        };
        let (id, checker) = (self.id(n), self.checker.clone());
        let failures = self.disk_failures(n);
        let knows_marks = self.options.kontiki_version(self.release(n)) >= 4;
        let snapshots = WatchedSnapshots { inner: snapshots, id, checker, failures, knows_marks };
        (Box::new(log), Arc::new(snapshots))
    }

    pub(super) async fn watched_transport(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
    ) -> Result<Arc<dyn Transport>, StorageError> {
        let inner = self.transport(n, process).await?;
        Ok(self.watch_transport(n, process, inner))
    }

    /// Reports the messages of a transport to the checker, and injects faults.
    pub(crate) fn watch_transport(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
        inner: Arc<dyn Transport>,
    ) -> Arc<dyn Transport> {
        Arc::new(WatchedTransport {
            inner,
            sim: self.sim.clone(),
            process: Arc::clone(process),
            id: self.id(n),
            links: Arc::clone(&self.links),
            checker: self.checker.clone(),
            messages: self.network.is_some(),
            inbox: OnceLock::new(),
        })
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
        let mut config = FileStoreConfig::default();
        config.segment_bytes = self.options.segment_bytes;
        let [log, snapshots] = self.directories(n, process);
        let log = FileLogStore::open(log, config).await?;
        let snapshots = FileSnapshotStore::open(snapshots).await?;
        Ok((Box::new(log.with_snapshots(&snapshots)), Arc::new(snapshots)))
    }

    pub(crate) async fn transport(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
    ) -> Result<Arc<dyn Transport>, StorageError> {
        if let Some(network) = &self.network {
            return Ok(network.endpoint(self.address(n)));
        }
        let (runtime, net) = (process.clone(), process.clone());
        let mut config = TcpConfig::default();
        config.max_queue_bytes = self.options.queue_bytes;
        // Unused connections must be closed before the end of the run, which checks for leaks.
        config.idle_timeout = IDLE_TIMEOUT;
        config.unidentified_timeout = IDLE_TIMEOUT;
        config.max_unidentified_connections = 8;
        if self.options.spare_descriptors > 0 {
            // Unknown hosts must not use the descriptors that members need.
            let spare = self.options.spare_descriptors / 2;
            config.max_unidentified_connections = spare;
            config.max_outgoing_connections = self.options.servers().count() + spare;
        }
        let bound = TcpTransport::bind(runtime, net, &self.address(n), config).await;
        Ok(bound.map_err(StorageError::io("binding"))?)
    }
}
