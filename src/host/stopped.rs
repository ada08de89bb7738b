//! The data directory of a `Host` that is not running.
//!
//! After the loss of a majority of the servers, one of them becomes the only server of a new
//! cluster. The catalog is recovered first. From then on, the other servers cannot connect, and a
//! group that had replicas there has lost them. Then each of these groups is recovered. Every log
//! changes in one step, so an interrupted recovery can be repeated, as it must be before the next
//! start. The catalog needs no further change: the running `Host` gives replicas
//! of removed servers to others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use super::catalog::{Catalog, GroupPlan};
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::recovery::{RecoveryError, StoppedServer, has_groups};
use crate::runtime::{Files, OsFiles, Runtime};
use crate::storage::shared::{LogKey, SharedFiles, SharedLog};
use crate::storage::{FileSnapshotStore, FileStoreConfig, LOG, SNAPSHOTS, StorageError};
use crate::typed;

#[cfg(test)]
#[cfg(feature = "runtime-sim")]
mod tests;

/// The data of a [`Host`](super::Host) that is not running: the cluster of its servers, and the
/// replicas that it has.
///
/// ```no_run
/// use std::sync::Arc;
///
/// use kontiki::host::StoppedHost;
/// use kontiki::runtime::Smol;
///
/// # async fn example() -> Result<(), kontiki::Error> {
/// let host = StoppedHost::open("data/1", Arc::new(Smol::new())).await?;
/// for group in host.groups().await? {
///     println!("group {} ends at {:?}", group.id, group.last);
/// }
/// host.close().await;
/// # Ok(())
/// # }
/// ```
pub struct StoppedHost {
    stores: StoppedStores,
    cluster: StoredCluster,
}

/// A group of a cluster, as a stopped server knows it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct StoppedGroup {
    /// The number of the group.
    pub id: GroupId,
    /// The name of its kind.
    pub kind: String,
    /// The servers that should have a replica. They may have left the cluster.
    pub servers: Vec<NodeId>,
    /// The last position in the log of this server. `None` if it has no data of the group.
    ///
    /// If several servers have data of a group that has lost its quorum, recover it on the one with
    /// the highest position.
    pub last: Option<LogId>,
}

impl std::fmt::Debug for StoppedHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoppedHost").finish_non_exhaustive()
    }
}

impl StoppedHost {
    /// Opens the data directory of a `Host` that is not running. Repairs an incomplete last write,
    /// as a start would. If an administrator calls this, new files belong to the owner of the
    /// directory.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Busy`] if the `Host` is running, and
    /// [`RecoveryError::Uninitialized`] if this is no directory of a `Host`. See [`RecoveryError`]
    /// for the other errors.
    pub async fn open(
        data_dir: impl AsRef<Path>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Self, RecoveryError> {
        let data_dir = data_dir.as_ref();
        if !has_groups(data_dir)? {
            // Opening the directory would change it.
            return Err(RecoveryError::Uninitialized);
        }

        let log = files(data_dir, LOG)?;
        let snapshots = files(data_dir, SNAPSHOTS)?;
        Self::new(log, snapshots, runtime).await
    }

    /// Like [`open`](Self::open), with the directories `log` and `snapshots` of the data directory,
    /// for example on a simulated disk.
    ///
    /// # Errors
    ///
    /// See [`open`](Self::open).
    pub async fn new(
        log: Arc<dyn Files>,
        snapshots: Arc<dyn Files>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Self, RecoveryError> {
        let snapshots = SharedFiles::open(snapshots).await?;
        let log = SharedLog::open(log, FileStoreConfig::default(), runtime).await?;
        let stores = StoppedStores { log, snapshots };

        match StoredCluster::read(&stores).await {
            Ok(cluster) => Ok(Self { stores, cluster }),
            Err(error) => {
                stores.log.close().await;
                Err(error)
            }
        }
    }

    /// Returns the data of this server in the cluster that all servers form
    /// ([`Host::raft`](super::Host::raft)). To recover the groups, too, call
    /// [`recover`](Self::recover) of this type instead.
    ///
    /// # Errors
    ///
    /// See [`RecoveryError`].
    pub async fn server(&self) -> Result<StoppedServer, RecoveryError> {
        self.stores.open(LogKey::CATALOG).await
    }

    /// Returns all groups of the cluster, sorted by number.
    ///
    /// # Errors
    ///
    /// See [`RecoveryError`].
    pub async fn groups(&self) -> Result<Vec<StoppedGroup>, RecoveryError> {
        let mut groups = Vec::new();
        for (number, group) in &self.cluster.groups {
            let last = self.replica(group).await?.map(|replica| replica.last());
            groups.push(StoppedGroup {
                id: GroupId(*number),
                kind: group.kind.clone(),
                servers: group.replicas.iter().map(|replica| replica.server).collect(),
                last,
            });
        }
        Ok(groups)
    }

    /// Returns the data of a group on this server. [`StoppedServer::recover`] then recovers only
    /// this group, which is possible if most of its replicas are on servers that were removed from
    /// the cluster. Open each group only once at a time.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::NoGroup`] if this server has no data of the group. See
    /// [`RecoveryError`] for the other errors.
    pub async fn group(&self, group: GroupId) -> Result<StoppedServer, RecoveryError> {
        let plan = self.cluster.groups.get(&group.0).ok_or(RecoveryError::NoGroup { group })?;
        self.replica(plan).await?.ok_or(RecoveryError::NoGroup { group })
    }

    /// Makes this server the only one of a new cluster with the id `cluster`, and recovers all
    /// groups of which it has data. They keep their state. Other servers can then join, and get
    /// replicas.
    ///
    /// **Call this on one server only.** It treats all of its logs as committed. Use a new random
    /// id ([`ClusterId::from_random`]), so that the servers of the old cluster cannot connect. If
    /// the call is interrupted, repeat it before you start the server.
    ///
    /// Groups without data on this server stay in the list of groups, but have no leader.
    ///
    /// # Errors
    ///
    /// See [`RecoveryError`].
    pub async fn recover(&mut self, cluster: ClusterId) -> Result<(), RecoveryError> {
        self.server().await?.recover(cluster).await?;

        // No server counts towards a quorum. Even a group whose only replica is here must skip
        // ahead, because it may have moved to other servers and continued there.
        self.cluster.servers = Arc::default();
        for group in self.cluster.groups.values() {
            if let Some(replica) = self.replica(group).await? {
                replica.recover(cluster).await?;
            }
        }

        self.cluster.servers = Arc::new(BTreeSet::from([self.cluster.id.to_string()]));
        Ok(())
    }

    /// Closes the directory, so that the `Host` can start. All values that [`server`](Self::server)
    /// and [`group`](Self::group) have returned must have been dropped.
    pub async fn close(self) {
        self.stores.log.close().await;
    }

    /// Returns the data of a group, if this server has received its state.
    async fn replica(&self, group: &GroupPlan) -> Result<Option<StoppedServer>, RecoveryError> {
        let StoredCluster { id, servers, .. } = &self.cluster;
        let Some(local) = group.member_on(*id) else {
            return Ok(None);
        };

        let mut replica = match self.stores.open(LogKey::from(local.id)).await {
            // The replica was never started.
            Err(RecoveryError::Uninitialized) => return Ok(None),
            opened => opened?,
        };
        replica.servers = Some(Arc::clone(servers));

        let is_member = replica.membership().member(local.id).is_some();
        Ok(is_member.then_some(replica))
    }
}

struct StoppedStores {
    log: SharedLog,
    snapshots: SharedFiles,
}

impl StoppedStores {
    async fn open(&self, key: LogKey) -> Result<StoppedServer, RecoveryError> {
        let snapshots = FileSnapshotStore::open(self.snapshots.part(key)).await?;
        StoppedServer::new(self.log.log(key), Arc::new(snapshots)).await
    }
}

/// What a server knows about its cluster.
struct StoredCluster {
    /// The id of this server.
    id: NodeId,
    /// The ids of all servers.
    servers: Arc<BTreeSet<String>>,
    groups: BTreeMap<u64, Arc<GroupPlan>>,
}

impl StoredCluster {
    async fn read(stores: &StoppedStores) -> Result<Self, RecoveryError> {
        let mut server = stores.open(LogKey::CATALOG).await?;
        let (mut machine, catalog) = typed::machine(Catalog::default());
        server.load(&mut *machine).await?;

        let members = server.committed_membership().await?;
        let servers = members.all_members().map(|member| member.id.to_string()).collect_tree();
        let groups = catalog.read(|catalog| catalog.groups.clone());
        Ok(Self { id: server.id(), servers: Arc::new(servers), groups })
    }
}

fn files(data_dir: &Path, name: &str) -> Result<Arc<dyn Files>, StorageError> {
    let files = OsFiles::new(data_dir.join(name)).and_then(OsFiles::keep_owner);
    Ok(Arc::new(files.map_err(StorageError::io("opening the data directory"))?))
}
