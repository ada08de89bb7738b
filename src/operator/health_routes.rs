//! The paths that supervisors, load balancers and Prometheus request. Nomad has none of them.

use http::request::Parts;
use http::{Method, StatusCode};

use super::OperatorApi;
use super::call::ApiReply;
use super::nomad::ApiError;
use crate::error::OUT_OF_DESCRIPTORS;
use crate::http::public_text;
use crate::results::status::Health;

impl OperatorApi {
    /// The paths for supervisors, load balancers and Prometheus. They need no token and no leader.
    ///
    /// - `/live` returns 503 if the process needs a restart, because the node has stopped or its
    ///   state machine hangs. A long migration of a database is no hang.
    /// - `/ready` returns 200 only if the server can serve requests, and has caught up after a
    ///   restart. The replicas of a `Host` must also have opened and caught up after the start. A
    ///   single group that fails does not affect either path. In a new cluster, this path waits
    ///   for the data version, like [`Raft::ready`](crate::Raft::ready).
    /// - `/metrics` returns the text of [`with_prometheus`](Self::with_prometheus).
    ///
    /// [`handles_path`](Self::handles_path) omits them, because an application may have its own
    /// routes with these paths. Pass the API all requests that the application does not handle, or
    /// route these paths to it.
    pub const PROBE_PATHS: [&str; 3] = [LIVE, READY, METRICS];

    /// Responds to a request for one of the probe paths. Returns `None` for other requests.
    pub(super) fn probe(&self, head: &Parts) -> Option<Result<ApiReply, ApiError>> {
        let respond = match head.uri.path() {
            LIVE => Self::live,
            METRICS => Self::scrape,
            READY => Self::ready,
            _ => return None,
        };
        Some(match head.method {
            Method::GET | Method::HEAD => respond(self),
            _ => Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "Invalid method")),
        })
    }

    /// Returns whether a lack of file descriptors explains `health`.
    pub(super) fn is_cut_off_by_descriptors(&self, health: &Health) -> bool {
        let is_cut_off = matches!(
            health,
            Health::Joining(_) | Health::LeaderUnreachable | Health::NoLeader { .. }
        );
        is_cut_off && self.raft.shared().lacks_descriptors()
    }

    fn live(&self) -> Result<ApiReply, ApiError> {
        match self.raft.with_status(|status| status.health()) {
            health @ (Health::StateMachineStalled { .. } | Health::Stopped(_)) => {
                Err(unavailable(public_text::of_health(&health)))
            }
            _ => Ok(ApiReply::Text("live\n")),
        }
    }

    fn ready(&self) -> Result<ApiReply, ApiError> {
        let health = self.raft.with_status(|status| status.health());
        if self.is_cut_off_by_descriptors(&health) {
            return Err(unavailable(OUT_OF_DESCRIPTORS));
        }
        if health != Health::Ready {
            return Err(unavailable(public_text::of_health(&health)));
        }
        if self.raft.with_state(|node| node.is_activating()) {
            return Err(unavailable("the new cluster is activating its data version"));
        }
        if let Some(groups) = &self.groups
            && let Some(reason) = groups.unready_reason()
        {
            return Err(unavailable(reason));
        }
        Ok(ApiReply::Text("ready\n"))
    }

    fn scrape(&self) -> Result<ApiReply, ApiError> {
        let text = "metrics are not enabled: call OperatorApi::with_prometheus\n";
        self.prometheus().map_err(|_| ApiError::new(StatusCode::NOT_FOUND, text))
    }
}

fn unavailable(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

const LIVE: &str = "/live";
const METRICS: &str = "/metrics";
const READY: &str = "/ready";
