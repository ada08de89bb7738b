//! Creates, moves and removes groups.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::Host;
use super::catalog::{Catalog, CatalogCommand, CatalogRejection, PlannedReplica};
use super::placement;
use super::shared::SharedHost;
use super::waiting::Goal;
use crate::common::id::{GroupId, NodeId};
use crate::common::lock::lock;
use crate::common::tree::CollectTree as _;
use crate::common::version::Version;
use crate::results::group::GroupError;

impl Host {
    /// Creates a group of the kind `kind`, on the servers that have the fewest replicas. Returns
    /// when the group has a leader.
    ///
    /// Any server can do this. Create several groups at the same time with
    /// [`try_join_all`](futures::future::try_join_all), because most of the time is spent waiting.
    /// The number must not be 0, and may have belonged to a group that was removed.
    ///
    /// If this server gets a replica, it is open afterwards, also after [`GroupError::Exists`].
    /// Several servers can therefore create the same groups when they start.
    ///
    /// # Errors
    ///
    /// After [`GroupError::Pending`], the group exists, but does not have a leader yet, for example
    /// because a majority of its servers is off. See [`GroupError`] for the other errors.
    #[doc(alias("StartReplica"))]
    pub async fn create(&self, group: GroupId, kind: &str) -> Result<(), GroupError> {
        let shared = self.shared();
        let (size, mut members) = (size(shared, kind)?, shared.member_ids());
        let failed = shared.failed_servers(&members);
        if members.len() >= size + failed.len() {
            members.retain(|server| !failed.contains(server));
        }
        let creation =
            Creation { shared, number: shared.creations.fetch_add(1, Ordering::Relaxed) };
        let servers = {
            let mut creating = lock(&shared.creating);
            let pending = || creating.values();
            let choose = |catalog: &Catalog| placement::choose(catalog, pending(), &members, size);
            let servers = shared.catalog.read_stale(choose);
            creating.insert(creation.number, servers.clone());
            servers
        };
        let created = shared.create(group, kind, servers, size).await;
        drop(creation);
        created
    }

    /// Like [`create`](Self::create), but on the given servers, by their id in the cluster of
    /// [`Host::raft`]. The first one is the preferred leader.
    ///
    /// # Errors
    ///
    /// Returns [`GroupError::Invalid`] if there are fewer than three servers, and one of them does
    /// not respond. See [`create`](Self::create) for the other errors.
    pub async fn create_on(
        &self,
        group: GroupId,
        kind: &str,
        servers: &[NodeId],
    ) -> Result<(), GroupError> {
        size(self.shared(), kind)?;
        // Servers repeat their creations at each start, and expect `Exists`.
        if self.shared().find(group).is_none() {
            self.shared().check_small_group(servers)?;
        }
        self.shared().create(group, kind, servers.to_vec(), servers.len()).await
    }

    /// Moves a group to the given servers, by their id in the cluster of [`Host::raft`]. The first
    /// one is the preferred leader. Returns when the group consists of these servers.
    ///
    /// The group continues to serve requests. New replicas receive its state first. Then they
    /// replace the others in one step. Until then, the group cannot return to a server that it
    /// leaves.
    ///
    /// # Errors
    ///
    /// After [`GroupError::Pending`], the group is still moving. Returns [`GroupError::Invalid`] if
    /// there are fewer than three servers, and one of them does not respond. See [`GroupError`] for
    /// the other errors.
    pub async fn place(&self, group: GroupId, servers: &[NodeId]) -> Result<(), GroupError> {
        let shared = self.shared();
        shared.check_servers(servers)?;
        shared.check_small_group(servers)?;
        for _ in 0..MAX_PLACEMENTS {
            if self.place_once(group, servers).await? {
                return Ok(());
            }
        }
        Err(GroupError::Pending { group })
    }

    /// Returns `false` if a leader of the catalog with release 0.1.3 or older has undone the move.
    ///
    /// It selects the preferred leaders with the same command, which names all replicas. If it has
    /// planned that command just before this one, a group that only grows loses its new replicas.
    /// For any other move, the catalog rejects the late command, which names a leaving replica.
    async fn place_once(&self, group: GroupId, servers: &[NodeId]) -> Result<bool, GroupError> {
        let shared = self.shared();
        // The local catalog may lack the group.
        shared.catalog.raft().ensure_linearizable().await?;
        let known = shared.find(group).ok_or(GroupError::NotFound { group })?;
        let replica = |server: &NodeId| {
            let stays = known.replicas.iter().find(|replica| replica.server == *server);
            stays
                .copied()
                .unwrap_or_else(|| PlannedReplica { id: shared.new_id(), server: *server })
        };
        let command = CatalogCommand::Place {
            group: group.0,
            token: known.token.clone(),
            replicas: servers.iter().map(replica).collect(),
            size: if servers.len() == known.replicas.len() { known.size } else { servers.len() },
        };
        shared.propose(group, command).await?;
        let began = shared.runtime.now();
        shared.reached(group, Goal::Settled).await?;
        // A later return to the old servers is the decision of another caller.
        let is_recent = shared.runtime.now() < began + shared.config.request_timeout;
        let is_undone = shared.find(group).is_some_and(|now| {
            let has_old_members = now.replicas.iter().all(|one| known.replicas.contains(one));
            has_old_members && (now.size, now.replicas.len()) == (known.size, known.replicas.len())
        });
        Ok(!(is_recent && is_undone && known.size < servers.len()))
    }

    /// Removes a group, and deletes its data on all servers. A server that is off does so when it
    /// returns. Returns when the removal is certain.
    ///
    /// # Errors
    ///
    /// See [`GroupError`].
    pub async fn remove(&self, group: GroupId) -> Result<(), GroupError> {
        let shared = self.shared();
        shared.catalog.raft().ensure_linearizable().await?;
        let known = shared.find(group).ok_or(GroupError::NotFound { group })?;
        let token = known.token.clone();
        shared.propose(group, CatalogCommand::Remove { group: group.0, token }).await
    }
}

/// A group that is being created. Others should get other servers.
struct Creation<'a> {
    shared: &'a SharedHost,
    number: u64,
}

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        lock(&self.shared.creating).remove(&self.number);
    }
}

impl SharedHost {
    async fn create(
        &self,
        group: GroupId,
        kind: &str,
        servers: Vec<NodeId>,
        size: usize,
    ) -> Result<(), GroupError> {
        self.check_servers(&servers)?;
        let replicas =
            servers.into_iter().map(|server| PlannedReplica { id: self.new_id(), server });
        let token = format!("{:016x}{:016x}", self.runtime.random(), self.runtime.random());
        let command = CatalogCommand::Create {
            group: group.0,
            kind: kind.to_owned(),
            token,
            replicas: replicas.collect(),
            size,
            // Older servers would drop the field, and compute another id for the group.
            version: Some(self.catalog.raft().active_version().kontiki)
                .filter(|active| *active >= Version::TIME),
        };
        match self.propose(group, command).await {
            Ok(()) => self.reached(group, Goal::Formed).await,
            Err(error @ GroupError::Exists { .. }) => {
                // The other call may have just begun, or the group may be removed again.
                let _ = self.reached(group, Goal::Formed).await;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    fn check_servers(&self, servers: &[NodeId]) -> Result<(), GroupError> {
        let members = self.member_ids();
        if let Some(server) = servers.iter().find(|server| !members.contains(server)) {
            return Err(GroupError::UnknownServer { server: *server });
        }
        let distinct: BTreeSet<&NodeId> = servers.iter().collect_tree();
        if servers.is_empty() || distinct.len() < servers.len() {
            let reason = "a group needs one or more different servers".to_owned();
            return Err(GroupError::Invalid { reason });
        }
        Ok(())
    }

    /// Rejects a silent member for a group that needs each of its replicas for a quorum.
    fn check_small_group(&self, servers: &[NodeId]) -> Result<(), GroupError> {
        let mut silent = self.failed_servers(&self.member_ids()).into_iter();
        let Some(server) = silent.find(|one| servers.len() < 3 && servers.contains(one)) else {
            return Ok(());
        };
        let reason = format!(
            "{} does not respond, and a group with fewer than three replicas has no quorum \
             without it; select other servers, or retry when it is back",
            self.server(server).label()
        );
        Err(GroupError::Invalid { reason })
    }

    async fn propose(&self, group: GroupId, command: CatalogCommand) -> Result<(), GroupError> {
        self.catalog.propose(&command).await?.map_err(|rejection| match rejection {
            CatalogRejection::Exists => GroupError::Exists { group },
            CatalogRejection::Invalid(reason) => GroupError::Invalid { reason },
            CatalogRejection::NotFound => GroupError::NotFound { group },
        })
    }
}

/// Returns the number of replicas of a new group.
fn size(shared: &SharedHost, kind: &str) -> Result<usize, GroupError> {
    let known = shared.kinds.get(kind).map(|kind| kind.size);
    known.ok_or_else(|| GroupError::UnknownKind { kind: kind.to_owned() })
}

/// The number of attempts of a move that is undone.
const MAX_PLACEMENTS: usize = 8;
