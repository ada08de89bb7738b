//! Checks whether the catalog and all groups keep their quorums without this server.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};

mod other;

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
    /// The check wakes these groups, because a sleeping leader knows nothing new about its members.
    /// An attempt checks 256 groups at a time, so it takes longer with thousands of groups.
    ///
    /// # Errors
    ///
    /// Returns [`MayStopError::Group`] for the first group that needs this server, and the other
    /// variants for the cluster of the servers. A group with fewer than three replicas is a
    /// [permanent](MayStopError::is_permanent) error: [place](Self::place) it on other servers.
    pub async fn may_stop(&self, wait: Duration) -> Result<(), MayStopError> {
        self.may_stop_server(self.raft().id(), wait).await
    }

    /// Like [`may_stop`](Self::may_stop), for any server of the cluster.
    pub(crate) async fn may_stop_server(
        &self,
        server: NodeId,
        wait: Duration,
    ) -> Result<(), MayStopError> {
        let deadline = self.raft().runtime().now() + wait.min(LONGEST);
        let mut suspect = None;
        loop {
            let result = match server == self.raft().id() {
                true => self.check_stop(suspect).await,
                false => self.shared().check_other_server(server).await,
            };
            let Err(error) = result else { return Ok(()) };
            if error.is_permanent() || !self.raft().pause_before_check(deadline).await {
                return Err(error);
            }
            suspect = Some(match error {
                MayStopError::Group { group, .. } => group,
                _ => GroupId::default(),
            });
        }
    }

    /// Makes one attempt. `suspect` has failed the last one, and is checked first, so that the
    /// other groups can sleep meanwhile. They are all checked again, because their results are old.
    async fn check_stop(&self, suspect: Option<GroupId>) -> Result<(), MayStopError> {
        // Before the groups. After a start, their list is an old one, which may be empty.
        let knows_groups = self.shared().is_current.load(Ordering::Acquire);
        let groups = self.groups();
        let running: Vec<(&GroupStatus, Raft)> =
            groups.iter().filter_map(|one| Some((one, self.group(one.id).ok()?))).collect();
        // A permanent reason must not hide behind one for which the caller would wait.
        let local =
            running.iter().map(|(one, raft)| self.in_group(one, raft.check_redundancy(raft.id())));
        let errors = [self.raft().check_redundancy(self.raft().id())].into_iter().chain(local);
        if let Some(error) = errors.filter_map(Result::err).min_by_key(|one| !one.is_permanent()) {
            return Err(error);
        }
        // It may be about to give its group a quorum. A replica that has failed gives it nothing.
        if let Some(one) = groups.iter().find(|one| one.replica == ReplicaState::Opening) {
            return self.in_group(one, Err(MayStopError::Opening));
        }
        let check = |at: usize| {
            let (group, raft) = &running[at];
            async move { self.in_group(group, raft.check_stop(raft.id()).await) }
        };
        if let Some(at) = running.iter().position(|(one, _)| Some(one.id) == suspect) {
            check(at).await?;
        } else if suspect.is_some() {
            self.raft().check_stop(self.raft().id()).await?;
        }
        stream::iter(0..running.len()).map(Ok).try_for_each_concurrent(MAX_CHECKS, check).await?;
        // Last, so that it notices a server that has failed while the groups were checked.
        self.raft().check_stop(self.raft().id()).await?;
        if !knows_groups && self.raft().is_in_cluster() {
            return Err(MayStopError::Opening);
        }
        // A replica that was placed here during the attempt may already vote.
        let known: BTreeSet<GroupId> =
            groups.iter().filter(|one| has_replica(one)).map(|one| one.id).collect_tree();
        match self.groups().iter().find(|one| has_replica(one) && !known.contains(&one.id)) {
            Some(one) => self.in_group(one, Err(MayStopError::Opening)),
            None => Ok(()),
        }
    }

    /// Adds the group to its error.
    fn in_group(
        &self,
        group: &GroupStatus,
        result: Result<(), MayStopError>,
    ) -> Result<(), MayStopError> {
        let will_tolerate = group.servers.len() >= 3 || !group.servers.contains(&self.raft().id());
        let error = match result {
            Ok(()) => return Ok(()),
            // The catalog has a new placement, which the leader of the group has not begun yet.
            Err(MayStopError::NoRedundancy { .. }) if will_tolerate => {
                MayStopError::ChangeInProgress
            }
            Err(error) => error,
        };
        Err(self.shared().needed_by(group.id, error))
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
                *server = self.server(id).label().to_owned();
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
