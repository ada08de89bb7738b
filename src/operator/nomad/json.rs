//! Responses with Nomad's field names. Keys are sorted by their bytes, as in Nomad.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::{Value, json};

use super::error::ApiError;
use crate::membership::{Member, Role};
use crate::operator::call::ApiReply;
use crate::operator::timestamp::rfc3339;
use crate::operator::{OperatorApi, leader_address};
use crate::results::status::names::IS_SILENT;
use crate::results::status::{Health, RaftRole};

impl OperatorApi {
    /// Returns the members as the Raft configuration of Nomad.
    pub(crate) fn configuration(&self) -> ApiReply {
        let status = self.status();
        let leader = leader_address(&status);
        let servers = status.membership.members().map(|member| {
            let node = match member.name.as_str() {
                "" => "(unknown)".to_owned(),
                name => format!("{name}.{}", self.config.region),
            };
            json!({
                "Address": member.address,
                "ID": member.id.to_string(),
                "Leader": !leader.is_empty() && member.address == leader,
                "Node": node,
                "RaftProtocol": "3",
                "Voter": member.role == Role::Voter,
            })
        });
        let servers: Vec<Value> = servers.collect();

        // Nomad has `null` instead of an empty list.
        let servers = if servers.is_empty() { Value::Null } else { Value::Array(servers) };
        ApiReply::Json(json!({ "Index": status.membership.index(), "Servers": servers }))
    }

    /// Returns all members. The leader knows which of them respond.
    pub(crate) async fn members(&self, deadline: Instant) -> ApiReply {
        let contacts = self.contacts(deadline).await;
        let status = self.status();
        let state = |member: &Member| match contacts.responds(member.id) {
            Some(true) => "alive",
            Some(false) => "failed",
            None => "none",
        };
        let members = status.membership.members();
        let members: Vec<Value> =
            members.map(|member| self.member(member, state(member))).collect();

        ApiReply::Json(json!({
            "Members": members,
            "ServerDC": self.config.datacenter,
            "ServerName": status.member().map_or("", |member| &member.name),
            "ServerRegion": self.config.region,
        }))
    }

    /// Returns a member as the gossip protocol of Nomad describes it. kontiki has no such protocol,
    /// so the protocol versions (`Delegate*`, `Protocol*`, `*vsn`) are fixed placeholders.
    fn member(&self, member: &Member, state: &str) -> Value {
        let (host, port) = member.address.rsplit_once(':').unwrap_or((&member.address, ""));
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let id = member.id.to_string();
        let name = if member.name.is_empty() { &id } else { &member.name };
        let version = member.version.application.to_string();

        let mut tags: BTreeMap<&str, &str> = [
            ("build", version.as_str()),
            ("dc", &self.config.datacenter),
            ("id", &id),
            ("port", port),
            ("raft_vsn", "3"),
            ("region", &self.config.region),
            ("role", "nomad"),
            ("rpc_addr", host),
            ("vsn", "1"),
        ]
        .into();
        if member.role == Role::Learner {
            tags.insert("nonvoter", "1");
        }

        json!({
            "Addr": host,
            "DelegateCur": 4,
            "DelegateMax": 5,
            "DelegateMin": 2,
            "Name": format!("{name}.{}", self.config.region),
            "Port": port.parse::<u16>().unwrap_or_default(),
            "ProtocolCur": 2,
            "ProtocolMax": 5,
            "ProtocolMin": 1,
            "Status": state,
            "Tags": tags,
        })
    }

    /// Returns whether this server can serve requests.
    pub(crate) fn health(&self) -> Result<ApiReply, ApiError> {
        match self.raft.status().leader {
            Some(_) => Ok(ApiReply::Json(json!({ "server": { "message": "ok", "ok": true } }))),
            None => Err(ApiError::internal("no leader")),
        }
    }

    /// Returns the configuration and the state of this server, in the format of HashiCorp Nomad's
    /// `/v1/agent/self`.
    pub(crate) fn describe(&self) -> ApiReply {
        let status = self.status();
        let member = status.member().map(|member| self.member(member, "alive"));
        let is_voter = status.membership.is_voter(status.id);
        // A server that does not vote reports no peers.
        let other_voters = if is_voter { status.membership.voters().count() - 1 } else { 0 };
        let role = match status.role {
            RaftRole::Candidate => "Candidate",
            RaftRole::Follower => "Follower",
            RaftRole::Leader => "Leader",
        };
        // The time since the last contact with the leader is only approximated: "never" or zero.
        let last_contact = match status.health() {
            Health::NoLeader { .. } => "never",
            _ => "0",
        };

        // Nomad reports all statistics as strings.
        ApiReply::Json(json!({
            "config": {
                "Datacenter": self.config.datacenter,
                "Region": self.config.region,
                "UI": { "ShowCLIHints": false },
            },
            "member": member,
            "stats": {
                "nomad": {
                    "leader": (status.leader == Some(status.id)).to_string(),
                    "leader_addr": leader_address(&status),
                    "server": "true",
                },
                "raft": {
                    "applied_index": status.applied.to_string(),
                    "commit_index": status.commit.to_string(),
                    "last_contact": last_contact,
                    "last_log_index": status.last.index.to_string(),
                    "last_log_term": status.last.term.to_string(),
                    "last_snapshot_index": status.snapshot.index.to_string(),
                    "last_snapshot_term": status.snapshot.term.to_string(),
                    "latest_configuration_index": status.membership.index().to_string(),
                    "num_peers": other_voters.to_string(),
                    "state": role,
                    "term": status.term.to_string(),
                },
            },
        }))
    }

    /// Returns the metrics of this server in the JSON format of HashiCorp Nomad.
    ///
    /// Nomad's counters cover one interval, while those of kontiki are totals since the start. They
    /// are therefore reported as gauges.
    pub(crate) fn metrics(&self) -> ApiReply {
        let status = self.status();
        let node = status.member().map_or("", |member| &member.name);

        let mut gauges = Vec::new();
        let counters = status.counters.named().map(|(name, value)| (name, value as f64));
        for (name, value) in status.gauges().into_iter().chain(counters) {
            gauges.push(json!({ "Labels": { "node": node }, "Name": name, "Value": value }));
        }

        // Each peer has a gauge that is 1 while the peer does not respond.
        for peer in status.membership.members().filter(|peer| peer.id != status.id) {
            let labels = json!({ "node": node, "peer": peer.label() });
            let value = if status.silent.contains(&peer.id) { 1.0 } else { 0.0 };
            gauges.push(json!({ "Labels": labels, "Name": IS_SILENT, "Value": value }));
        }

        let now = rfc3339(self.raft.runtime().wall_clock());
        ApiReply::Json(json!({
            "Counters": [],
            "Gauges": gauges,
            "Points": [],
            "PrecisionGauges": [],
            "Samples": [],
            // The format of Go.
            "Timestamp": now.replace('T', " ").replace('Z', " +0000 UTC"),
        }))
    }
}

/// Returns the result of a leadership transfer.
pub(crate) fn transferred(from: &Member, to: &Member) -> ApiReply {
    let server =
        |member: &Member| json!({ "Address": member.address, "ID": member.id.to_string() });
    let noop = from.id == to.id;
    ApiReply::Json(json!({ "Err": null, "From": server(from), "Noop": noop, "To": server(to) }))
}

/// Returns the health of components that this server does not have. Returns `None` if the request
/// also selects the server.
pub(crate) fn health_of_others(types: &[String]) -> Option<Result<ApiReply, ApiError>> {
    let is_selected = |name: &str| types.iter().any(|selected| selected == name);
    if is_selected("client") {
        return Some(Err(unhealthy("client", "client not enabled")));
    }
    if types.is_empty() || is_selected("server") {
        return None;
    }
    Some(Ok(ApiReply::Json(json!({}))))
}

/// Converts an error to the format of `agent/health`.
pub(crate) fn unhealthy_server(error: ApiError) -> ApiError {
    unhealthy("server", &error.text.unwrap_or_default())
}

/// Returns the error of an unhealthy component. Its keys have the same order as in Nomad.
fn unhealthy(component: &str, message: &str) -> ApiError {
    let message = Value::String(message.to_owned());
    ApiError::internal(format!("{{\"{component}\":{{\"ok\":false,\"message\":{message}}}}}"))
}
