//! The route that lets a cluster with full disks accept the commands that delete data.

use std::time::{Duration, Instant};

use http::StatusCode;
use serde_json::json;

use super::OperatorApi;
use super::call::ApiReply;
use super::nomad::ApiError;
use crate::transport::probe::CleanupRequest;

impl OperatorApi {
    /// Requests an allowance from the leader. By default, it is as large as possible.
    pub(super) async fn allow_cleanup(
        &self,
        max_bytes: Option<u64>,
        duration: Option<Duration>,
        deadline: Instant,
    ) -> Result<ApiReply, ApiError> {
        if self.groups.is_some() {
            return Err(ApiError::bad_request("each group has its own allowance: set `group`"));
        }
        let max_bytes = max_bytes.unwrap_or(u64::MAX);
        let duration = duration.unwrap_or(DEFAULT_DURATION).min(CleanupRequest::MAX_DURATION);

        self.wait_for_leader(deadline).await?;
        let request = self.raft.allow_cleanup(max_bytes, duration);
        let Some(Ok(granted_bytes)) = self.raft.until(deadline, request).await else {
            return Err(match self.raft.status().leader {
                Some(_) => ApiError::internal(NO_RESPONSE),
                None => ApiError::no_leader(),
            });
        };

        if granted_bytes == 0 && max_bytes > 0 {
            return Err(ApiError::new(StatusCode::INSUFFICIENT_STORAGE, NOTHING_GRANTED));
        }
        let reply = json!({ "DurationMs": duration.as_millis(), "GrantedBytes": granted_bytes });
        Ok(ApiReply::Json(reply))
    }
}

/// Long enough to send the commands by hand.
const DEFAULT_DURATION: Duration = Duration::from_secs(600);
const NO_RESPONSE: &str = "the leader does not respond to the request for a cleanup; retry";
const NOTHING_GRANTED: &str = "no quorum has space for a cleanup; retry in a minute, and then \
    enlarge the disks or replace the servers; see kontiki::guide::full_disk";
