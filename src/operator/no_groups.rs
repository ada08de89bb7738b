//! Replaces `groups.rs` if a feature is disabled that a `Host` needs.

use std::time::Duration;

use super::OperatorApi;
use super::call::ApiReply;
use super::contacts::PeerContacts;
use super::nomad::ApiError;
use crate::common::id::{GroupId, NodeId};
use crate::handle::Raft;
use crate::http::Body;
use crate::membership::Membership;
use crate::results::may_stop::MayStopError;

/// The groups of a `Host`, which does not exist.
pub(super) enum Groups {}

impl Groups {
    pub(super) fn node(&self, _: GroupId) -> Result<Raft, ApiError> {
        match *self {}
    }

    pub(super) fn has_corrupt_files(&self) -> bool {
        match *self {}
    }

    pub(super) fn unready_reason(&self) -> Option<String> {
        match *self {}
    }

    pub(super) async fn may_stop(&self, _: NodeId, _: Duration) -> Result<(), MayStopError> {
        match *self {}
    }

    pub(super) fn list(&self, _: &Membership, _: &PeerContacts) -> ApiReply {
        match *self {}
    }

    pub(super) fn tolerated_failures(&self, _: impl Fn(NodeId) -> bool) -> usize {
        match *self {}
    }

    pub(super) async fn change(&self, _: &OperatorApi, _: Body) -> Result<ApiReply, ApiError> {
        match *self {}
    }
}
