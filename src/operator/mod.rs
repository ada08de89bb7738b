//! The HTTP API for operators, and a web console.
//!
//! The API is compatible with that of HashiCorp Nomad, and also serves
//! [`/live`, `/ready` and `/metrics`](OperatorApi::PROBE_PATHS). The
//! [guide](crate::guide::operator_api) lists the routes, and the differences from Nomad.

// `nomad` turns each request into a call, and the result into a response. The API calls `Raft`
// directly, because its tests use a simulated cluster, which is as fast as a stub.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use http::StatusCode;
use http::request::Parts;

pub(crate) mod auth;
mod backup;
mod call;
mod cleanup;
mod cluster;
mod comparison;
mod console;
mod contacts;
mod download;
#[cfg_attr(not(all(feature = "storage-file", feature = "typed")), path = "no_groups.rs")]
mod groups;
mod health_routes;
mod may_stop;
mod nomad;
mod selection;
mod timestamp;

pub use self::auth::{AllowAll, Authorizer, Permission, TokenList};
use self::call::{ApiCall, ApiReply, Operation, Selector};
use self::groups::Groups;
use self::nomad::ApiError;
use crate::common::id::NodeId;
use crate::error::NoLeader;
use crate::handle::Raft;
use crate::http::{Body, Handler};
use crate::membership::{Change, MembershipError};
use crate::results::operations::TransferError;
use crate::results::status::Status;
use crate::runtime::LONGEST;

/// Settings of an [`OperatorApi`].
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct ApiConfig {
    /// The data center that the API reports. Defaults to `dc1`.
    pub datacenter: String,
    /// The region of this cluster. Requests for other regions are rejected. Defaults to `global`.
    pub region: String,
    /// Maximum duration of a request, including the time to wait for a leader. Defaults to 5
    /// seconds.
    pub leader_wait_timeout: Duration,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            datacenter: "dc1".to_owned(),
            region: "global".to_owned(),
            leader_wait_timeout: Duration::from_secs(5),
        }
    }
}

/// The operator API of one server.
///
/// It serves only its exact paths, so a router must not remove the prefix `/v1` from a request.
pub struct OperatorApi {
    raft: Raft,
    /// The groups of a host. `None` if there is only one, and in the API of a selected group.
    groups: Option<Groups>,
    /// The cluster of the servers, if `raft` belongs to a selected group.
    servers: Option<Raft>,
    authorizer: Arc<dyn Authorizer>,
    config: ApiConfig,
    prometheus: Option<Box<dyn Fn() -> String + Send + Sync>>,
}

impl OperatorApi {
    /// Creates the API for the node of `raft`.
    ///
    /// For a host, use `for_host`. The backups of this API would contain only its list of groups.
    #[must_use]
    pub fn new(raft: Raft, authorizer: Arc<dyn Authorizer>, config: ApiConfig) -> Self {
        Self { raft, groups: None, servers: None, authorizer, config, prometheus: None }
    }

    /// Serves the result of `render` at `/metrics` and at `/v1/metrics?format=prometheus`. Without
    /// this, the API returns only the metrics in the format of Nomad.
    ///
    /// `render` returns the metrics that the exporter of the application has collected. See the
    /// feature `metrics`. The API omits the gauges of other servers that have no value any more.
    /// Install the exporter before you start the node:
    ///
    /// ```no_run
    /// use std::sync::Arc;
    ///
    /// use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
    /// use kontiki::{BoxError, Builder, Node, State};
    /// use metrics_exporter_prometheus::PrometheusBuilder;
    ///
    /// async fn start<S: State>(
    ///     builder: Builder<Node<S>>,
    ///     tokens: TokenList,
    /// ) -> Result<(Node<S>, OperatorApi), BoxError> {
    ///     let exporter = PrometheusBuilder::new().install_recorder()?;
    ///     let node = builder.start().await?;
    ///     let api = OperatorApi::new(node.raft().clone(), Arc::new(tokens), ApiConfig::default());
    ///     let operator = api.with_prometheus(move || exporter.render());
    ///     Ok((node, operator))
    /// }
    /// ```
    ///
    /// Call `run_upkeep` of the exporter every few minutes if nothing requests the metrics.
    /// Otherwise, the exporter keeps every histogram sample in memory.
    ///
    /// Without this API, return `exporter.render()` from a route of your own, with the header
    /// `Content-Type: text/plain; version=0.0.4`. The crate `metrics` cannot remove a gauge, so
    /// that of an unreachable or removed server is then `NaN`. To remove those gauges, call
    /// `idle_timeout(MetricKindMask::GAUGE, Some(Duration::from_secs(60)))` of the
    /// `PrometheusBuilder`.
    #[must_use]
    pub fn with_prometheus(self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self { prometheus: Some(Box::new(render)), ..self }
    }

    /// Returns whether this API handles a path. Use it to route requests when other handlers share
    /// the server. It returns false for the [`PROBE_PATHS`](Self::PROBE_PATHS).
    #[must_use]
    pub fn handles_path(path: &str) -> bool {
        nomad::handles_path(path)
    }

    /// Handles a request: a probe, or a call of the API.
    async fn respond(&self, head: &Parts, body: Body) -> Result<ApiReply, ApiError> {
        if let Some(result) = self.probe(head) {
            return result;
        }
        if auth::is_forged(head) {
            return Err(ApiError::new(StatusCode::FORBIDDEN, auth::FORGED));
        }

        let call = nomad::parse(head)?;
        if let Operation::AgentHealth { types } = &call.operation {
            // The request may concern Nomad's client instead. Errors have their own format here.
            return match nomad::health_of_others(types) {
                Some(reply) => reply,
                None => self.execute(&call, head, body).await.map_err(nomad::unhealthy_server),
            };
        }
        self.execute(&call, head, body).await
    }

    /// Executes a call for the group that it selects.
    async fn execute(
        &self,
        call: &ApiCall,
        head: &Parts,
        body: Body,
    ) -> Result<ApiReply, ApiError> {
        let token = nomad::token(&head.headers);
        match self.select(call, token.as_deref())? {
            Some(group) => group.run(call, token.as_deref(), body).await,
            None => self.run(call, token.as_deref(), body).await,
        }
    }

    /// Checks the preconditions of a call, and dispatches it to the handler of its operation.
    async fn run(
        &self,
        call: &ApiCall,
        token: Option<&str>,
        body: Body,
    ) -> Result<ApiReply, ApiError> {
        let deadline = self.deadline();
        self.check(call, token, deadline).await.map_err(ApiError::without_effect)?;

        match &call.operation {
            Operation::AgentHealth { .. } => self.health(),
            Operation::AgentMembers => Ok(self.members(deadline).await),
            Operation::AgentSelf => Ok(self.describe()),
            Operation::AllowCleanup { max_bytes, duration } => {
                self.allow_cleanup(*max_bytes, *duration, deadline).await
            }
            Operation::AutopilotHealth => self.autopilot_health(deadline).await,
            Operation::AutopilotSettings => Ok(self.autopilot_settings()),
            Operation::ChangeGroups => self.groups()?.change(self, body).await,
            Operation::ChangeMembers => self.change_members(body).await,
            Operation::ClusterStatus => Ok(self.cluster_status(token, deadline).await),
            Operation::CompareStates => self.compare_states().await,
            Operation::Configuration => Ok(self.configuration()),
            Operation::Console => Ok(ApiReply::Console),
            Operation::Groups => self.list_groups(deadline).await,
            Operation::MayStop { server, wait } => self.may_stop(server.as_deref(), *wait).await,
            Operation::Metrics => Ok(self.metrics()),
            Operation::Ping => Ok(ApiReply::Empty),
            Operation::Prometheus => self.prometheus(),
            Operation::RemovePeer(selector) => self.remove(selector, deadline).await,
            Operation::RestoreBackup | Operation::SaveBackup if self.groups.is_some() => {
                Err(ApiError::bad_request("each group has its own backup: set `group`"))
            }
            Operation::RestoreBackup => self.restore(body).await,
            Operation::SaveBackup => self.save().await,
            Operation::SetAutopilot { cas } => self.set_autopilot(cas.as_deref(), body).await,
            Operation::StatusLeader => Ok(ApiReply::Json(leader_address(&self.status()).into())),
            Operation::StatusPeers => Ok(self.peer_addresses()),
            Operation::Transfer(selector) => self.transfer(selector, deadline).await,
        }
    }

    /// Checks the preconditions of a call. Unless the call accepts `stale` data, also waits until
    /// this server is up to date.
    ///
    /// The API is compatible with HashiCorp Nomad, so the checks have the same order as there:
    /// address format, region, leader, and token.
    async fn check(
        &self,
        call: &ApiCall,
        token: Option<&str>,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let ApiCall { operation, stale, .. } = call;

        self.check_transfer_address(operation)?;
        self.check_region(call)?;

        if *stale {
            self.check_not_removed(operation)?;
        } else {
            self.wait_for_leader(deadline).await?;
        }
        if let Some(permission) = operation.permission() {
            self.check_token(token, permission)?;
        }

        if *stale {
            return Ok(());
        }

        self.wait_until_up_to_date(operation, deadline).await
    }

    /// Rejects a leadership transfer to an address that is not of the form IP:port, unless a member
    /// has that address.
    fn check_transfer_address(&self, operation: &Operation) -> Result<(), ApiError> {
        if let Operation::Transfer(Selector::Address { text, malformed: Some(reason) }) = operation
            && self.status().membership.member_at(text).is_none()
        {
            return Err(ApiError::malformed_address(reason));
        }
        Ok(())
    }

    /// Rejects an operation that only a member can serve, if the cluster has removed this server.
    fn check_not_removed(&self, operation: &Operation) -> Result<(), ApiError> {
        if operation.needs_membership()
            && let Some(removed) = self.raft.status().removed
        {
            return Err(ApiError::internal(removed.to_string()));
        }
        Ok(())
    }

    /// Waits until this server can respond in place of the leader.
    ///
    /// Nomad forwards a request to the leader. This server responds itself, so it must first apply
    /// everything that the leader had committed, such as a member that was just added.
    async fn wait_until_up_to_date(
        &self,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        match self.catch_up(operation, deadline).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(error)) => Err(ApiError::read(error)),
            // `None` means that the deadline has passed.
            None if self.raft.status().leader.is_some() => Err(ApiError::not_ready()),
            None => Err(ApiError::no_leader()),
        }
    }

    fn check_region(&self, call: &ApiCall) -> Result<(), ApiError> {
        if call.operation.uses_region()
            && let Some(region) = &call.region
            && *region != self.config.region
        {
            return Err(ApiError::no_path_to_region());
        }
        Ok(())
    }

    fn check_token(&self, token: Option<&str>, permission: Permission) -> Result<(), ApiError> {
        if !self.authorizer.allows(token, permission) {
            return Err(ApiError::permission_denied());
        }
        Ok(())
    }

    /// Returns the deadline of an operation that starts now.
    fn deadline(&self) -> Instant {
        self.raft.runtime().now() + self.config.leader_wait_timeout.min(LONGEST)
    }

    /// Waits for a leader that is ready to serve.
    async fn wait_for_leader(&self, deadline: Instant) -> Result<(), ApiError> {
        let mut watch = self.raft.watch();
        loop {
            let status = self.raft.status();
            if let Some(reason) = &status.stop_reason {
                return Err(ApiError::stopped(reason));
            }
            if let Some(removed) = &status.removed {
                return Err(ApiError::internal(removed.to_string()));
            }

            let is_leader = status.leader == Some(status.id);
            if status.leader.is_some() && (!is_leader || status.can_serve) {
                return Ok(());
            }

            if self.raft.runtime().now() >= deadline {
                return Err(if is_leader { ApiError::not_ready() } else { ApiError::no_leader() });
            }
            // The next iteration checks the deadline.
            let _ = self.raft.until(deadline, watch.changed()).await;
        }
    }

    async fn list_groups(&self, deadline: Instant) -> Result<ApiReply, ApiError> {
        let groups = self.groups()?;
        let contacts = self.contacts_with_health(deadline).await;
        Ok(groups.list(&self.raft.status().membership, &contacts))
    }

    fn peer_addresses(&self) -> ApiReply {
        let membership = self.status().membership;
        ApiReply::Json(membership.members().map(|member| member.address.clone()).collect())
    }

    /// Returns the metrics that the exporter of the application has collected.
    fn prometheus(&self) -> Result<ApiReply, ApiError> {
        let Some(render) = &self.prometheus else {
            let text = "Prometheus is not enabled";
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
        };
        Ok(ApiReply::Prometheus(without_ended_gauges(&render())))
    }

    /// Removes the selected member from the cluster.
    async fn remove(&self, selector: &Selector, deadline: Instant) -> Result<ApiReply, ApiError> {
        let not_found = || ApiError::not_found(StatusCode::INTERNAL_SERVER_ERROR, selector);
        let Some(member) = self.find(selector) else {
            self.confirm_removals(deadline).await.map_err(|error| ApiError::membership(&error))?;
            return Err(not_found());
        };

        let change = self.raft.change_membership(Change::Remove(member.id));
        let changed = self.raft.until(deadline, change).await;
        match changed.unwrap_or_else(|| Err(self.removal_timed_out(member.id))) {
            Ok(_) => Ok(ApiReply::Empty),
            Err(MembershipError::NotFound { .. }) => Err(not_found()),
            Err(MembershipError::LastVoter) => Err(ApiError::last_voter(&self.raft.status())),
            Err(MembershipError::WitnessNeedsPair) => Err(ApiError::voter_of_pair(member.id)),
            Err(error) => Err(self.with_names_in(ApiError::membership(&error))),
        }
    }

    /// Waits until a quorum of the voters knows all removals. An operator who is told that a server
    /// is not a member may delete it.
    async fn confirm_removals(&self, deadline: Instant) -> Result<(), MembershipError> {
        let Some(last) = self.raft.status().membership.last_removed() else { return Ok(()) };
        let repeated = self.raft.preview_membership_change(Change::Remove(last));
        match self.raft.until(deadline, repeated).await {
            Some(Ok(_) | Err(MembershipError::NotFound { .. })) => Ok(()),
            Some(Err(error)) => Err(error),
            None if self.raft.status().leader.is_none() => Err(NoLeader::default().into()),
            None => Err(MembershipError::Unconfirmed),
        }
    }

    /// Returns the error of a removal that has not ended in time.
    fn removal_timed_out(&self, id: NodeId) -> MembershipError {
        match self.raft.status().membership.removal(id) {
            Some(_) => MembershipError::Unconfirmed,
            None => MembershipError::Unknown,
        }
    }

    /// Transfers the leadership to the selected member, in up to [`TRANSFER_ATTEMPTS`] attempts.
    async fn transfer(&self, selector: &Selector, deadline: Instant) -> Result<ApiReply, ApiError> {
        let not_found = || ApiError::not_found(StatusCode::BAD_REQUEST, selector);
        let target = self.find(selector).ok_or_else(not_found)?;
        let status = self.status();
        let Some(leader) = status.leader.and_then(|id| status.membership.member(id)) else {
            return Err(ApiError::leader_unknown());
        };

        let reply_on_success = nomad::transferred(leader, &target);
        if leader.id == target.id {
            return Ok(reply_on_success);
        }

        let mut attempt = 1;
        loop {
            let transfer = self.raft.transfer_leadership(target.id);
            let Some(result) = self.raft.until(deadline, transfer).await else {
                // The deadline has passed, so the outcome is unknown.
                return Err(ApiError::transfer_failed(attempt, &TransferError::Unknown));
            };

            match result {
                Ok(()) => return Ok(reply_on_success),
                Err(TransferError::NotVoter { id }) => return Err(ApiError::not_voter(id)),
                Err(TransferError::NoLeader(_)) => return Err(ApiError::no_leader()),
                // The target was removed in the meantime.
                Err(TransferError::NotFound { .. }) => return Err(not_found()),
                Err(TransferError::Removed(removed)) => {
                    return Err(ApiError::internal(removed.to_string()));
                }
                Err(TransferError::Stopped(reason)) => return Err(ApiError::stopped(&reason)),
                Err(error @ TransferError::Unreachable { .. }) => {
                    let error = ApiError::transfer_failed(attempt, &error);
                    return Err(self.with_names_in(error).without_effect());
                }
                Err(error) if attempt == TRANSFER_ATTEMPTS => {
                    return Err(ApiError::transfer_failed(attempt, &error));
                }
                Err(
                    TransferError::InProgress | TransferError::TimedOut | TransferError::Unknown,
                ) => attempt += 1,
            }
        }
    }
}

impl std::fmt::Debug for OperatorApi {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OperatorApi").field("config", &self.config).finish_non_exhaustive()
    }
}

#[async_trait]
impl Handler for OperatorApi {
    async fn handle(&self, request: http::Request<Body>) -> http::Response<Body> {
        let (head, body) = request.into_parts();
        let result = self.respond(&head, body).await;
        nomad::render(&head, result)
    }
}

fn leader_address(status: &Status) -> String {
    let leader = status.leader.and_then(|id| status.membership.member(id));
    leader.map_or_else(String::new, |member| member.address.clone())
}

/// Removes the gauges of peers that a node has set to NaN, because it cannot remove them from the
/// exporter.
fn without_ended_gauges(text: &str) -> String {
    let has_ended = |line: &&str| {
        line.trim_end().ends_with(" NaN") && line.starts_with("raft_") && line.contains("peer=\"")
    };
    text.split_inclusive('\n').filter(|line| !has_ended(line)).collect()
}

const TRANSFER_ATTEMPTS: u32 = 3;
