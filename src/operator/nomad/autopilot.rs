//! The settings of autopilot, and the health of the servers.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use http::StatusCode;
use serde::Serialize;
use serde_json::{Map, Value};

use super::error::ApiError;
use super::go::{format_duration, parse_duration, parse_u64};
use crate::common::id::NodeId;
use crate::http::Body;
use crate::membership::{
    AutopilotConfig, Change, MIN_DEAD_SERVER_TIMEOUT, Membership, MembershipError, Role,
    ServerHealth,
};
use crate::operator::OperatorApi;
use crate::operator::call::ApiReply;
use crate::operator::timestamp::rfc3339;
use crate::results::status::{Health, Progress, Status};

/// The settings, with the keys and their order as in Nomad.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NomadSettings {
    last_contact_threshold: String,
    server_stabilization_time: String,
    cleanup_dead_servers: bool,
    max_trailing_logs: u64,
    min_quorum: u64,
    enable_redundancy_zones: bool,
    disable_upgrade_migration: bool,
    enable_custom_upgrades: bool,
    create_index: u64,
    modify_index: u64,
    /// Nomad has no such setting.
    dead_server_timeout: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    failure_tolerance: usize,
    healthy: bool,
    leader: String,
    servers: Vec<NomadServer>,
    voters: Vec<String>,
    /// The reason why nothing commits. Nomad has no such field.
    #[serde(skip_serializing_if = "Option::is_none")]
    outage: Option<String>,
}

/// The health of a server, with the keys and their order as in Nomad.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NomadServer {
    last_contact: String,
    #[serde(rename = "ID")]
    id: String,
    name: String,
    address: String,
    serf_status: &'static str,
    version: String,
    leader: bool,
    last_term: u64,
    last_index: u64,
    healthy: bool,
    voter: bool,
    stable_since: String,
    /// The reason why the server is unhealthy. Nomad has no such field.
    health: String,
}

/// Parses new settings. Missing ones become zero, as in Nomad, except the timeout for dead servers,
/// which Nomad's tools do not know.
async fn parse_settings(body: Body) -> Result<(AutopilotConfig, Option<Duration>), ApiError> {
    let invalid =
        |error: String| ApiError::bad_request(format!("Error parsing autopilot config: {error}"));
    let body = body.collect(MAX_BODY_BYTES).await.map_err(|error| invalid(error.to_string()))?;
    if body.is_empty() {
        return Err(invalid("Request body is empty".to_owned()));
    }

    // Nomad ignores everything after the first value.
    let first = serde_json::Deserializer::from_slice(&body).into_iter::<Value>().next();
    let fields = match first {
        Some(Ok(Value::Object(fields))) => Fields(fields),
        Some(Ok(Value::Null)) => Fields(Map::new()),
        Some(Ok(_)) => return Err(invalid("the body must be a JSON object".to_owned())),
        Some(Err(error)) => return Err(invalid(error.to_string())),
        None => return Err(invalid("EOF".to_owned())),
    };
    fields.settings().map_err(invalid)
}

/// A JSON object whose keys are compared as in Go, without regard to case.
struct Fields(Map<String, Value>);

impl Fields {
    /// Returns the settings, and separately the timeout for dead servers, if it is given.
    fn settings(&self) -> Result<(AutopilotConfig, Option<Duration>), String> {
        let config = AutopilotConfig {
            cleanup_dead_servers: self.get("CleanupDeadServers", Value::as_bool)?,
            dead_server_timeout: Duration::ZERO,
            last_contact_threshold: self.duration("LastContactThreshold")?.unwrap_or_default(),
            max_trailing_logs: self.get("MaxTrailingLogs", Value::as_u64)?,
            min_quorum: self.get("MinQuorum", Value::as_u64)?,
            server_stabilization_time: self
                .duration("ServerStabilizationTime")?
                .unwrap_or_default(),
            enable_redundancy_zones: self.get("EnableRedundancyZones", Value::as_bool)?,
            disable_upgrade_migration: self.get("DisableUpgradeMigration", Value::as_bool)?,
            enable_custom_upgrades: self.get("EnableCustomUpgrades", Value::as_bool)?,
        };

        let timeout = self.duration("DeadServerTimeout")?;
        if timeout.is_some_and(|timeout| timeout < MIN_DEAD_SERVER_TIMEOUT) {
            let minimum = format_duration(MIN_DEAD_SERVER_TIMEOUT);
            return Err(format!("DeadServerTimeout must be at least {minimum}"));
        }
        Ok((config, timeout))
    }

    /// Returns the value of a field, or its default if the field is missing.
    fn get<'a, T: Default>(
        &'a self,
        name: &str,
        read: impl Fn(&'a Value) -> Option<T>,
    ) -> Result<T, String> {
        let field = self.0.iter().rfind(|(key, _)| key.eq_ignore_ascii_case(name));
        match field {
            None | Some((_, Value::Null)) => Ok(T::default()),
            Some((_, value)) => read(value).ok_or_else(|| format!("{name} has an invalid value")),
        }
    }

    fn duration(&self, name: &str) -> Result<Option<Duration>, String> {
        let text: Option<&str> = self.get(name, |value| value.as_str().map(Some))?;
        let Some(text) = text else { return Ok(None) };
        let nanos = parse_duration(text);
        let nanos = nanos.ok_or_else(|| format!("{name} must be a duration, not {text:?}"))?;
        let nanos = u64::try_from(nanos).map_err(|_| format!("{name} must not be negative"))?;
        Ok(Some(Duration::from_nanos(nanos)))
    }
}

impl OperatorApi {
    pub(crate) fn autopilot_settings(&self) -> ApiReply {
        let membership = self.raft.status().membership;
        let config = membership.autopilot();
        ApiReply::ordered(
            StatusCode::OK,
            &NomadSettings {
                last_contact_threshold: format_duration(config.last_contact_threshold),
                server_stabilization_time: format_duration(config.server_stabilization_time),
                cleanup_dead_servers: config.cleanup_dead_servers,
                max_trailing_logs: config.max_trailing_logs,
                min_quorum: config.min_quorum,
                enable_redundancy_zones: config.enable_redundancy_zones,
                disable_upgrade_migration: config.disable_upgrade_migration,
                enable_custom_upgrades: config.enable_custom_upgrades,
                create_index: Membership::FIRST_INDEX,
                modify_index: membership.autopilot_index(),
                dead_server_timeout: format_duration(config.dead_server_timeout),
            },
        )
    }

    /// Replaces the settings of autopilot. With `cas`, this is a compare-and-swap: the response is
    /// `false` if the current settings have another index.
    ///
    /// The settings are stored in the membership, so this is a membership change.
    pub(crate) async fn set_autopilot(
        &self,
        cas: Option<&str>,
        body: Body,
    ) -> Result<ApiReply, ApiError> {
        let (mut config, requested_timeout) = parse_settings(body).await?;
        let invalid_cas = || ApiError::bad_request("Error parsing cas value: it must be a number");
        let expected_index = cas.map(|cas| parse_u64(cas).ok_or_else(invalid_cas)).transpose()?;

        // Start the timeout only now, because a slow client may have taken long to send the body.
        let deadline = self.deadline();
        loop {
            let membership = self.raft.status().membership;
            if expected_index.is_some_and(|index| index != membership.autopilot_index()) {
                return Ok(ApiReply::Json(false.into()));
            }

            // `dead_server_timeout` is an extension of the API of HashiCorp Nomad. Nomad's tools do
            // not send it, so a request without it keeps the current value.
            let current_timeout = membership.autopilot().dead_server_timeout;
            config.dead_server_timeout = requested_timeout.unwrap_or(current_timeout);

            // Make the change only if the membership is still the one that was checked above.
            let change = Change::SetAutopilot(config.clone());
            let changing = self.raft.change_membership_from(membership.index(), change);
            let result = self.raft.until(deadline, changing).await;
            // `None` means that the deadline has passed, so the outcome is unknown.
            match result.unwrap_or(Err(MembershipError::Unknown)) {
                Ok(_) => return Ok(ApiReply::Json(true.into())),
                // Another membership change came first, which need not concern these settings.
                // Retry as soon as this server knows that change.
                Err(MembershipError::Superseded { now: membership_index }) => {
                    self.wait_for_membership(membership_index, deadline).await?;
                }
                Err(error) => return Err(ApiError::membership(&error)),
            }
        }
    }

    /// Waits until this server knows the membership at the log index `new_index`, or a later one.
    async fn wait_for_membership(&self, new_index: u64, deadline: Instant) -> Result<(), ApiError> {
        let remaining = deadline.saturating_duration_since(self.raft.runtime().now());
        let is_known = |status: &Status| status.membership.index() >= new_index;
        self.raft.wait_until(remaining, is_known).await.map_err(|_| ApiError::not_ready())?;
        Ok(())
    }

    /// Returns the health of all servers. The status of the response is 429 if one is unhealthy.
    pub(crate) async fn autopilot_health(&self, deadline: Instant) -> Result<ApiReply, ApiError> {
        let Some(response) = self.raft.until(deadline, self.raft.progress()).await else {
            return Err(ApiError::no_leader());
        };
        let mut members = response.map_err(ApiError::read)?;
        let status = self.status();

        // List the leader first, then the healthy servers. Among equals, the server that has been
        // stable for the longest time comes first.
        let is_healthy = |member: &Progress| member.health == ServerHealth::Healthy;
        members.sort_by_key(|member| {
            let is_leader = status.leader == Some(member.id);
            (
                Reverse(is_leader),
                Reverse(is_healthy(member)),
                Reverse(member.unchanged_for),
                member.id,
            )
        });

        // Convert to Nomad's format, which omits members that this server does not know.
        let servers: Vec<NomadServer> =
            members.iter().filter_map(|member| self.server_health(member, &status)).collect();

        let is_healthy_id =
            |id: NodeId| members.iter().any(|member| member.id == id && is_healthy(member));
        let voters = servers.iter().filter(|server| server.voter);
        let outage = status.commit_stall.clone().map(|cause| Health::CommitsStalled { cause });
        let report = Report {
            failure_tolerance: self.tolerated_failures(&status.membership, is_healthy_id),
            healthy: outage.is_none() && servers.iter().all(|server| server.healthy),
            leader: status.leader.map(|id| id.to_string()).unwrap_or_default(),
            voters: voters.map(|voter| voter.id.clone()).collect(),
            servers,
            outage: outage.map(|health| health.to_string()),
        };

        let code = if report.healthy { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
        Ok(ApiReply::ordered(code, &report))
    }

    fn server_health(&self, progress: &Progress, status: &Status) -> Option<NomadServer> {
        let member = status.membership.member(progress.id)?;
        let stable_since = self.raft.runtime().wall_clock().checked_sub(progress.unchanged_for)?;
        Some(NomadServer {
            last_contact: format_duration(progress.silent_for),
            id: member.id.to_string(),
            name: format!("{}.{}", member.name, self.config.region),
            address: member.address.clone(),
            serf_status: if progress.recently_active { "alive" } else { "failed" },
            version: member.version.application.to_string(),
            leader: status.leader == Some(member.id),
            last_term: progress.matched_term,
            last_index: progress.matched,
            healthy: progress.health == ServerHealth::Healthy,
            voter: member.role == Role::Voter,
            stable_since: rfc3339(stable_since),
            health: progress.health.to_string(),
        })
    }
}

const MAX_BODY_BYTES: usize = 64 << 10;
