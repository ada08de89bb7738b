//! Sends requests to other servers.

use std::time::Instant;

use super::request_kind::{RequestKind, ResponseHandler};
use crate::driver::context::NodeContext;
use crate::driver::responder::Responder;
use crate::results::operations::ProposeError;
use crate::transport::{MessageBody, Peer, Rejection, Reply, Request, RequestBody, RequestId};

impl NodeContext {
    /// Sends a request, and keeps `kind`, which says how to handle the response. Gives `kind` back
    /// as the error if the request was certainly not sent.
    pub(crate) fn send_request(
        &mut self,
        peer: &Peer,
        body: RequestBody,
        kind: RequestKind,
        deadline: Instant,
    ) -> Result<(), RequestKind> {
        // During an upgrade, the receiver may not understand a newer type of request.
        if !body.properties().is_known_in(self.core.membership().version()) {
            return Err(kind);
        }

        let request = self.new_request(body, deadline);
        if !self.requests.has_room_for(&kind) {
            return Err(kind);
        }

        // If the send fails, pause the forwarding of commands and reads until the next tick. An
        // immediate retry would become a busy loop.
        let is_sent = self.network.send(peer, MessageBody::Request(request));
        if !is_sent {
            self.requests.pause();
            return Err(kind);
        }

        self.requests.sent(peer.id, self.core.term(), deadline, kind);
        Ok(())
    }

    /// Sends a request to the leader. The `responder` receives what `decode` makes of the response,
    /// or of [`Rejection::Unknown`] at the deadline.
    pub(crate) fn call_leader<T: Send + 'static>(
        &mut self,
        body: RequestBody,
        decode: fn(Result<Reply, Rejection>) -> T,
        responder: Responder<T>,
        deadline: Instant,
    ) {
        let handle = Box::new(move |result| responder.respond_locally(decode(result)));
        self.send_to_leader(body, RequestKind::Call(ResponseHandler(handle)), deadline);
    }

    /// Sends a request to the leader. Rejects it if there is none, or if this server leads.
    pub(crate) fn send_to_leader(
        &mut self,
        body: RequestBody,
        kind: RequestKind,
        deadline: Instant,
    ) {
        let sent = match self.network.leader(&self.core) {
            Some(leader) => self.send_request(&leader, body, kind, deadline),
            None => Err(kind),
        };
        if let Err(kind) = sent {
            kind.respond(Err(Rejection::NotLeader));
        }
    }

    /// Returns a request with the next number.
    pub(crate) fn new_request(&mut self, mut body: RequestBody, deadline: Instant) -> Request {
        let number = self.requests.next_number();
        let id = RequestId { origin: self.env.id, incarnation: self.env.incarnation, number };

        // The proof for the join policy depends on the id, so it can only be added now.
        if let RequestBody::Discover { sender: member, proof }
        | RequestBody::Join { member, proof } = &mut body
        {
            *proof = self.env.config.join_policy.prove(self.env.group, id, member);
        }

        let timeout = deadline.saturating_duration_since(self.now);
        Request {
            id,
            hops: MAX_HOPS,
            term: self.core.term(),
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            body,
        }
    }
}

impl RequestKind {
    /// Passes the response to the callers that wait for it. [`Rejection::Unknown`] means that none
    /// has arrived.
    pub(crate) fn respond(self, result: Result<Reply, Rejection>) {
        match self {
            Self::Call(ResponseHandler(handle)) => handle(result),
            // The components that send these requests retry them.
            Self::Discover { .. } | Self::FirstCommit | Self::Join | Self::ReadIndex(_) => {}
            Self::Propose { bundle, .. } => bundle.fail(&ProposeError::Unknown),
        }
    }
}

/// The maximum number of times that a request is forwarded.
pub(crate) const MAX_HOPS: u8 = 2;
