//! What a builder knows about the server on which a node runs.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, NodeId};
use crate::membership::Cluster;
use crate::runtime::BoxFuture;
use crate::storage::{DataDir, StorageError};

/// The surroundings of a node. One that is started from its [`Parts`](crate::Parts) has none.
#[derive(Debug, Default)]
pub(crate) struct ServerEnv {
    /// The directory that contains a store, for log lines.
    pub(crate) path: Option<PathBuf>,
    pub(crate) data_dir: Option<Arc<DataDir>>,
    /// The cluster of the old data in this directory.
    pub(crate) old_cluster: Option<Box<Cluster>>,
    /// The reason why the old data cannot be read.
    pub(crate) old_data_error: Option<StorageError>,
    /// Exists if the node is the catalog of a host, which sets it after the start.
    pub(crate) groups: Option<Arc<OnceLock<Weak<dyn Groups>>>>,
}

/// The groups of a [`Host`](crate::Host), as its catalog sees them.
pub(crate) trait Groups: Send + Sync {
    /// Returns whether all groups are settled on members of the cluster.
    fn are_settled(&self) -> bool;

    /// Returns whether each group with a replica on this server is settled, and has a quorum
    /// without it.
    fn can_lose(&self, server: NodeId) -> bool;

    /// Returns whether all groups are settled with as many replicas as they can have.
    fn are_fully_replicated(&self) -> bool;

    /// Lets the application delete its own data of the replicas in the folder `replaced`.
    fn delete_old_replicas(
        self: Arc<Self>,
        directory: Arc<DataDir>,
    ) -> BoxFuture<'static, Result<(), StorageError>>;
}

impl ServerEnv {
    /// Returns an error if the server would need unreadable old data to find its `cluster`.
    pub(super) fn check_old_data(&self, cluster: ClusterId) -> Result<(), StorageError> {
        let Some(error) = &self.old_data_error else { return Ok(()) };
        tracing::warn!(error = %Chain(error), "the folder `replaced` cannot be read, and stays");
        if cluster.is_nil() { Err(error.clone()) } else { Ok(()) }
    }

    /// Returns whether the groups of this server fulfil a condition, or whether it is no host.
    pub(super) fn check_groups(&self, condition: impl FnOnce(&dyn Groups) -> bool) -> bool {
        let Some(groups) = &self.groups else { return true };
        groups.get().and_then(Weak::upgrade).is_some_and(|groups| condition(&*groups))
    }
}
