//! Turns HTTP requests into calls. The order of the checks is the same as in Nomad.

use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, Method, StatusCode, Uri};

use super::error::ApiError;
use super::go::{
    QueryParameters, address_error, canonical, parse_duration, parse_u64, unescaped_path,
};
use crate::common::id::{ClusterId, GroupId};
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

/// Parses the method, the path and the query of a request.
pub(crate) fn parse(head: &Parts) -> Result<ApiCall, ApiError> {
    if let Some(location) = redirect_location(&head.uri) {
        return Err(ApiError::redirect(location));
    }

    let path = unescaped_path(head.uri.path());
    let query = QueryParameters::parse(head.uri.query().unwrap_or_default());

    let operation = operation(&path, &head.method, &query)?;
    let stale = allows_stale(&operation, &query)?;
    let region = query.non_empty("region").map(str::to_owned);
    let group = if operation.uses_group() { query.group()? } else { None };
    Ok(ApiCall { operation, group, region, stale })
}

/// Returns where a request is redirected to, or `None` if its path is canonical.
fn redirect_location(uri: &Uri) -> Option<String> {
    let path = match uri.path() {
        "*" => return None,
        path if path == ROOT.trim_end_matches('/') => ROOT.to_owned(),
        // These locations are relative, because the API may be nested below a prefix.
        "/ui" => "ui/raft".to_owned(),
        "/ui/" => "raft".to_owned(),
        CONSOLE_WITH_SLASH => "../raft".to_owned(),
        path => canonical(path)?,
    };
    match uri.query() {
        Some(query) => Some(format!("{path}?{query}")),
        None => Some(path),
    }
}

/// Returns whether the operation runs without waiting for a leader. Also validates the common
/// parameters of read requests, for the operations that have them.
fn allows_stale(operation: &Operation, query: &QueryParameters) -> Result<bool, ApiError> {
    match operation {
        // These operations concern only this server.
        Operation::AgentSelf | Operation::Metrics | Operation::Ping | Operation::Prometheus => {
            Ok(true)
        }
        // This operation reports a missing leader in its own response.
        Operation::MayStop { .. } => Ok(true),
        // A full follower may never catch up, so this operation itself waits only for a leader.
        Operation::AllowCleanup { .. } => Ok(true),

        // Changes always need a leader.
        Operation::ChangeGroups
        | Operation::ChangeMembers
        | Operation::CompareStates
        | Operation::RemovePeer(_)
        | Operation::RestoreBackup
        | Operation::SetAutopilot { .. }
        | Operation::Transfer(_) => Ok(false),

        // These reads need no leader. Their options are parsed only to reject invalid ones.
        Operation::AgentMembers
        | Operation::ClusterStatus
        | Operation::Console
        | Operation::Groups => {
            query.parse_read_options()?;
            Ok(true)
        }
        // Only the leader knows the health of the other servers.
        Operation::AutopilotHealth => {
            query.parse_read_options()?;
            Ok(false)
        }
        // For all other reads, the client decides.
        Operation::AgentHealth { .. }
        | Operation::AutopilotSettings
        | Operation::Configuration
        | Operation::SaveBackup
        | Operation::StatusLeader
        | Operation::StatusPeers => Ok(query.parse_read_options()?.stale),
    }
}

/// Routes a request: returns the operation for its path and method.
fn operation(path: &str, method: &Method, query: &QueryParameters) -> Result<Operation, ApiError> {
    let operation = match (path, method.as_str()) {
        ("*", "OPTIONS") => Operation::Ping,

        // The routes that only kontiki has.
        (ALLOW_CLEANUP, "POST" | "PUT") => {
            Operation::AllowCleanup { max_bytes: query.bytes()?, duration: query.duration()? }
        }
        (COMPARE, "POST" | "PUT") => Operation::CompareStates,
        (CONSOLE, "GET" | "HEAD") => Operation::Console,
        (GROUPS, "GET") => Operation::Groups,
        (GROUPS, "POST" | "PUT") => Operation::ChangeGroups,
        (MAY_STOP, "GET") => Operation::MayStop { server: None, wait: query.wait()? },
        (MAY_STOP_SERVER, "GET") => {
            let Some(server) = query.non_empty("server") else {
                return Err(ApiError::bad_request("must specify server"));
            };
            Operation::MayStop { server: Some(server.to_owned()), wait: query.wait()? }
        }
        (MEMBERSHIP, "POST" | "PUT") => Operation::ChangeMembers,
        (STATUS, "GET") => Operation::ClusterStatus,

        // Nomad's routes for the state of a server.
        (METRICS, "GET") if query.first("format") == Some("prometheus") => Operation::Prometheus,
        (METRICS, "GET") => Operation::Metrics,
        ("/v1/agent/health", "GET") => Operation::AgentHealth {
            types: query.all("type").into_iter().map(str::to_owned).collect(),
        },
        ("/v1/agent/members", "GET") => Operation::AgentMembers,
        ("/v1/agent/self", "GET") => Operation::AgentSelf,
        ("/v1/status/leader", "GET") => Operation::StatusLeader,
        ("/v1/status/peers", "GET") => Operation::StatusPeers,

        // Nomad's routes for operators.
        (AUTOPILOT, "GET") => Operation::AutopilotSettings,
        (AUTOPILOT, "PUT") => {
            Operation::SetAutopilot { cas: query.first("cas").map(str::to_owned) }
        }
        (AUTOPILOT_HEALTH, "GET") => Operation::AutopilotHealth,
        (SNAPSHOT, "GET") => Operation::SaveBackup,
        (SNAPSHOT, "POST" | "PUT") => Operation::RestoreBackup,
        (_, "GET") if is_raft_route(path, "configuration") => Operation::Configuration,
        (_, "DELETE") if is_raft_route(path, "peer") => {
            Operation::RemovePeer(peer_to_remove(query)?)
        }
        (_, "POST" | "PUT") if is_raft_route(path, "transfer-leadership") => {
            Operation::Transfer(transfer_target(query)?)
        }

        _ => return Err(unsupported(path)),
    };
    Ok(operation)
}

/// Returns whether `path` is the route `name` below [`ROOT`]. Nomad compares prefixes, so `peers`
/// and `configuration/x` match too.
fn is_raft_route(path: &str, name: &str) -> bool {
    path.strip_prefix(ROOT).is_some_and(|rest| rest.starts_with(name))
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

/// Returns the server to remove. The format of its id or address is not checked.
fn peer_to_remove(query: &QueryParameters) -> Result<Selector, ApiError> {
    if let Some(address) = selected_address(query)? {
        return Ok(Selector::Address { text: address.to_owned(), malformed: None });
    }

    match query.first("id") {
        Some(id) => Ok(Selector::Id(id.to_owned())),
        None => Err(ApiError::bad_request("Must specify the peer's ID to remove")),
    }
}

/// Returns the target of a leadership transfer, and checks the format of its id or address.
fn transfer_target(query: &QueryParameters) -> Result<Selector, ApiError> {
    if let Some(address) = selected_address(query)? {
        let malformed = address_error(address);
        return Ok(Selector::Address { text: address.to_owned(), malformed });
    }

    match query.all("id")[..] {
        [] => Err(ApiError::bad_request("must specify id or address")),
        ["", ..] => Err(ApiError::bad_request("id must be non-empty")),
        // Unlike the id of a server, that of a cluster can be any UUID.
        [id] => match id.parse::<ClusterId>() {
            Err(reason) => Err(ApiError::bad_request(format!("id must be a uuid: {reason}"))),
            Ok(_) => Ok(Selector::Id(id.to_owned())),
        },
        _ => Err(ApiError::bad_request("must specify only one id")),
    }
}

/// Returns the parameter `address`, if the request selects a server with it.
fn selected_address(query: &QueryParameters) -> Result<Option<&str>, ApiError> {
    let addresses = query.all("address");
    if !addresses.is_empty() && query.first("id").is_some() {
        return Err(ApiError::bad_request("must specify either id or address"));
    }

    match addresses[..] {
        [] => Ok(None),
        ["", ..] => Err(ApiError::bad_request("address must be non-empty")),
        [address] => Ok(Some(address)),
        _ => Err(ApiError::bad_request("must specify only one address")),
    }
}

/// The common parameters of Nomad's read requests, as far as they have an effect.
struct ReadOptions {
    /// Whether the client accepts an outdated response.
    stale: bool,
}

impl QueryParameters {
    /// Parses the common parameters of a read request.
    fn parse_read_options(&self) -> Result<ReadOptions, ApiError> {
        let stale = match self.first("stale") {
            None | Some("0" | "f" | "F" | "FALSE" | "false" | "False") => false,
            Some("" | "1" | "t" | "T" | "TRUE" | "true" | "True") => true,
            Some(_) => {
                let text = "Expect `true` or `false` for `stale` query string parameter";
                return Err(ApiError::bad_request(text));
            }
        };

        // The other parameters have no effect, but invalid values are rejected as in Nomad.
        if self.non_empty("per_page").is_some_and(|value| value.parse::<i32>().is_err()) {
            let text = "Expect a number for `per_page` query string parameter";
            return Err(ApiError::bad_request(text));
        }
        if self.non_empty("wait").is_some_and(|value| parse_duration(value).is_none()) {
            return Err(ApiError::bad_request("Invalid wait time"));
        }
        if self.non_empty("index").is_some_and(|value| parse_u64(value).is_none()) {
            return Err(ApiError::bad_request("Invalid index"));
        }

        Ok(ReadOptions { stale })
    }

    /// Returns how long a request may wait, at most [`MAX_WAIT`].
    fn wait(&self) -> Result<Duration, ApiError> {
        let text = self.non_empty("wait").unwrap_or("0");
        let nanos = parse_duration(text).and_then(|nanos| u64::try_from(nanos).ok());
        let nanos = nanos.ok_or_else(|| ApiError::bad_request("Invalid wait time"))?;
        Ok(Duration::from_nanos(nanos).min(MAX_WAIT))
    }

    fn bytes(&self) -> Result<Option<u64>, ApiError> {
        let bytes = self.non_empty("bytes").map(str::parse).transpose();
        bytes.map_err(|_| ApiError::bad_request("`bytes` must be a number"))
    }

    fn duration(&self) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.non_empty("duration") else { return Ok(None) };
        match parse_duration(text).map(u64::try_from) {
            Some(Ok(nanos)) if nanos > 0 => Ok(Some(Duration::from_nanos(nanos))),
            _ => Err(ApiError::bad_request("`duration` must be a positive time, such as 10m")),
        }
    }

    fn group(&self) -> Result<Option<GroupId>, ApiError> {
        let Some(text) = self.non_empty("group") else { return Ok(None) };
        match text.parse() {
            Ok(number) => Ok(Some(GroupId(number))),
            Err(_) => {
                Err(ApiError::bad_request("Expect a number for `group` query string parameter"))
            }
        }
    }

    /// Returns the first value of a parameter. An empty value counts as missing.
    fn non_empty(&self, key: &str) -> Option<&str> {
        self.first(key).filter(|value| !value.is_empty())
    }
}

/// The limit of blocking queries in Nomad.
const MAX_WAIT: Duration = Duration::from_secs(600);
const ROOT: &str = "/v1/operator/raft/";
const ENDPOINTS: [&str; 21] = [
    ALLOW_CLEANUP,
    AUTOPILOT,
    AUTOPILOT_HEALTH,
    COMPARE,
    CONSOLE,
    CONSOLE_WITH_SLASH,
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
const ALLOW_CLEANUP: &str = "/v1/kontiki/allow-cleanup";
const AUTOPILOT: &str = "/v1/operator/autopilot/configuration";
const AUTOPILOT_HEALTH: &str = "/v1/operator/autopilot/health";
const COMPARE: &str = "/v1/kontiki/compare";
const CONSOLE: &str = "/ui/raft";
const CONSOLE_WITH_SLASH: &str = "/ui/raft/";
const GROUPS: &str = "/v1/kontiki/groups";
const MAY_STOP: &str = "/v1/kontiki/may-stop";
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
