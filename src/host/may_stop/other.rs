//! Checks whether the groups can do without another server, which may be too broken to be asked.
//!
//! Only a replica can check its group. This server therefore passes the groups of which it has none
//! to the servers that have one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::try_join_all;

use super::MAX_CHECKS;
use crate::common::codec::encode;
use crate::common::id::{GroupId, NodeId};
use crate::driver::Call;
use crate::host::catalog::MIN_FAULT_TOLERANT_SIZE;
use crate::host::shared::SharedHost;
use crate::results::may_stop::MayStopError;
use crate::transport::health::SurveyRequest;
use crate::transport::probe::{CheckMessage, Probe, QueryMessage};

/// The response of another server: nothing, or a group that needs the server, with the reason.
type Refusal = Vec<(GroupId, String)>;

/// A group with a replica on the server that is to stop.
#[derive(PartialEq)]
struct AffectedGroup {
    id: GroupId,
    other_servers: Vec<NodeId>,
}

/// Groups that one server checks at the same time.
struct Assignment {
    checker: NodeId,
    groups: Vec<GroupId>,
}

impl SharedHost {
    /// Checks once whether all Raft groups keep their quorums if another `server` stops. That
    /// includes the catalog, which is the group of the servers themselves.
    pub(super) async fn check_other_server(&self, server: NodeId) -> Result<(), MayStopError> {
        let catalog = self.catalog.raft();
        catalog.check_redundancy(server)?;

        // Only a server with a replica of a group can check that group.
        let affected = self.groups_on(server).await?;
        let assignments = self.assign_checkers(&affected).await?;
        for Assignment { checker, groups } in assignments {
            let result = if checker == self.id() {
                self.check_groups(server, &groups).await
            } else {
                self.delegate(checker, server, &groups).await
            };
            result.map_err(|(group, error)| self.needed_by(group, error))?;
        }
        catalog.check_stop(server).await?;

        // A replica that was placed on the server during this attempt may already vote.
        let affected_now = self.groups_on(server).await?;
        if affected_now != affected {
            return Err(MayStopError::ChangeInProgress);
        }
        Ok(())
    }

    /// Handles the request of another server to check whether `groups` keep their quorums without
    /// `server`. Only a server with replicas of these groups can check that.
    ///
    /// The check runs in a new task. Its response repeats the `number` that identifies the query of
    /// `requester`.
    pub(in crate::host) fn check_for(
        self: Arc<Self>,
        (requester, number): (NodeId, u64),
        server: NodeId,
        groups: Vec<GroupId>,
    ) {
        // Senders split their requests at this limit, so ignore a longer one.
        if groups.len() > MAX_CHECKS {
            return;
        }

        // Run one check at a time. The senders of ignored requests retry.
        let was_checking = self.is_checking.swap(true, Ordering::AcqRel);
        if was_checking {
            return;
        }

        let host = Arc::clone(&self);
        self.catalog.raft().spawn(move |raft| async move {
            // The refusal is empty if `server` may stop. Otherwise it has the group that has failed
            // the check, and the reason.
            let refusal: Refusal = match host.check_groups(server, &groups).await {
                Ok(()) => Vec::new(),
                Err((group, error)) => vec![(group, host.with_names(error).to_string())],
            };
            host.is_checking.store(false, Ordering::Release);

            // Queries travel as `Probe` messages, which the node sends. If the response is lost,
            // the query times out.
            let response =
                Probe::Query(QueryMessage::Response { number, content: encode(&refusal) });
            let _ = raft.shared().calls.push(Call::Probe(requester, Box::new(response)));
        });
    }

    /// Returns the groups that now have a replica on `server`.
    async fn groups_on(&self, server: NodeId) -> Result<Vec<AffectedGroup>, MayStopError> {
        self.catalog.raft().read_barrier().await.map_err(|_| MayStopError::NoLeader)?;

        self.catalog.read_stale(|catalog| {
            let mut affected = Vec::new();
            for (number, group) in &catalog.groups {
                if group.member_on(server).is_some() {
                    let servers = group.members().map(|replica| replica.server);
                    let other_servers = servers.filter(|id| *id != server).collect();
                    affected.push(AffectedGroup { id: GroupId(*number), other_servers });
                }
            }
            Ok(affected)
        })
    }

    /// Selects a checker for each group with a replica on a server that is to stop. The checker is
    /// another server of the group, and will verify that the group keeps its quorum.
    ///
    /// Fails if a group is too small to lose a replica.
    async fn assign_checkers(
        &self,
        groups: &[AffectedGroup],
    ) -> Result<Vec<Assignment>, MayStopError> {
        // Get the health of all servers from the leader of the cluster. A remote server can check
        // if it responds.
        let cluster = self.catalog.raft();
        let deadline = self.runtime.now() + cluster.election_timeout();
        let Some(survey) = cluster.survey(&SurveyRequest::default(), deadline).await else {
            return Err(MayStopError::NoLeader);
        };
        let can_check = |server: NodeId, group: GroupId| {
            if server == self.id() {
                return self.running(group).is_ok();
            }
            let member = survey.member(server.to_raft());
            member.is_some_and(|member| member.health.responds)
        };

        let mut assignments: Vec<Assignment> = Vec::new();
        for group in groups {
            // `other_servers` lacks only the server that is to stop, so it may include this server.
            let voters = group.other_servers.len() + 1;
            if voters < MIN_FAULT_TOLERANT_SIZE {
                let group_error = self.needed_by(group.id, MayStopError::NoRedundancy { voters });
                return Err(group_error);
            }

            // Prefer a server that can check the group, and among those this server. If none can,
            // one is selected anyway.
            let candidates = group.other_servers.iter().copied();
            let checker = candidates
                .max_by_key(|&server| (can_check(server, group.id), server == self.id()))
                .expect("a fault-tolerant group has other servers");

            assign(&mut assignments, checker, group.id);
        }
        Ok(assignments)
    }

    /// Checks with the replicas of this server whether `groups` can do without `server`.
    async fn check_groups(
        &self,
        server: NodeId,
        groups: &[GroupId],
    ) -> Result<(), (GroupId, MayStopError)> {
        let check = |group: GroupId| async move {
            let raft = self.running(group).map_err(|_| (group, MayStopError::Opening))?.raft;
            let members = raft.node_state().membership;
            let replica = members.member_at(&server.to_string());
            let replica = replica.ok_or((group, MayStopError::ChangeInProgress))?;
            raft.check_stop(replica.id).await.map_err(|error| (group, error))
        };
        try_join_all(groups.iter().copied().map(check)).await.map(drop)
    }

    /// Lets `checker` check whether `groups` can do without `server`.
    async fn delegate(
        &self,
        checker: NodeId,
        server: NodeId,
        groups: &[GroupId],
    ) -> Result<(), (GroupId, MayStopError)> {
        let raft = self.catalog.raft();
        let request = |number| {
            let message = CheckMessage::Groups { number, server, groups: groups.to_vec() };
            Call::Probe(checker, Box::new(Probe::Check(message)))
        };
        let deadline = self.runtime.now() + DELEGATION_TIMEOUTS * raft.election_timeout();
        let refusal = raft.query::<Refusal>(&request, deadline).await;

        let (group, reason) = match refusal.as_deref() {
            Some([]) => return Ok(()),
            Some([(group, text), ..]) => (*group, format!("reports: {text}")),
            None => (groups[0], "does not check it; its release may be too old".to_owned()),
        };
        Err((group, MayStopError::NotWorking { server: checker.to_string(), reason }))
    }
}

/// Adds `group` to an assignment of `checker`, or begins a new assignment if none has room. A
/// server accepts at most `MAX_CHECKS` groups in one request.
fn assign(assignments: &mut Vec<Assignment>, checker: NodeId, group: GroupId) {
    let with_room = assignments
        .iter_mut()
        .find(|assignment| assignment.checker == checker && assignment.groups.len() < MAX_CHECKS);
    match with_room {
        Some(assignment) => assignment.groups.push(group),
        None => assignments.push(Assignment { checker, groups: vec![group] }),
    }
}

/// The election timeouts in which another server completes its attempt.
const DELEGATION_TIMEOUTS: u32 = 15;
