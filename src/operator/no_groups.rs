//! Replaces `groups.rs` if a feature is disabled that a host needs.

use super::OperatorApi;
use super::call::ApiReply;
use super::cluster::PeerContacts;
use super::nomad::ApiError;
use crate::common::id::{GroupId, NodeId};
use crate::handle::Raft;
use crate::http::Body;
use crate::membership::Membership;

/// The groups of a host, which does not exist.
pub(super) enum Groups {}

impl Groups {
    pub(super) fn node(&self, _: GroupId) -> Result<Raft, ApiError> {
        match *self {}
    }

    pub(super) fn have_opened(&self) -> bool {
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
