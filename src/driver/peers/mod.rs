//! Messages to and from other servers, which all components send through the [`NodeContext`]. The
//! transport delivers messages to `inbox.rs`. `sent_requests.rs` sends requests,
//! `pending_requests.rs` tracks them, and `probes.rs` sends messages without a response.
//! `replies.rs` converts results, and `network.rs` sends everything to the addresses in
//! `addresses.rs`.

mod addresses;
mod backoff;
pub(super) mod duplicates;
mod errors;
pub(super) mod inbound;
mod inbox;
pub(super) mod network;
pub(super) mod pending_requests;
mod probes;
pub(super) mod replies;
pub(super) mod request_kind;
pub(super) mod sent_requests;

use self::replies::IntoReply;
use super::context::NodeContext;
use super::responder::{Completion, Requester, Responder};
use crate::common::id::NodeId;
use crate::core::Outgoing;
use crate::transport::{MessageBody, RaftKind, Rejection, Reply, RequestId, Response};

impl NodeContext {
    /// Handles the transport's report that it could not reach `peer`.
    pub(super) fn handle_unreachable(&mut self, peer: NodeId) {
        self.network.peers.unreachable(peer.to_raft());
        self.core.observe().handle_attempt(peer.to_raft());
        self.core.handle_unreachable(peer.to_raft());

        let deadline = self.now + self.env.config.election_timeout;
        let leads = self.core.leader() == Some(peer.to_raft());
        self.requests.handle_unreachable(peer, deadline, leads);
    }

    /// Sends the messages that the core has prepared.
    pub(super) fn send_messages(&mut self) {
        if self.core.output().messages.is_empty() {
            return;
        }

        let mut messages = std::mem::take(&mut self.core.output().messages);
        for outgoing in messages.drain(..) {
            self.send(outgoing);
        }

        // The next turn uses the same memory. A failure may have caused further messages.
        messages.append(&mut self.core.output().messages);
        self.core.output().messages = messages;
    }

    /// Sends a message of the core, and reports a failure to the core.
    pub(super) fn send(&mut self, outgoing: Outgoing) {
        let to = outgoing.to;
        let Some(peer) = self.network.peers.find(self.core.membership(), to) else { return };
        if let RaftKind::Heartbeat | RaftKind::PreVote | RaftKind::Vote = outgoing.message.kind {
            self.core.observe().handle_attempt(to);
        }

        let is_sent = self.network.send(&peer, MessageBody::Raft(outgoing.message));
        if !is_sent {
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

    pub(super) fn complete_all(&mut self, completions: impl IntoIterator<Item = Completion>) {
        for completion in completions {
            self.complete(completion);
        }
    }

    /// Sends a result to a local caller, to a member, or to a server that wants to join.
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
        let peer = self.network.peers.find(self.core.membership(), id.origin.to_raft());
        if let Some(peer) = peer {
            self.network.send(&peer, MessageBody::Response(Response { id, result }));
        }
    }
}
