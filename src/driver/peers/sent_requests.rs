//! Sends requests to other servers.

use std::time::Instant;

use super::replies::{change_result, progress_result, transfer_result};
use crate::driver::messages::RequestKind;
use crate::driver::turn::Turn;
use crate::results::operations::ProposeError;
use crate::transport::{MessageBody, Peer, Rejection, Reply, Request, RequestBody, RequestId};

impl Turn {
    /// Sends a request. Returns `kind` if the request was certainly not sent, or too many are
    /// pending.
    pub(crate) fn send_request(
        &mut self,
        peer: &Peer,
        body: RequestBody,
        kind: RequestKind,
        deadline: Instant,
    ) -> Result<(), RequestKind> {
        let request = self.new_request(body, deadline);
        if !self.requests.has_room_for(&kind)
            || !self.network.send(peer, MessageBody::Request(request))
        {
            self.requests.pause();
            return Err(kind);
        }
        self.requests.sent(peer.id, deadline, kind);
        Ok(())
    }

    /// Sends a request of a caller in this process to the leader. Rejects it if there is none.
    pub(crate) fn send_to_leader(
        &mut self,
        body: RequestBody,
        kind: RequestKind,
        deadline: Instant,
    ) {
        let not_sent = match self.network.leader(&self.core) {
            Some(leader) => self.send_request(&leader, body, kind, deadline).err(),
            None => Some(kind),
        };
        if let Some(kind) = not_sent {
            kind.respond(Err(Rejection::NotLeader));
        }
    }

    /// Returns a request with the next number.
    pub(crate) fn new_request(&mut self, mut body: RequestBody, deadline: Instant) -> Request {
        let number = self.requests.next_number();
        let id = RequestId { origin: self.env.id, incarnation: self.env.incarnation, number };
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
            Self::Change(responder) => responder.respond_locally(change_result(result)),
            // Their features repeat them.
            Self::Discover { .. } | Self::FirstCommit | Self::Join | Self::ReadIndex(_) => {}
            Self::Progress(responder) => responder.respond_locally(progress_result(result)),
            Self::Propose { bundle, .. } => bundle.fail(&ProposeError::Unknown),
            Self::Transfer(responder) => responder.respond_locally(transfer_result(result)),
        }
    }
}

/// The maximum number of times that a request is forwarded.
pub(crate) const MAX_HOPS: u8 = 2;
