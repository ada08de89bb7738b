//! What a builder knows about the server on which a node runs.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use super::shared::host_share::HostShare;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::membership::Cluster;
use crate::runtime::BoxFuture;
use crate::storage::{DataDir, StorageError};

/// The data directory of a node, and its `Host`. It is empty for a node that is started from its
/// [`Parts`](crate::Parts).
#[derive(Debug, Default)]
pub(crate) struct ServerEnv {
    /// The directory that contains a store, for log lines.
    pub(crate) path: Option<PathBuf>,
    pub(crate) data_dir: Option<Arc<DataDir>>,
    /// The cluster of the data that `join_again` has moved aside in this directory. The server must
    /// rejoin that cluster, and must never form a new, empty one.
    pub(crate) old_cluster: Option<Box<Cluster>>,
    /// Whether the directory had old data when the builder examined it.
    pub(crate) had_old_data: Option<bool>,
    /// Whether this server must stay the only member. It forms a cluster whenever it has no data,
    /// so with other members, the loss of its disk would cause split brain.
    pub(crate) is_single: bool,
    /// The reason why the old data cannot be read.
    pub(crate) old_data_error: Option<StorageError>,
    pub(crate) hosting: Hosting,
}

/// What a node is in a [`Host`](crate::Host), the multi-group server.
#[derive(Debug, Default)]
#[cfg_attr(
    not(all(feature = "storage-file", feature = "typed")),
    expect(dead_code, reason = "only hosts have a catalog and groups")
)]
pub(crate) enum Hosting {
    /// There is no `Host`.
    #[default]
    Alone,
    /// The node replicates the list of the groups. The `Host` fills the cell after its start.
    Catalog(Arc<OnceLock<Weak<dyn Groups>>>),
    /// The node is a replica of a group, and shares its limits with the other replicas.
    Group(Arc<HostShare>),
}

/// Asks a [`Host`](crate::Host) about its Raft groups, mostly after a lost disk. A group is
/// *settled* if its members are those that the catalog plans for it.
pub(crate) trait Groups: Send + Sync {
    /// Returns whether all groups are settled, and have no replica on a removed server.
    fn are_settled(&self) -> bool;

    /// Returns whether each group with a replica on `server` is settled, and has a quorum without
    /// that replica. Of the other servers, only those count whose `replicas_work`.
    fn can_lose(&self, server: NodeId, replicas_work: &dyn Fn(NodeId) -> bool) -> bool;

    /// Returns whether the replicas of this server run and have a leader, in all groups that also
    /// have a replica on `server`.
    fn replicas_work_beside(&self, server: NodeId) -> bool;

    /// Returns whether all groups are settled with as many replicas as they can have.
    fn are_fully_replicated(&self) -> bool;

    /// Returns whether a group has waited long for the disk since the last call.
    fn take_slow_disk(&self) -> bool;

    /// Returns some of the replicas on `server` that belong to no group any more.
    fn discarded_on(&self, server: NodeId) -> Vec<NodeId>;

    /// Deletes replicas that the leader reports as discarded, ahead of the local catalog.
    fn discard_early(&self, replicas: Vec<NodeId>);

    /// Begins to check whether these groups can do without `server`. The result is the response to
    /// the query with this requester and number.
    fn check_stop_for(self: Arc<Self>, query: (NodeId, u64), server: NodeId, groups: Vec<GroupId>);

    /// Lets the application delete its own data of the replicas that `join_again` has moved aside.
    fn delete_old_replicas(
        self: Arc<Self>,
        directory: Arc<DataDir>,
    ) -> BoxFuture<'static, Result<(), StorageError>>;
}

impl ServerEnv {
    /// Returns an error if another process has moved the stores aside before this one locked them.
    /// The server would not know its old data, and could form an empty cluster.
    pub(super) async fn check_not_moved(&self) -> Result<(), StorageError> {
        let (Some(directory), Some(had_old_data)) = (&self.data_dir, self.had_old_data) else {
            return Ok(());
        };

        let is_moved =
            directory.is_moving().await? || (!had_old_data && directory.has_old_data().await?);
        if is_moved {
            return Err(StorageError::Busy { location: directory.path().display().to_string() });
        }
        Ok(())
    }

    /// Returns an error if the old data is unreadable, and the server has not joined a `cluster`
    /// since. It would not know which cluster to rejoin, and could form an empty one.
    pub(super) fn check_old_data(&self, cluster: ClusterId) -> Result<(), StorageError> {
        let Some(error) = &self.old_data_error else { return Ok(()) };
        tracing::warn!(
            error = %Chain(error),
            "cannot read the old data in the directory `replaced`, so it is not deleted"
        );
        if cluster.is_nil() { Err(error.clone()) } else { Ok(()) }
    }

    /// Returns whether the groups fulfil a condition. Without a `Host`, this is `true`. While a
    /// `Host` starts or stops, it is `false`.
    pub(super) fn check_groups(&self, condition: impl FnOnce(&dyn Groups) -> bool) -> bool {
        !self.is_catalog() || self.groups().is_some_and(|groups| condition(&*groups))
    }

    /// Returns the groups if this node replicates the catalog of a running `Host`.
    pub(super) fn groups(&self) -> Option<Arc<dyn Groups>> {
        self.weak_groups()?.upgrade()
    }

    /// Like [`groups`](Self::groups), but also after the `Host` has stopped.
    pub(super) fn weak_groups(&self) -> Option<&Weak<dyn Groups>> {
        let Hosting::Catalog(groups) = &self.hosting else { return None };
        groups.get()
    }

    /// Returns what this node shares with the other groups of its `Host`, if it is one of them.
    pub(super) fn host(&self) -> Option<&Arc<HostShare>> {
        let Hosting::Group(host) = &self.hosting else { return None };
        Some(host)
    }

    pub(super) fn is_catalog(&self) -> bool {
        matches!(self.hosting, Hosting::Catalog(_))
    }

    pub(crate) fn is_group(&self) -> bool {
        matches!(self.hosting, Hosting::Group(_))
    }
}
