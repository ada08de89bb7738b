//! Creates, moves and removes groups.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::Host;
use super::catalog::{
    CatalogCommand, CatalogRejection, GroupPlan, MIN_FAULT_TOLERANT_SIZE, PlannedReplica,
};
use super::placement;
use super::shared::SharedHost;
use super::waiting::Goal;
use crate::common::id::{GroupId, NodeId};
use crate::common::lock::lock;
use crate::common::tree::CollectTree as _;
use crate::common::version::Version;
use crate::results::group::GroupError;
use crate::results::operations::ProposeError;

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
        let size = shared.size_of(kind)?;
        let (servers, _creation) = shared.choose_servers(size);
        shared.create(group, kind, shared.new_replicas(&servers)?, size).await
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
        // Reject an unknown kind.
        self.shared().size_of(kind)?;

        // Check only a new group: servers repeat their creations at each start, and expect
        // `Exists`.
        if self.shared().find(group).is_none() {
            self.shared().check_small_group(servers)?;
        }
        let replicas = self.shared().new_replicas(servers)?;
        self.shared().create(group, kind, replicas, servers.len()).await
    }

    /// Moves a group to the given servers, by their id in the cluster of [`Host::raft`]. The first
    /// one is the preferred leader. Returns when the group consists of these servers.
    ///
    /// The group continues to serve requests. New replicas receive its state first. Then they
    /// replace the others in one step. Until then, the group cannot return to a server that it
    /// leaves.
    ///
    /// # Examples
    ///
    /// This function gives a new server as many groups as the others have:
    ///
    /// ```no_run
    /// use kontiki::NodeId;
    /// use kontiki::host::{GroupError, Host};
    ///
    /// async fn fill(host: &Host, new: NodeId) -> Result<(), GroupError> {
    ///     loop {
    ///         let groups = host.groups();
    ///         let count =
    ///             |server| groups.iter().filter(|group| group.servers.contains(&server)).count();
    ///         let all = groups.iter().flat_map(|group| group.servers.iter().copied());
    ///         let Some(fullest) = all.max_by_key(|server| count(*server)) else { return Ok(()) };
    ///         if count(fullest) <= count(new) + 1 {
    ///             return Ok(());
    ///         }
    ///         let mut others = groups.iter().filter(|group| !group.servers.contains(&new));
    ///         let Some(group) = others.find(|group| group.servers.contains(&fullest)) else {
    ///             return Ok(());
    ///         };
    ///         let replace = |server: &NodeId| if *server == fullest { new } else { *server };
    ///         let servers: Vec<NodeId> = group.servers.iter().map(replace).collect();
    ///         loop {
    ///             match host.place(group.id, &servers).await {
    ///                 Err(GroupError::Pending { .. }) => {} // a large group is still moving
    ///                 result => break result?,
    ///             }
    ///         }
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// After [`GroupError::Pending`], the group is still moving. Returns [`GroupError::Invalid`] if
    /// there are fewer than three servers, and one of them does not respond. See [`GroupError`] for
    /// the other errors.
    pub async fn place(&self, group: GroupId, servers: &[NodeId]) -> Result<(), GroupError> {
        self.shared().check_servers(servers)?;
        self.shared().check_small_group(servers)?;
        self.shared().place(group, servers, None).await
    }

    /// Removes a group, and deletes its data on all servers. A server that is off does so when it
    /// returns. Returns when the removal is certain.
    ///
    /// # Errors
    ///
    /// See [`GroupError`].
    pub async fn remove(&self, group: GroupId) -> Result<(), GroupError> {
        let shared = self.shared();
        shared.catalog.raft().read_barrier().await?;
        let known = shared.find(group).ok_or(GroupError::NotFound { group })?;

        let token = known.token.clone();
        shared.propose(group, CatalogCommand::Remove { group: group.0, token }).await
    }
}

/// Removes the entry of a call from [`SharedHost::creating`] when the call ends.
pub(super) struct Creation<'a> {
    shared: &'a SharedHost,
    number: u64,
}

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        lock(&self.shared.creating).remove(&self.number);
    }
}

impl SharedHost {
    /// Returns the number of replicas of a new group.
    pub(super) fn size_of(&self, kind: &str) -> Result<usize, GroupError> {
        let known = self.kinds.get(kind).map(|kind| kind.size);
        known.ok_or_else(|| GroupError::UnknownKind { kind: kind.to_owned() })
    }

    /// Selects the servers for a new group.
    ///
    /// The replicated list of groups (the catalog) does not show this selection yet, so it is noted
    /// in `creating`, to make concurrent calls prefer other servers. Dropping the `Creation`
    /// removes the note.
    pub(super) fn choose_servers(&self, size: usize) -> (Vec<NodeId>, Creation<'_>) {
        // Avoid failed servers, if enough others remain.
        let mut candidates = self.member_ids();
        let failed = self.failed_servers(&candidates);
        if candidates.len() >= size + failed.len() {
            candidates.retain(|server| !failed.contains(server));
        }

        let number = self.creations.fetch_add(1, Ordering::Relaxed);
        let mut creating = lock(&self.creating);
        let servers = self
            .catalog
            .read_stale(|catalog| placement::choose(catalog, creating.values(), &candidates, size));
        creating.insert(number, servers.clone());
        (servers, Creation { shared: self, number })
    }

    /// Creates a group whose only founder is this server, and whose log begins at `first`.
    ///
    /// Only this process knows `first`. If it ends too early, the log begins at the usual position.
    #[cfg(feature = "backup")]
    pub(super) async fn create_at(
        &self,
        group: GroupId,
        kind: &str,
        size: usize,
        first: crate::LogId,
    ) -> Result<(), GroupError> {
        let founder = PlannedReplica { id: self.new_id(), server: self.id() };
        // The entry stays after an error, because the group may still be created.
        lock(&self.first_positions).insert(group, (founder.id, first));
        self.create(group, kind, vec![founder], size).await?;
        lock(&self.first_positions).remove(&group);
        Ok(())
    }

    /// Proposes a move, and waits until the group is settled. `size` is the desired number of
    /// replicas, if it does not follow from the move.
    pub(super) async fn place(
        &self,
        group: GroupId,
        servers: &[NodeId],
        size: Option<usize>,
    ) -> Result<(), GroupError> {
        // Catch up first, because the local catalog may lack the group.
        self.catalog.raft().read_barrier().await?;
        let plan = self.find(group).ok_or(GroupError::NotFound { group })?;

        self.propose(group, self.place_command(group, &plan, servers, size)).await?;
        self.reached(group, Goal::Settled).await
    }

    /// Returns a replica with a new id on each of the servers.
    fn new_replicas(&self, servers: &[NodeId]) -> Result<Vec<PlannedReplica>, GroupError> {
        self.check_servers(servers)?;
        Ok(servers.iter().map(|&server| PlannedReplica { id: self.new_id(), server }).collect())
    }

    /// Adds a Raft group with these replicas to the catalog (the replicated list of groups),
    /// and waits until the group has a leader. `size` is the desired number of replicas, which a
    /// small cluster may not reach yet.
    async fn create(
        &self,
        group: GroupId,
        kind: &str,
        replicas: Vec<PlannedReplica>,
        size: usize,
    ) -> Result<(), GroupError> {
        // The random token distinguishes this group from an earlier one with the same number.
        let token = format!("{:016x}{:016x}", self.runtime.random(), self.runtime.random());
        let version = self.version_for_new_group();
        let kind = kind.to_owned();
        let command =
            CatalogCommand::Create { group: group.0, kind, token, replicas, size, version };
        match self.propose_creation(group, command).await {
            Ok(()) => self.reached(group, Goal::Formed).await,
            Err(error @ GroupError::Exists { .. }) => {
                // A concurrent call may have created the group just now, so wait until it has
                // formed. Report `Exists` even if the wait fails, as when the group is removed.
                let _ = self.reached(group, Goal::Formed).await;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Proposes to create a group. For a known one, a read suffices, which needs no disk space.
    async fn propose_creation(
        &self,
        group: GroupId,
        command: CatalogCommand,
    ) -> Result<(), GroupError> {
        if self.find(group).is_some() && self.exists_now(group).await {
            return Err(GroupError::Exists { group });
        }

        // After a restart, the local catalog may not have the group yet.
        let result = self.propose(group, command).await;
        let is_full = matches!(result, Err(GroupError::Propose(ProposeError::StorageFull)));
        if is_full && self.exists_now(group).await {
            return Err(GroupError::Exists { group });
        }
        result
    }

    /// Returns whether a linearizable read finds the group.
    async fn exists_now(&self, group: GroupId) -> bool {
        self.catalog.raft().read_barrier().await.is_ok() && self.find(group).is_some()
    }

    /// Returns the data version for the command that creates a group, or `None` unless all servers
    /// know that field.
    ///
    /// Each server derives the group's first membership from the command, and the group's cluster
    /// id from that membership. A server that dropped the field would derive another id.
    fn version_for_new_group(&self) -> Option<u32> {
        let active_version = self.catalog.raft().active_version().kontiki;
        let all_know_field = active_version >= Version::TIME;
        all_know_field.then_some(active_version)
    }

    /// Returns the command that moves a group to `servers`. Existing replicas keep their ids.
    fn place_command(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        servers: &[NodeId],
        size: Option<usize>,
    ) -> CatalogCommand {
        let mut replicas = Vec::with_capacity(servers.len());
        for &server in servers {
            let id = match plan.replica_on(server) {
                Some(replica) => replica.id,
                None => self.new_id(),
            };
            replicas.push(PlannedReplica { id, server });
        }

        // By default, the desired size changes only together with the number of replicas.
        let is_same_count = servers.len() == plan.replicas.len();
        let size = size.unwrap_or(if is_same_count { plan.size } else { servers.len() });
        CatalogCommand::Place { group: group.0, token: plan.token.clone(), replicas, size }
    }

    /// Checks that `servers` are one or more different members of the cluster.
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
        if servers.len() >= MIN_FAULT_TOLERANT_SIZE {
            return Ok(());
        }

        let silent = self.failed_servers(&self.member_ids());
        let Some(&server) = silent.iter().find(|server| servers.contains(server)) else {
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
        self.change_catalog(&command).await?.map_err(|rejection| match rejection {
            CatalogRejection::Exists => GroupError::Exists { group },
            CatalogRejection::Invalid(reason) => GroupError::Invalid { reason },
            CatalogRejection::NotFound => GroupError::NotFound { group },
        })
    }
}
