//! Messages to and from other servers. The transport delivers them to `inbox.rs`. The event loop
//! passes them to the core, `probes.rs`, `dispatch/requests.rs` or `sent_requests.rs`. Features
//! send their requests with the latter, and `pending_requests.rs` tracks them. `replies.rs`
//! converts results, and `network.rs` sends everything to the addresses in `addresses.rs`.
//! `silence.rs` finds the members that do not respond.

mod addresses;
mod backoff;
pub(super) mod duplicates;
mod inbox;
pub(super) mod network;
pub(super) mod pending_requests;
pub(super) mod probes;
pub(super) mod replies;
pub(super) mod sent_requests;
pub(super) mod silence;

use self::replies::IntoReply;
use super::Driver;
use super::messages::{Completion, Requester, Responder};
use crate::common::id::NodeId;
use crate::core::Outgoing;
use crate::transport::{Message, MessageBody, RaftKind, Rejection, Reply, RequestId, Response};

impl Driver {
    pub(super) fn handle_message(&mut self, message: Message) {
        let from = message.from;
        // The address of a server that does not know the cluster is not remembered. Such a server
        // could use the id of a member, and would receive that member's messages.
        let is_member = !message.cluster.is_nil();
        if is_member
            && !self.network.note_sender(self.core.membership(), from, &message.from_address)
        {
            return self.shared.count(|counters| counters.misdirected += 1);
        }
        match message.body {
            // The host has removed the messages that are not for this node.
            MessageBody::Host(_) => {}
            MessageBody::Probe(content) => self.handle_probe(from, content),
            MessageBody::Raft(raft) => {
                if raft.kind == RaftKind::TimeoutNow {
                    self.reporter.leadership_received(from, raft.term);
                }
                self.core.handle_message(from.raft_id(), raft);
            }
            MessageBody::Request(request) => self.handle_request(from, request),
            // An unknown host must not end other requests.
            MessageBody::Response(response)
                if is_member
                    || self.shared.local().cluster.is_nil()
                    || self.requests.is_discovery(response.id.number)
                    || self.admission.has_contacted(from, response.id.number) =>
            {
                self.handle_response(from, response);
            }
            MessageBody::Response(_) => {}
        }
    }

    pub(super) fn handle_unreachable(&mut self, peer: NodeId) {
        self.network.peers.unreachable(peer.raft_id());
        self.network.silence.attempted(peer.raft_id());
        self.core.handle_unreachable(peer.raft_id());
        let deadline = self.now + self.env.config.election_timeout;
        let leads = peer.raft_id() == self.core.leader();
        self.requests.handle_unreachable(peer, deadline, leads);
    }

    /// Sends a message of the core, and reports a failure to the core.
    pub(super) fn send(&mut self, outgoing: Outgoing) {
        let to = outgoing.to;
        let Some(peer) = self.network.peers.find(self.core.membership(), to) else { return };
        self.network.silence.sent(to, outgoing.message.kind);
        if !self.network.send(&peer, MessageBody::Raft(outgoing.message)) {
            self.core.handle_unreachable(to);
        }
    }

    /// Sends a result to the caller or server that requested the operation.
    pub(super) fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Change(responder, result) => self.respond(responder, *result),
            Completion::Read(responder, result) => self.respond(responder, result),
            Completion::Transfer(responder, result) => self.respond(responder, result),
        }
    }

    pub(super) fn respond<T: IntoReply>(&mut self, responder: Responder<T>, result: T) {
        let Responder::Remote(requester) = responder else {
            return responder.respond_locally(result);
        };
        let Requester { id, joiner_address } = *requester;
        match joiner_address {
            Some(address) => {
                let cluster = self.shared.local().cluster;
                let result = result.into_reply().map(|_| Reply::Joined { cluster });
                self.network.respond_to_joiner(id, address, result);
            }
            None => self.respond_to(id, result.into_reply()),
        }
    }

    /// Responds to the request of another server. The response is lost if the address of the server
    /// is unknown.
    pub(super) fn respond_to(&mut self, id: RequestId, result: Result<Reply, Rejection>) {
        let peer = self.network.peers.find(self.core.membership(), id.origin.raft_id());
        if let Some(peer) = peer {
            self.network.send(&peer, MessageBody::Response(Response { id, result }));
        }
    }
}
