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
use crate::host::shared::SharedHost;
use crate::results::may_stop::MayStopError;
use crate::transport::health::{Finding, SurveyRequest};
use crate::transport::probe::{CheckMessage, Probe, QueryMessage};

/// The response of another server: nothing, or a group that needs the server, with the reason.
type Refusal = Vec<(GroupId, String)>;

impl SharedHost {
    /// Makes one attempt.
    pub(super) async fn check_other_server(&self, server: NodeId) -> Result<(), MayStopError> {
        let raft = self.catalog.raft();
        raft.check_redundancy(server)?;
        let groups = self.groups_on(server).await?;
        let deadline = self.runtime.now() + raft.election_timeout();
        let survey = raft.survey(&SurveyRequest::default(), deadline).await;
        let survey = survey.ok_or(MayStopError::NoLeader)?;
        let fitness = |group: GroupId, id: NodeId| {
            let is_own = id == self.id();
            let can_check = |it: &Finding| it.health.responds && !it.is_old;
            match is_own {
                true => (self.running(group).is_ok(), is_own),
                false => (survey.member(id.to_raft()).is_some_and(can_check), is_own),
            }
        };
        let mut assigned: Vec<(NodeId, Vec<GroupId>)> = Vec::new();
        for (group, others) in &groups {
            let best = others.iter().max_by_key(|id| fitness(*group, **id));
            let Some(&checker) = best.filter(|_| others.len() >= 2) else {
                let error = MayStopError::NoRedundancy { voters: others.len() + 1 };
                return Err(self.needed_by(*group, error));
            };
            match assigned.iter_mut().find(|(id, all)| *id == checker && all.len() < MAX_CHECKS) {
                Some((_, all)) => all.push(*group),
                None => assigned.push((checker, vec![*group])),
            }
        }
        for (checker, groups) in assigned {
            let result = match checker == self.id() {
                true => self.check_groups(server, &groups).await,
                false => self.delegate(checker, server, &groups).await,
            };
            result.map_err(|(group, error)| self.needed_by(group, error))?;
        }
        raft.check_stop(server).await?;
        // A replica that was placed there during the attempt may already vote.
        let is_same = self.groups_on(server).await? == groups;
        if is_same { Ok(()) } else { Err(MayStopError::ChangeInProgress) }
    }

    /// Checks groups for another server. While it does so, it ignores further requests, which their
    /// senders repeat.
    pub(in crate::host) fn check_for(
        self: Arc<Self>,
        (requester, number): (NodeId, u64),
        server: NodeId,
        groups: Vec<GroupId>,
    ) {
        if groups.len() > MAX_CHECKS || self.is_checking.swap(true, Ordering::AcqRel) {
            return;
        }
        let host = Arc::clone(&self);
        self.catalog.raft().spawn(move |raft| async move {
            let error = host.check_groups(server, &groups).await.err().into_iter();
            let refusal: Refusal =
                error.map(|(group, error)| (group, host.with_names(error).to_string())).collect();
            host.is_checking.store(false, Ordering::Release);
            let response =
                Probe::Query(QueryMessage::Response { number, content: encode(&refusal) });
            let _ = raft.shared().calls.push(Call::Probe(requester, Box::new(response)));
        });
    }

    /// Returns the groups that now have a replica on `server`, each with its other servers.
    async fn groups_on(&self, server: NodeId) -> Result<Vec<(GroupId, Vec<NodeId>)>, MayStopError> {
        self.catalog.raft().ensure_linearizable().await.map_err(|_| MayStopError::NoLeader)?;
        Ok(self.catalog.read_stale(|catalog| {
            let groups = catalog.groups.iter().filter_map(|(number, group)| {
                let servers = || group.members().map(|replica| replica.server);
                let others = || servers().filter(|id| *id != server).collect();
                servers().any(|id| id == server).then(|| (GroupId(*number), others()))
            });
            groups.collect()
        }))
    }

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
        let (group, reason) = match raft.query::<Refusal>(&request, deadline).await.as_deref() {
            Some([]) => return Ok(()),
            Some([(group, text), ..]) => (*group, format!("reports: {text}")),
            None => (groups[0], "does not check it; its release may be too old".to_owned()),
        };
        Err((group, MayStopError::NotWorking { server: checker.to_string(), reason }))
    }
}

/// The election timeouts in which another server completes its attempt.
const DELEGATION_TIMEOUTS: u32 = 15;
