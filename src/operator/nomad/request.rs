//! Turns HTTP requests into calls. The order of the checks is the same as in Nomad.

use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, Method, StatusCode};

use super::error::ApiError;
use super::go::{
    QueryParameters, address_error, canonical, parse_duration, unescaped_path, uuid_error,
};
use crate::common::id::GroupId;
use crate::operator::call::{ApiCall, Operation, Selector};

/// Returns the token of a request from `X-Nomad-Token` or, if that is missing, a bearer token.
pub(crate) fn token(headers: &HeaderMap) -> Option<String> {
    // A token that is not valid UTF-8 counts as a wrong token, not as a missing one.
    let text = |name: &str| headers.get(name).map(|v| String::from_utf8_lossy(v.as_bytes()));
    if let Some(token) = text("x-nomad-token").filter(|token| !token.trim().is_empty()) {
        return Some(token.trim().to_owned());
    }
    let authorization = text("authorization")?;
    let (scheme, credentials) = authorization.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let token = credentials.trim().split(' ').next().unwrap_or_default();
    (!token.is_empty()).then(|| token.to_owned())
}

pub(crate) fn handles_path(path: &str) -> bool {
    let path = unescaped_path(path);
    let path = path.as_str();
    path == ROOT.trim_end_matches('/') || path.starts_with(ROOT) || ENDPOINTS.contains(&path)
}

pub(crate) fn parse(head: &Parts) -> Result<ApiCall, ApiError> {
    let (path, query) = (head.uri.path(), head.uri.query());
    let redirect = match path {
        "*" => None,
        _ if path == ROOT.trim_end_matches('/') => Some(ROOT.to_owned()),
        _ => canonical(path),
    };
    if let Some(path) = redirect {
        let query = query.map_or_else(String::new, |query| format!("?{query}"));
        return Err(ApiError::redirect(format!("{path}{query}")));
    }
    let query = QueryParameters::parse(query.unwrap_or_default());
    let operation = operation(&whole_path(unescaped_path(path)), &head.method, &query)?;
    let stale = match operation {
        Operation::AgentSelf | Operation::Metrics | Operation::Ping | Operation::Prometheus => true,
        // It reports a missing leader itself.
        Operation::MayStop { .. } => true,
        Operation::ChangeGroups | Operation::ChangeMembers | Operation::RemovePeer(_) => false,
        Operation::RestoreBackup | Operation::SetAutopilot { .. } | Operation::Transfer(_) => false,
        Operation::AgentMembers
        | Operation::ClusterStatus
        | Operation::Console
        | Operation::Groups => {
            // These need no leader.
            query.read_style()?;
            true
        }
        Operation::AutopilotHealth => {
            // Only the leader knows the health of the others.
            query.read_style()?;
            false
        }
        _ => query.read_style()?,
    };
    let region = query.first("region").filter(|region| !region.is_empty()).map(str::to_owned);
    let group = if operation.uses_group() { query.group()? } else { None };
    Ok(ApiCall { operation, group, region, stale })
}

/// Returns the whole path of a request. If a service is nested at a path, routers such as that of
/// axum remove this path from the requests.
fn whole_path(path: String) -> String {
    if handles_path(&path) {
        return path;
    }
    let whole = ["/v1", "/v1/operator", "/v1/operator/raft"].map(|nest| format!("{nest}{path}"));
    whole.into_iter().find(|path| ENDPOINTS.contains(&path.as_str())).unwrap_or(path)
}

fn operation(path: &str, method: &Method, query: &QueryParameters) -> Result<Operation, ApiError> {
    // Nomad compares prefixes: `peers` and `configuration/x` match too.
    let is_raft = |name: &str| path.strip_prefix(ROOT).is_some_and(|rest| rest.starts_with(name));
    Ok(match (path, method.as_str()) {
        ("*", "OPTIONS") => Operation::Ping,
        (AUTOPILOT, "GET") => Operation::AutopilotSettings,
        (AUTOPILOT, "PUT") => {
            Operation::SetAutopilot { cas: query.first("cas").map(str::to_owned) }
        }
        (AUTOPILOT_HEALTH, "GET") => Operation::AutopilotHealth,
        (CONSOLE, "GET" | "HEAD") => Operation::Console,
        (GROUPS, "GET") => Operation::Groups,
        (GROUPS, "POST" | "PUT") => Operation::ChangeGroups,
        (MAY_STOP, "GET") => Operation::MayStop { server: None, wait: query.wait()? },
        (MAY_STOP_SERVER, "GET") => {
            let server = query.first("server").filter(|server| !server.is_empty());
            let server = server.ok_or_else(|| ApiError::bad_request("must specify server"))?;
            Operation::MayStop { server: Some(server.to_owned()), wait: query.wait()? }
        }
        (MEMBERSHIP, "POST" | "PUT") => Operation::ChangeMembers,
        (METRICS, "GET") if query.first("format") == Some("prometheus") => Operation::Prometheus,
        (METRICS, "GET") => Operation::Metrics,
        (SNAPSHOT, "GET") => Operation::SaveBackup,
        (SNAPSHOT, "POST" | "PUT") => Operation::RestoreBackup,
        (STATUS, "GET") => Operation::ClusterStatus,
        ("/v1/agent/health", "GET") => Operation::AgentHealth {
            types: query.all("type").into_iter().map(str::to_owned).collect(),
        },
        ("/v1/agent/members", "GET") => Operation::AgentMembers,
        ("/v1/agent/self", "GET") => Operation::AgentSelf,
        ("/v1/status/leader", "GET") => Operation::StatusLeader,
        ("/v1/status/peers", "GET") => Operation::StatusPeers,
        (_, "GET") if is_raft("configuration") => Operation::Configuration,
        (_, "DELETE") if is_raft("peer") => Operation::RemovePeer(selector(query, false)?),
        (_, "POST" | "PUT") if is_raft("transfer-leadership") => {
            Operation::Transfer(selector(query, true)?)
        }
        _ => return Err(unsupported(path)),
    })
}

/// Returns the error for an unknown path, or for a method that the path does not support.
fn unsupported(path: &str) -> ApiError {
    let status = match path.strip_prefix(ROOT) {
        Some(name) if name.starts_with("configuration") => {
            return ApiError::without_body(StatusCode::METHOD_NOT_ALLOWED);
        }
        Some(name) if name.starts_with("transfer-leadership") => StatusCode::METHOD_NOT_ALLOWED,
        Some(_) => StatusCode::NOT_FOUND,
        None if matches!(path, AUTOPILOT | AUTOPILOT_HEALTH) => StatusCode::NOT_FOUND,
        None if ENDPOINTS.contains(&path) => StatusCode::METHOD_NOT_ALLOWED,
        None => return ApiError::without_body(StatusCode::NOT_FOUND),
    };
    ApiError::new(status, "Invalid method")
}

/// Returns the server to remove, or the target of a transfer. Only transfers check the format.
fn selector(query: &QueryParameters, is_transfer: bool) -> Result<Selector, ApiError> {
    let (ids, addresses) = (query.all("id"), query.all("address"));
    let error = match (&ids[..], &addresses[..]) {
        ([], []) if is_transfer => "must specify id or address",
        ([], []) => "Must specify the peer's ID to remove",
        ([_, ..], [_, ..]) => "must specify either id or address",
        ([], ["", ..]) => "address must be non-empty",
        ([], [_, _, ..]) => "must specify only one address",
        ([], [address]) => {
            let malformed = if is_transfer { address_error(address) } else { None };
            return Ok(Selector::Address { text: (*address).to_owned(), malformed });
        }
        (["", ..], []) if is_transfer => "id must be non-empty",
        ([_, _, ..], []) if is_transfer => "must specify only one id",
        ([id, ..], []) => match uuid_error(id) {
            Some(reason) if is_transfer => {
                return Err(ApiError::bad_request(format!("id must be a uuid: {reason}")));
            }
            _ => return Ok(Selector::Id((*id).to_owned())),
        },
    };
    Err(ApiError::bad_request(error))
}

impl QueryParameters {
    /// Checks the parameters of a read request. Returns whether a stale response is acceptable.
    fn read_style(&self) -> Result<bool, ApiError> {
        let stale = match self.first("stale") {
            None | Some("0" | "f" | "F" | "FALSE" | "false" | "False") => false,
            Some("" | "1" | "t" | "T" | "TRUE" | "true" | "True") => true,
            Some(_) => {
                let text = "Expect `true` or `false` for `stale` query string parameter";
                return Err(ApiError::bad_request(text));
            }
        };
        let given = |key| self.first(key).filter(|value| !value.is_empty());
        if given("per_page").is_some_and(|value| value.parse::<i32>().is_err()) {
            let text = "Expect a number for `per_page` query string parameter";
            return Err(ApiError::bad_request(text));
        }
        if given("wait").is_some_and(|value| parse_duration(value).is_err()) {
            return Err(ApiError::bad_request("Invalid wait time"));
        }
        let digits = |value: &str| value.bytes().all(|byte| byte.is_ascii_digit());
        if given("index").is_some_and(|value| !digits(value) || value.parse::<u64>().is_err()) {
            return Err(ApiError::bad_request("Invalid index"));
        }
        Ok(stale)
    }

    /// Returns how long a request may wait, at most [`MAX_WAIT`].
    fn wait(&self) -> Result<Duration, ApiError> {
        let text = self.first("wait").filter(|text| !text.is_empty()).unwrap_or("0");
        let nanos = parse_duration(text).ok().and_then(|nanos| u64::try_from(nanos).ok());
        let nanos = nanos.ok_or_else(|| ApiError::bad_request("Invalid wait time"))?;
        Ok(Duration::from_nanos(nanos).min(MAX_WAIT))
    }

    fn group(&self) -> Result<Option<GroupId>, ApiError> {
        let number = self.first("group").filter(|number| !number.is_empty()).map(str::parse);
        let text = "Expect a number for `group` query string parameter";
        number.transpose().map(|group| group.map(GroupId)).map_err(|_| ApiError::bad_request(text))
    }
}

/// The limit of blocking queries in Nomad.
const MAX_WAIT: Duration = Duration::from_secs(600);
const ROOT: &str = "/v1/operator/raft/";
const ENDPOINTS: [&str; 18] = [
    AUTOPILOT,
    AUTOPILOT_HEALTH,
    CONSOLE,
    GROUPS,
    MAY_STOP,
    MAY_STOP_SERVER,
    MEMBERSHIP,
    METRICS,
    SNAPSHOT,
    STATUS,
    "/v1/agent/health",
    "/v1/agent/members",
    "/v1/agent/self",
    "/v1/operator/raft/configuration",
    "/v1/operator/raft/peer",
    "/v1/operator/raft/transfer-leadership",
    "/v1/status/leader",
    "/v1/status/peers",
];
const AUTOPILOT: &str = "/v1/operator/autopilot/configuration";
const AUTOPILOT_HEALTH: &str = "/v1/operator/autopilot/health";
const CONSOLE: &str = "/ui/raft";
const GROUPS: &str = "/v1/kontiki/groups";
const MAY_STOP: &str = "/v1/kontiki/may-stop";
/// Not a parameter of [`MAY_STOP`], which 0.1.3 would ignore, and answer about itself.
const MAY_STOP_SERVER: &str = "/v1/kontiki/may-stop-server";
const MEMBERSHIP: &str = "/v1/kontiki/membership";
const METRICS: &str = "/v1/metrics";
const STATUS: &str = "/v1/kontiki/status";
const SNAPSHOT: &str = "/v1/operator/snapshot";

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn nomad_header_has_priority_over_bearer_token() {
        let of = |pairs: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
            token(&headers)
        };
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[("x-nomad-token", " a ")]).as_deref(), Some("a"));
        let both = [("x-nomad-token", "a"), ("authorization", "Bearer b")];
        assert_eq!(of(&both).as_deref(), Some("a"));
        let foreign = [("x-nomad-token", "ключ"), ("authorization", "Bearer b")];
        assert_eq!(of(&foreign).as_deref(), Some("ключ"), "`X-Nomad-Token` has priority");
        let twice = [("x-nomad-token", "a"), ("x-nomad-token", "b")];
        assert_eq!(of(&twice).as_deref(), Some("a"));
        assert_eq!(of(&[("authorization", "bEaReR  b c")]).as_deref(), Some("b"));
        assert_eq!(of(&[("authorization", "Basic b")]), None);
        assert_eq!(of(&[("authorization", "Bearer")]), None);
    }
}
