//! The routes that say whether a server may be stopped.

use std::time::Duration;

use http::StatusCode;
use serde_json::json;

use super::OperatorApi;
use super::call::ApiReply;
use super::nomad::ApiError;
use super::selection::find_server;
use crate::common::error_chain::Chain;
use crate::results::may_stop::MayStopError;

impl OperatorApi {
    /// Checks whether `server` may be stopped without quorum loss. `None` selects this server.
    ///
    /// On a multi-group server, this covers all Raft groups, and the response names the group that
    /// prevents the stop.
    pub(super) async fn may_stop(
        &self,
        server: Option<&str>,
        wait: Duration,
    ) -> Result<ApiReply, ApiError> {
        let server = match server {
            Some(text) => find_server(&self.raft.status().membership, text)?,
            None => self.raft.id(),
        };
        let result = match &self.groups {
            Some(groups) => groups.may_stop(server, wait).await,
            None => self.raft.may_stop_server(server, wait).await,
        };

        let error = result.as_ref().err();
        let (group, cause) = match error {
            Some(MayStopError::Group { group, source }) => (Some(group), Some(&**source)),
            _ => (None, error),
        };

        let text = error.map(|error| Chain(error).to_string());
        let body = json!({
            "Group": group.map(ToString::to_string),
            "MayStop": result.is_ok(),
            "Reason": cause.map(reason),
            "Text": text.as_deref().unwrap_or("the cluster keeps its quorum without this server"),
        });
        Ok(ApiReply::ordered(error.map_or(StatusCode::OK, MayStopError::http_status), &body))
    }
}

fn reason(error: &MayStopError) -> &'static str {
    match error {
        MayStopError::Behind { .. } => "behind",
        MayStopError::ChangeInProgress => "change-in-progress",
        MayStopError::CorruptFiles => "corrupt-files",
        MayStopError::Group { source, .. } => reason(source),
        MayStopError::NoLeader => "no-leader",
        MayStopError::NoRedundancy { .. } => "no-redundancy",
        MayStopError::NotConnected { .. } => "not-connected",
        MayStopError::NotWorking { .. } => "not-working",
        MayStopError::Opening => "opening",
        MayStopError::Silent { .. } => "silent",
        MayStopError::VacantPlace { .. } => "vacant-place",
        MayStopError::WitnessNotReady(_) => "witness-not-ready",
        MayStopError::WitnessUnusable { .. } => "witness-unusable",
    }
}
