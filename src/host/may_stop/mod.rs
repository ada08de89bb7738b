//! Checks whether the catalog and all groups keep their quorums without this server.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};

mod other;

use super::catalog::MIN_FAULT_TOLERANT_SIZE;
use super::shared::SharedHost;
use super::{GroupStatus, Host, ReplicaState};
use crate::common::id::{GroupId, NodeId};
use crate::common::tree::CollectTree as _;
use crate::handle::Raft;
use crate::results::may_stop::MayStopError;
use crate::runtime::LONGEST;

impl Host {
    /// Checks whether this server may be stopped now without quorum loss, in the cluster of the
    /// servers and in each group that has a replica here. Repeats the check for up to `wait` until
    /// it succeeds. [`Raft::may_stop`] describes the conditions.
    ///
    /// The check wakes these groups, because the leader of an idle, sleeping group knows nothing
    /// new about its members. An attempt checks 256 groups at a time, so it takes longer with
    /// thousands of groups.
    ///
    /// # Errors
    ///
    /// Returns [`MayStopError::Group`] for the first group that needs this server, and the other
    /// variants for the cluster of the servers. A group with fewer than three replicas is a
    /// [permanent](MayStopError::is_permanent) error: [place](Self::place) it on other servers.
    pub async fn may_stop(&self, wait: Duration) -> Result<(), MayStopError> {
        self.may_stop_server(self.raft().id(), wait).await
    }

    /// Checks whether every Raft group keeps its quorum if `server` stops, which may be any server
    /// of the cluster. Repeats a failed check for up to `wait`.
    pub(crate) async fn may_stop_server(
        &self,
        server: NodeId,
        wait: Duration,
    ) -> Result<(), MayStopError> {
        // `LONGEST` caps the wait at a duration that the runtime supports.
        let deadline = self.raft().runtime().now() + wait.min(LONGEST);
        let mut last_failed_group = None;
        loop {
            let result = if server == self.raft().id() {
                self.check_stop(last_failed_group).await
            } else {
                self.shared().check_other_server(server).await
            };
            let Err(error) = result else { return Ok(()) };
            if error.is_permanent() {
                return Err(error);
            }

            let had_time_left = self.raft().pause_before_check(deadline).await;
            if !had_time_left {
                return Err(error);
            }

            // Remember which group has failed the check, so that the next attempt begins with it.
            last_failed_group = match error {
                MayStopError::Group { group, .. } => Some(group),
                // Other errors concern the group of the servers themselves, which has the default
                // id.
                _ => Some(GroupId::default()),
            };
        }
    }

    /// Checks once whether all Raft groups keep their quorums without this server, including the
    /// group of the servers themselves. `last_failed` is the group that has failed the previous
    /// attempt, and is checked first.
    async fn check_stop(&self, last_failed: Option<GroupId>) -> Result<(), MayStopError> {
        // The list of groups is replicated, so after a start it is outdated until this server has
        // caught up. Read the flag first, so that `true` also holds for the list below.
        let knows_groups = self.shared().is_current.load(Ordering::Acquire);
        let groups = self.groups();
        let mut running = Vec::new();
        for group in &groups {
            if let Ok(raft) = self.group(group.id) {
                running.push((group, raft));
            }
        }

        // Corruption comes first, because the error for missing redundancy suggests a restart.
        self.raft().check_own_files()?;
        for (group, raft) in &running {
            raft.check_own_files().map_err(|error| self.group_error(group, error))?;
        }

        // Fail early if a group has too few voters to do without this one.
        self.check_redundancy(&running)?;

        // A replica that is still opening cannot be checked yet. It cannot be ignored like a failed
        // one either, because its group may be waiting for it to form a quorum.
        if let Some(group) = groups.iter().find(|group| group.replica == ReplicaState::Opening) {
            return Err(self.group_error(group, MayStopError::Opening));
        }

        self.check_quorums(&running, last_failed).await?;

        // The result counts only if the list of groups was complete, and still is.
        if !knows_groups && self.raft().is_in_cluster() {
            return Err(MayStopError::Opening);
        }
        self.check_no_new_replica(&groups)
    }

    /// Checks that the catalog and each group have enough members to lose this server.
    fn check_redundancy(&self, running: &[(&GroupStatus, Raft)]) -> Result<(), MayStopError> {
        let mut errors = Vec::new();
        if let Err(error) = self.raft().check_redundancy(self.raft().id()) {
            errors.push(error);
        }
        for (group, raft) in running {
            if let Err(error) = raft.check_redundancy(raft.id()) {
                errors.push(self.group_error(group, error));
            }
        }

        // Prefer a permanent error, so that the caller does not wait for a temporary one to end.
        match errors.into_iter().min_by_key(|error| !error.is_permanent()) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Checks that the other members form a healthy quorum, in each `running` group and in the
    /// catalog, which is the Raft group of the servers themselves.
    async fn check_quorums(
        &self,
        running: &[(&GroupStatus, Raft)],
        last_failed: Option<GroupId>,
    ) -> Result<(), MayStopError> {
        let catalog = self.raft();
        let check_group = |index: usize| {
            let (group, raft) = &running[index];
            async move {
                raft.check_stop(raft.id()).await.map_err(|error| self.group_error(group, error))
            }
        };

        // A check wakes an idle group. So begin with the group that has failed the previous
        // attempt: for as long as it keeps failing, the other groups can stay idle.
        if let Some(last_failed) = last_failed {
            match running.iter().position(|(group, _)| group.id == last_failed) {
                Some(index) => check_group(index).await?,
                None => catalog.check_stop(catalog.id()).await?,
            }
        }

        // Check all groups, because the results of earlier attempts are outdated.
        let indexes = stream::iter(0..running.len()).map(Ok);
        indexes.try_for_each_concurrent(MAX_CHECKS, check_group).await?;

        // Check the catalog last, to notice a server that has failed in the meantime.
        catalog.check_stop(catalog.id()).await
    }

    /// Fails if a replica was placed on this server since the list `checked` was read. Such a
    /// replica may already vote.
    fn check_no_new_replica(&self, checked: &[GroupStatus]) -> Result<(), MayStopError> {
        let known: BTreeSet<GroupId> =
            checked.iter().filter(|group| has_replica(group)).map(|group| group.id).collect_tree();

        for group in &self.groups() {
            if has_replica(group) && !known.contains(&group.id) {
                return Err(self.group_error(group, MayStopError::Opening));
            }
        }
        Ok(())
    }

    /// Adds the group to its error.
    fn group_error(&self, group: &GroupStatus, error: MayStopError) -> MayStopError {
        let plan_tolerates_stop = group.servers.len() >= MIN_FAULT_TOLERANT_SIZE
            || !group.servers.contains(&self.raft().id());
        let error = match error {
            // The catalog has a new placement, which the leader of the group has not begun yet.
            MayStopError::NoRedundancy { .. } if plan_tolerates_stop => {
                MayStopError::ChangeInProgress
            }
            error => error,
        };
        self.shared().needed_by(group.id, error)
    }
}

impl SharedHost {
    fn needed_by(&self, group: GroupId, error: MayStopError) -> MayStopError {
        MayStopError::Group { group, source: Box::new(self.with_names(error)) }
    }

    /// Replaces the ids of servers by their names.
    fn with_names(&self, mut error: MayStopError) -> MayStopError {
        let servers = match &mut error {
            MayStopError::Behind { servers }
            | MayStopError::NotConnected { servers }
            | MayStopError::Silent { servers } => &mut servers[..],
            MayStopError::NotWorking { server, .. } => std::slice::from_mut(server),
            _ => &mut [],
        };

        for server in servers {
            if let Ok(id) = server.parse::<NodeId>() {
                *server = self.server(id).label();
            }
        }
        error
    }
}

fn has_replica(group: &GroupStatus) -> bool {
    group.replica != ReplicaState::Elsewhere
}

/// The maximum number of groups that are checked at the same time.
const MAX_CHECKS: usize = 256;
