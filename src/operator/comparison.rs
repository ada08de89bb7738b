//! Shows the last comparison of the members' states, and begins one on request.

use serde_json::{Value, json};

use super::OperatorApi;
use super::call::ApiReply;
use super::nomad::ApiError;
use super::timestamp::rfc3339;
use crate::common::id::NodeId;
use crate::http::public_text;
use crate::membership::Membership;
use crate::results::comparison::Comparison;

impl OperatorApi {
    /// Compares the states now. That takes as long as the servers need to read them.
    pub(super) async fn compare_states(&self) -> Result<ApiReply, ApiError> {
        match self.raft.compare_states().await {
            Ok(comparison) => Ok(ApiReply::Json(describe(&comparison, &self.status().membership))),
            Err(error) => {
                Err(ApiError::new(error.http_status(), public_text::of_error(&error.into())))
            }
        }
    }
}

/// Describes a comparison, with a row for each member that it concerns.
pub(super) fn describe(comparison: &Comparison, membership: &Membership) -> Value {
    let mut members = Vec::from_iter(membership.members());
    members.sort_by_key(|member| member.label());

    let servers: Vec<Value> = members
        .into_iter()
        .filter_map(|member| {
            let fingerprint = comparison.fingerprints.get(&member.id);
            Some(json!({
                "Fingerprint": fingerprint.map(|hash| format!("{hash:016x}")),
                "ID": member.id.to_string(),
                "Name": member.label(),
                "Result": result_of(member.id, comparison)?,
            }))
        })
        .collect();

    json!({
        "Difference": comparison.describe_difference(membership),
        "Index": comparison.at,
        "Servers": servers,
        "Time": rfc3339(comparison.began),
    })
}

/// Returns `None` for a member that has joined after the comparison.
fn result_of(id: NodeId, comparison: &Comparison) -> Option<&'static str> {
    if comparison.outvoted.contains(&id) {
        return Some("outvoted");
    }
    if comparison.disputed.contains(&id) {
        return Some("disputed");
    }
    if comparison.missing.contains(&id) {
        return Some("missing");
    }

    let own = comparison.fingerprints.get(&id)?;
    let equal = comparison.fingerprints.values().filter(|other| *other == own).count();
    // The others may have another application version, or none has taken part.
    Some(if equal > 1 { "equal" } else { "not compared" })
}
