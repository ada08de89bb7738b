//! The stores of all replicas of a server.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};

use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::common::tree::CollectTree as _;
use crate::handle::stores::{retry_while_busy, subdirectory};
use crate::results::operations::StartError;
use crate::runtime::Runtime;
use crate::storage::shared::{LogKey, SharedFiles, SharedLog};
use crate::storage::{
    FileSnapshotStore, FileStoreConfig, HardState, Identity, LOG, LogStore, MemoryLogStore,
    MemorySnapshotStore, SNAPSHOTS, SnapshotStore, StorageError, WriteBatch,
};

/// Where the replicas of a server store their data.
pub(super) enum Stores {
    Files {
        log: SharedLog,
        snapshots: SharedFiles,
    },
    /// For tests. The data is lost when the host stops.
    Memory(Mutex<BTreeMap<LogKey, MemoryStores>>),
}

type MemoryStores = (MemoryLogStore, Arc<MemorySnapshotStore>);

/// The log and the snapshots of one replica.
pub(super) type Opened = (Box<dyn LogStore>, Arc<dyn SnapshotStore>);

impl Stores {
    /// Opens a directory. If it is in use, waits for a host that may be stopping.
    pub(super) async fn in_directory(
        runtime: &Arc<dyn Runtime>,
        path: &Path,
        config: FileStoreConfig,
    ) -> Result<Self, StartError> {
        let files = |name| subdirectory(&**runtime, path, name);
        let open = || async move {
            let log = SharedLog::open(files(LOG)?, config, Arc::clone(runtime)).await?;
            let snapshots = SharedFiles::open(files(SNAPSHOTS)?).await?;
            Ok(Self::Files { log, snapshots })
        };
        retry_while_busy(&**runtime, path, open).await
    }

    /// Opens the stores of a replica, whose node does not run.
    pub(super) async fn open(&self, key: LogKey) -> Result<Opened, StorageError> {
        match self {
            Self::Files { log, snapshots } => {
                let snapshots = FileSnapshotStore::open(snapshots.part(key)).await?;
                log.add_snapshots(&snapshots);
                Ok((log.log(key), Arc::new(snapshots)))
            }
            Self::Memory(stores) => {
                let (log, snapshots) = lock(stores).entry(key).or_default().clone();
                Ok((Box::new(log), snapshots))
            }
        }
    }

    /// Returns the keys of all replicas that have data.
    pub(super) fn keys(&self) -> BTreeSet<LogKey> {
        match self {
            Self::Files { log, .. } => log.keys().into_iter().collect_tree(),
            Self::Memory(stores) => lock(stores).keys().copied().collect_tree(),
        }
    }

    /// Returns the error with which the log of all replicas has ended. Only a restart of the host
    /// helps then.
    pub(super) fn failure(&self) -> Option<StorageError> {
        match self {
            Self::Files { log, .. } => log.failure(),
            Self::Memory(_) => None,
        }
    }

    /// Writes the identity of a replica that receives the state of its group from the others. Does
    /// nothing if it has one.
    pub(super) async fn identify(&self, identity: Identity) -> Result<(), StorageError> {
        let (mut log, _) = self.open(LogKey::from(identity.node)).await?;
        if log.recover().await?.identity.is_some() {
            return Ok(());
        }

        let batch = WriteBatch { identity: Some(identity), sync: true, ..WriteBatch::default() };
        log.write(batch).await
    }

    /// Returns the hard state that a replica has on the disk, or an empty one.
    pub(super) fn hard_state(&self, replica: NodeId) -> HardState {
        match self {
            Self::Files { log, .. } => log.hard_state(LogKey::from(replica)).unwrap_or_default(),
            Self::Memory(_) => HardState::default(),
        }
    }

    /// Deletes the data of a replica whose node has stopped.
    pub(super) async fn remove(&self, replica: NodeId) -> Result<(), StorageError> {
        let key = LogKey::from(replica);
        match self {
            Self::Files { log, snapshots } => {
                snapshots.remove(key).await?;
                log.remove(key).await
            }
            Self::Memory(stores) => {
                lock(stores).remove(&key);
                Ok(())
            }
        }
    }

    /// Releases the directory, even if handles of the host or of its groups still exist. All nodes
    /// must have stopped.
    pub(super) async fn close(&self) {
        if let Self::Files { log, snapshots } = self {
            snapshots.clone().close();
            log.clone().close().await;
        }
    }
}

#[cfg(test)]
#[cfg(feature = "runtime-sim")]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::sim::Sim;

    #[test]
    fn closed_directory_opens_while_old_stores_exist() {
        let sim = Sim::new(1);
        let runtime = sim.process(1) as Arc<dyn Runtime>;
        let test = async move {
            let open =
                || Stores::in_directory(&runtime, Path::new("data"), FileStoreConfig::default());
            let first = open().await.unwrap();
            // The handle of a stopped node keeps its snapshots, but not its log.
            let (_, snapshots) = first.open(LogKey::CATALOG).await.unwrap();
            first.close().await;
            let second = open().await.unwrap();
            second.open(LogKey::CATALOG).await.unwrap();
            snapshots.list().await.unwrap_err();
        };
        sim.run_until(Duration::from_secs(60), test).unwrap();
    }
}
