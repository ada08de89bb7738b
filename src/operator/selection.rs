//! The group that a request selects with the parameter `group`.
//!
//! In a group, the address of a member is the id of its server. Responses contain the name and the
//! address of this server instead.

use std::sync::Arc;

use http::StatusCode;

use super::OperatorApi;
use super::auth::Permission;
use super::call::{ApiCall, Selector};
use super::groups::Groups;
use super::nomad::ApiError;
use crate::common::id::{GroupId, NodeId};
use crate::membership::{Member, Membership};
use crate::results::status::Status;

impl OperatorApi {
    /// Returns an API for the Raft group that the call names, on a multi-group server. Returns
    /// `None` if the call names no group or the default one, which `self` serves.
    pub(super) fn select(
        &self,
        call: &ApiCall,
        token: Option<&str>,
    ) -> Result<Option<Self>, ApiError> {
        let selected = call.group.filter(|group| *group != GroupId::default());
        let Some(group) = selected else { return Ok(None) };

        self.check_region(call)?;
        // Require a token even for operations that normally need none: if the group is on other
        // servers, the error of `node` below reveals their metadata.
        let permission = call.operation.permission().unwrap_or(Permission::NodeRead);
        self.check_token(token, permission)?;
        if call.operation.changes_members() {
            let text = "the members of a group follow from its placement: \
                        use `kontiki groups place`";
            return Err(ApiError::bad_request(text));
        }

        Ok(Some(Self {
            raft: self.groups()?.node(group)?,
            servers: Some(self.raft.clone()),
            groups: None,
            authorizer: Arc::clone(&self.authorizer),
            config: self.config.clone(),
            prometheus: None,
        }))
    }

    /// Returns the groups of a `Host`.
    pub(super) fn groups(&self) -> Result<&Groups, ApiError> {
        let single = || ApiError::new(StatusCode::NOT_FOUND, "this server has only one group");
        self.groups.as_ref().ok_or_else(single)
    }

    /// Returns the status of the node, with the names and addresses of the servers.
    pub(super) fn status(&self) -> Status {
        let mut status = self.raft.status();
        let Some(servers) = self.server_list() else { return status };

        // In a group, the address of a member is the id of its server.
        let Membership { members, outgoing, .. } = &mut status.membership;
        for member in members.values_mut().chain(outgoing.values_mut()) {
            let server = member.address.parse().ok().and_then(|id| servers.member(id));
            if let Some(Member { name, address, .. }) = server {
                member.name.clone_from(name);
                member.address.clone_from(address);
            }
        }
        status
    }

    /// Replaces the ids of servers and replicas in `text` by the names of the servers.
    pub(super) fn with_names(&self, mut text: String) -> String {
        for membership in [Some(self.status().membership), self.server_list()].iter().flatten() {
            for member in membership.members() {
                text = text.replace(&member.id.to_string(), &member.label());
            }
        }
        text
    }

    /// Applies [`with_names`](Self::with_names) to the text of an error.
    pub(super) fn with_names_in(&self, error: ApiError) -> ApiError {
        ApiError { text: error.text.map(|text| self.with_names(text)), ..error }
    }

    /// Returns the selected member. The id of a server also selects its replica of a group.
    pub(super) fn find(&self, selector: &Selector) -> Option<Member> {
        let membership = self.status().membership;
        let id = match selector {
            Selector::Address { text, .. } => return membership.member_at(text).cloned(),
            Selector::Id(text) => text,
        };

        match self.server_list().and_then(|servers| with_id(&servers, id)) {
            Some(server) => membership.member_at(&server.address).cloned(),
            None => with_id(&membership, id),
        }
    }

    /// Returns the servers of a `Host` if this API serves one of its groups.
    pub(super) fn server_list(&self) -> Option<Membership> {
        self.servers.as_ref().map(|servers| servers.status().membership)
    }
}

/// Returns the member with this name, address or id.
pub(super) fn find_server(membership: &Membership, text: &str) -> Result<NodeId, ApiError> {
    let is_selected = |member: &&Member| {
        member.name == text || member.address == text || member.id.to_string() == text
    };
    match membership.members().find(is_selected) {
        Some(member) => Ok(member.id),
        None => Err(ApiError::bad_request(format!("there is no server {text:?}"))),
    }
}

/// Returns the member with this id. Ids are compared as text, as in Nomad, so an id in upper case
/// is not found.
fn with_id(membership: &Membership, id: &str) -> Option<Member> {
    membership.members().find(|member| member.id.to_string() == id).cloned()
}
