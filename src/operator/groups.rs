//! The groups of a host: their list, and their changes. `no_groups.rs` replaces this file if a
//! feature is disabled that a `Host` needs.

use std::collections::BTreeMap;
use std::num::ParseIntError;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::auth::Authorizer;
use super::call::ApiReply;
use super::cluster::{read_change, server};
use super::contacts::PeerContacts;
use super::nomad::ApiError;
use super::selection::find_server;
use super::{ApiConfig, OperatorApi};
use crate::common::error_chain::Chain;
use crate::common::id::{GroupId, NodeId};
use crate::handle::Raft;
use crate::host::{GroupError, GroupStatus, Host, ReplicaState};
use crate::http::Body;
use crate::membership::{Member, Membership};
use crate::results::may_stop::MayStopError;
use crate::results::operations::ProposeError;
use crate::results::status::Health;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct ChangeRequest {
    change: Change,
}

/// A change. Servers are selected by name, address or id.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
enum Change {
    #[serde(rename_all = "PascalCase")]
    Create {
        #[serde(rename = "ID")]
        id: Id,
        kind: String,
        /// Empty to let the `Host` select them.
        #[serde(default)]
        servers: Vec<String>,
    },
    #[serde(rename_all = "PascalCase")]
    Place {
        #[serde(rename = "ID")]
        id: Id,
        servers: Vec<String>,
    },
    Remove(Id),
}

/// The number of a group. It is text, because JavaScript rounds numbers with more than 53 bits.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
struct Id(GroupId);

impl TryFrom<String> for Id {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, ParseIntError> {
        text.parse().map(|number| Self(GroupId(number)))
    }
}

impl OperatorApi {
    /// Creates the API for a `Host`. It serves the cluster of all servers, like that of
    /// [`Host::raft`]. The parameter `group` of a request selects a group.
    #[must_use]
    pub fn for_host(host: Host, authorizer: Arc<dyn Authorizer>, config: ApiConfig) -> Self {
        let raft = host.raft().clone();
        Self {
            groups: Some(Groups { host, ready_after: AtomicU64::new(NEVER_READY) }),
            ..Self::new(raft, authorizer, config)
        }
    }
}

/// The groups of a `Host`.
pub(super) struct Groups {
    host: Host,
    /// The node's count of interruptions when a probe last found that all groups had caught up.
    ready_after: AtomicU64,
}

impl Groups {
    /// Returns the node of a group on this server.
    pub(super) fn node(&self, group: GroupId) -> Result<Raft, ApiError> {
        self.host.group(group).map_err(|error| rejected(&error))
    }

    /// Returns why this server is not ready after its start or a partition. Once the server was
    /// ready, the result stays `None` until the next partition: a replica that is opened again must
    /// not take the whole server out of service.
    pub(super) fn unready_reason(&self) -> Option<String> {
        let interruptions = self.host.raft().with_state(|node| node.interruptions);
        if self.ready_after.load(Ordering::Relaxed) == interruptions {
            return None;
        }

        if !self.host.has_opened() {
            return Some("opening the groups of this server".to_owned());
        }
        for group in self.host.groups() {
            if let Ok(replica) = self.host.group(group.id)
                && is_behind(&replica)
            {
                return Some(format!("group {} is {}", group.id, Health::CatchingUp));
            }
        }

        self.ready_after.store(interruptions, Ordering::Relaxed);
        None
    }

    /// Returns whether a replica on this server has corrupt files.
    pub(super) fn has_corrupt_files(&self) -> bool {
        let groups = self.host.groups();
        let mut replicas = groups.iter().filter_map(|group| self.host.group(group.id).ok());
        replicas.any(|replica| replica.with_status(|status| status.has_corrupt_files))
    }

    pub(super) async fn may_stop(
        &self,
        server: NodeId,
        wait: Duration,
    ) -> Result<(), MayStopError> {
        self.host.may_stop_server(server, wait).await
    }

    /// Lists the Raft groups of a multi-group cluster, those with problems first, and its servers.
    pub(super) fn list(&self, membership: &Membership, contacts: &PeerContacts) -> ApiReply {
        let groups = self.host.groups();
        let mut count_by_state = BTreeMap::new();
        let mut listed = Vec::with_capacity(groups.len());
        for group in &groups {
            let (state, problem) = state(group, |id| contacts.responds(id));
            *count_by_state.entry(state).or_insert(0_u64) += 1;

            let is_changing = !group.is_settled || matches!(state, "joining" | "opening");
            // `false` sorts first: groups with a problem, and then groups that are changing.
            let order = (problem.is_none(), !is_changing);
            listed.push((order, describe(group, state, problem)));
        }
        // The sort is stable, and the `Host` sorts the groups by their numbers.
        listed.sort_by_key(|(order, _)| *order);

        let servers = membership.members().map(|member| {
            let mut server = server(member, membership);
            server["Metadata"] = json!(member.metadata);
            server["Responds"] = contacts.responds(member.id).into();
            server
        });

        ApiReply::Json(json!({
            "Groups": listed.into_iter().map(|(_, group)| group).collect::<Vec<Value>>(),
            "Servers": servers.collect::<Vec<Value>>(),
            "States": count_by_state,
        }))
    }

    /// Returns how many servers may fail before a group has no quorum. While a group moves, this is
    /// 0, because its new replicas may still lack its state.
    pub(super) fn tolerated_failures(&self, works: impl Fn(NodeId) -> bool) -> usize {
        let tolerated = |group: GroupStatus| {
            let working = group.servers.iter().filter(|server| works(**server)).count();
            let majority = group.servers.len() / 2 + 1;
            if group.is_settled { working.saturating_sub(majority) } else { 0 }
        };
        self.host.groups().into_iter().map(tolerated).min().unwrap_or(usize::MAX)
    }

    /// Creates, moves or removes a group.
    pub(super) async fn change(&self, api: &OperatorApi, body: Body) -> Result<ApiReply, ApiError> {
        let ChangeRequest { change } = read_change(body).await?;
        // Start a new timeout, because a slow client may have used up the first one.
        let deadline = api.deadline();

        let membership = api.raft.status().membership;
        let servers = change.servers().iter().map(|text| find_server(&membership, text));
        let servers: Vec<NodeId> = servers.collect::<Result<_, _>>()?;

        let is_done = match api.raft.until(deadline, self.apply(&change, &servers)).await {
            Some(Ok(())) => true,
            Some(Err(GroupError::Pending { .. })) => false,
            Some(Err(error)) => return Err(rejected(&error)),
            // After a timeout, the list of groups shows whether the `Host` has accepted the change.
            None if self.is_known(&change, &servers) => false,
            None => return Err(ApiError::internal("the outcome of the change is unknown")),
        };
        Ok(ApiReply::Json(json!({ "Done": is_done })))
    }

    async fn apply(&self, change: &Change, servers: &[NodeId]) -> Result<(), GroupError> {
        let host = &self.host;
        match change {
            Change::Create { id, kind, .. } if servers.is_empty() => host.create(id.0, kind).await,
            Change::Create { id, kind, .. } => host.create_on(id.0, kind, servers).await,
            Change::Place { id, .. } => host.place(id.0, servers).await,
            Change::Remove(id) => host.remove(id.0).await,
        }
    }

    /// Returns whether the `Host` works on a change that it has not completed yet.
    fn is_known(&self, change: &Change, servers: &[NodeId]) -> bool {
        let groups = self.host.groups();
        let find = |id: &Id| groups.iter().find(|group| group.id == id.0);
        match change {
            Change::Create { id, kind, .. } => find(id).is_some_and(|group| group.kind == *kind),
            Change::Place { id, .. } => find(id).is_some_and(|group| group.servers == servers),
            Change::Remove(id) => find(id).is_none(),
        }
    }
}

impl Change {
    fn servers(&self) -> &[String] {
        match self {
            Self::Create { servers, .. } | Self::Place { servers, .. } => servers,
            Self::Remove(_) => &[],
        }
    }
}

/// Returns whether a restarted replica is catching up, or may still hear of its leader. A group
/// that has lost its quorum must not keep the server from serving the other groups.
fn is_behind(replica: &Raft) -> bool {
    let now = replica.runtime().now();
    let max_wait = CONTACT_TIMEOUTS * replica.election_timeout();
    replica.with_status(|status| match status.health() {
        Health::NoLeader { since } => status.is_catching_up && now < since + max_wait,
        health => health == Health::CatchingUp,
    })
}

fn describe(group: &GroupStatus, state: &str, problem: Option<String>) -> Value {
    let text = |id: Option<NodeId>| id.map(|id| id.to_string());
    json!({
        "ID": group.id.to_string(),
        "Kind": group.kind,
        "Leader": text(group.leader),
        "PreferredLeader": text(group.preferred_leader),
        "Problem": problem,
        "Servers": group.servers.iter().map(NodeId::to_string).collect::<Vec<String>>(),
        "Settled": group.is_settled,
        "State": state,
    })
}

/// Returns the state of a group on this server, and the reason if something is wrong.
fn state(
    group: &GroupStatus,
    responds: impl Fn(NodeId) -> Option<bool>,
) -> (&'static str, Option<String>) {
    match &group.replica {
        ReplicaState::Elsewhere => {
            let failed = group.servers.iter().filter(|id| responds(**id) == Some(false)).count();
            let has_majority = failed < group.servers.len().div_ceil(2);
            let text = "half of its servers or more do not respond";
            ("elsewhere", (!has_majority).then(|| text.to_owned()))
        }
        ReplicaState::Failed(reason) => ("failed", Some(reason.clone())),
        ReplicaState::Opening => ("opening", None),
        ReplicaState::Running(Health::CatchingUp | Health::Joining(_)) => ("joining", None),
        ReplicaState::Running(Health::Ready) => ("ready", None),
        ReplicaState::Running(health) => ("unavailable", Some(health.to_string())),
        ReplicaState::Sleeping => ("asleep", None),
    }
}

fn rejected(error: &GroupError) -> ApiError {
    use GroupError::{Elsewhere, Pending, Propose, Read};
    let status = match error {
        Elsewhere { group, servers } => {
            let servers: Vec<String> = servers.iter().map(describe_server).collect();
            let text = format!("group {group} is on other servers: {}", servers.join(", "));
            return ApiError::new(StatusCode::MISDIRECTED_REQUEST, text);
        }
        Propose(ProposeError::NoLeader(_)) => return ApiError::no_leader(),
        Read(error) => return ApiError::read(error.clone()),
        Pending { .. } | Propose(_) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => error.http_status(),
    };
    ApiError::new(status, Chain(error).to_string())
}

/// Returns the name of a server with its address and its metadata, which may contain the address of
/// its API.
fn describe_server(server: &Member) -> String {
    let metadata = server.metadata.iter().map(|(key, value)| format!("{key}={value}"));
    let details: Vec<String> = std::iter::once(server.address.clone()).chain(metadata).collect();
    match server.name.as_str() {
        "" => details.join(" "),
        name => format!("{name} ({})", details.join(" ")),
    }
}

/// The election timeouts for which `/ready` waits for the leader of a group after a start.
const CONTACT_TIMEOUTS: u32 = 5;
/// The value of `Groups::ready_after` until a probe succeeds for the first time.
const NEVER_READY: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the heartbeats of the servers show that a group on other servers has no quorum.
    #[test]
    fn group_without_majority_is_reported_by_every_server() {
        let mut group = GroupStatus {
            id: GroupId(7),
            kind: "shard".to_owned(),
            servers: [1, 2, 3].map(NodeId::from).to_vec(),
            preferred_leader: None,
            leader: None,
            is_settled: true,
            replica: ReplicaState::Elsewhere,
        };
        let problem = |group: &GroupStatus, failed: &[u64]| {
            let failed: Vec<NodeId> = failed.iter().copied().map(NodeId::from).collect();
            state(group, |id| Some(!failed.contains(&id))).1.is_some()
        };
        assert!(!problem(&group, &[1]) && problem(&group, &[1, 3]));
        assert_eq!(state(&group, |_| None), ("elsewhere", None));
        group.servers.pop();
        assert!(!problem(&group, &[]) && problem(&group, &[1]));
    }
}
