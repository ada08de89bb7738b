//! Adds servers that want to join, unless the state of the cluster prevents it.

use std::time::Instant;

use super::gate::{JoinGate, Joiner};
use crate::common::id::NodeId;
use crate::common::version::Version;
use crate::driver::context::NodeContext;
use crate::driver::members::Members;
use crate::driver::next::{ChangeRequest, Next};
use crate::driver::responder::{Completion, Responder};
use crate::membership::{Change, ChangeOptions, Intent, Member, MembershipError, Role};
use crate::results::event::JoinRejection;
use crate::transport::{MessageBody, Peer, RequestBody, RequestId};

/// What happens with a request to join.
pub(crate) enum JoinStep {
    /// The server may be added.
    Add(Joiner),
    /// The request is rejected, or waits until the server has responded at its address.
    Other(Next),
}

impl JoinGate {
    /// Handles a request to join on the leader. `save_error` is set if this leader cannot save a
    /// snapshot. A new server needs one, so it is rejected in that case.
    pub(crate) fn handle_join(
        &mut self,
        node: &mut NodeContext,
        request_id: RequestId,
        member: Member,
        deadline: Instant,
        save_error: Option<&str>,
    ) -> JoinStep {
        if let Err(rejection) = self.check_approval(node, &member) {
            node.network.respond_to_joiner(request_id, member.address, Err(rejection));
            return JoinStep::Other(Next::Nothing);
        }

        if node.env.server.is_single {
            self.report(node, &member, JoinRejection::SingleServer);
            let rejection = MembershipError::SingleServer.into_rejection();
            node.network.respond_to_joiner(request_id, member.address, Err(rejection));
            return JoinStep::Other(Next::Nothing);
        }

        // A deposed leader may have outdated information, so send this error only after a quorum
        // has confirmed that this server still leads.
        if let Err(error) = check_joiner(node, member.id, save_error) {
            let responder = Responder::joiner(request_id, member.address);
            let rejection = Completion::change(responder, Err(error));
            return JoinStep::Other(Next::Confirm(rejection, deadline));
        }

        let is_member = node.core.membership().member(member.id).is_some();
        let joiner = Joiner { id: request_id, member, deadline };
        if is_member {
            // The response to an earlier request may have been lost.
            return JoinStep::Add(joiner);
        }

        // Check that the new server is reachable at its address. It is added when it responds.
        self.contact(node, joiner);
        JoinStep::Other(Next::Nothing)
    }

    /// Contacts a joining server at its address before it is added. A server with a wrong address
    /// would stay a member, although it never receives the response.
    ///
    /// Messages may be lost, but the joining server repeats its request, and each one causes
    /// another attempt. The message is a discovery request, which every release understands.
    fn contact(&mut self, node: &mut NodeContext, joiner: Joiner) {
        let configured_address = &node.env.config.address;
        let own_address = match node.core.membership().member(node.env.id) {
            Some(own_entry) if configured_address.is_empty() => &own_entry.address,
            _ => configured_address,
        };

        let sender = Member::voter(node.env.id, own_address);
        let body = RequestBody::Discover { sender, proof: None };
        let peer = Peer { id: None, address: joiner.member.address.clone() };
        let request = node.new_request(body, joiner.deadline);

        self.begin_contact(request.id.number, joiner, &node.env.config.limits);
        node.network.send(&peer, MessageBody::Request(request));
    }
}

/// Proposes to add a joining server, after this leader has checked that it is reachable.
pub(crate) fn add(node: &mut NodeContext, members: &mut Members, joiner: Joiner) -> Next {
    let Joiner { id: request_id, member, deadline } = joiner;
    let responder = Responder::joiner(request_id, member.address.clone());
    let intent = Intent::Plain(Change::Add(entry_for_joiner(node, member)));
    members.change(
        node,
        ChangeRequest { intent, options: ChangeOptions::default(), responder, deadline },
    )
}

/// Returns the membership entry for a joining server. If an operator has already added the server,
/// it keeps the role that was intended for it.
fn entry_for_joiner(node: &NodeContext, joiner: Member) -> Member {
    let role = match node.core.membership().target().member(joiner.id) {
        Some(entry) => entry.role,
        None => joiner.role,
    };
    let version = initial_version(node, joiner.version);
    Member { role, version, ..joiner }
}

/// Returns the data version to list for a joining server that supports the version `supported`.
///
/// The cluster upgrades to the version that all members list. `Version::WITNESS` should stay
/// inactive unless a witness is used, so it is lowered to the previous version until the cluster
/// has reached it. A server with a witness announces it after it has joined.
fn initial_version(node: &NodeContext, supported: Version) -> Version {
    let is_witness_version_active = node.core.membership().version().kontiki >= Version::WITNESS;
    if is_witness_version_active { supported } else { supported.without_witness() }
}

/// Returns an error if the state of the cluster does not permit this server to join.
fn check_joiner(
    node: &NodeContext,
    id: NodeId,
    save_error: Option<&str>,
) -> Result<(), MembershipError> {
    if let Some(reason) = save_error {
        // A new server needs a snapshot whose membership includes it, and would wait forever.
        return Err(MembershipError::StateNotSaved { reason: reason.to_owned() });
    }

    // A removed id can never join, so it must not wait for the member at its address, or evict it.
    let is_used = node.core.membership().removal(id).is_some() || has_acknowledged(node, id);
    if is_used { Err(MembershipError::UsedId { id }) } else { Ok(()) }
}

/// Returns whether a server is known to have acknowledged entries under this id. If such a
/// server wants to join, it has lost these entries.
///
/// A server that resends the request because the response was lost has not acknowledged
/// anything: it does not replicate before it knows its cluster.
///
/// This leader does not know what the server acknowledged to earlier leaders. But every voter
/// has acknowledged entries: founders form the cluster themselves, and other servers become
/// voters only afterwards. A learner may join again at a new leader. No quorum depends on it,
/// and it becomes a voter only once it has all entries.
fn has_acknowledged(node: &NodeContext, id: NodeId) -> bool {
    let membership = node.core.membership();
    let is_voter =
        membership.all_members().any(|member| member.id == id && member.role == Role::Voter);
    is_voter || node.core.progress(id.to_raft()).is_some_and(|progress| progress.matched > 0)
}
