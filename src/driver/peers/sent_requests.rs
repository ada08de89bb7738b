//! Sends requests to other servers, and handles their responses.

use std::time::Instant;

use super::replies::{change_result, progress_result, propose_error, transfer_result};
use crate::common::id::NodeId;
use crate::common::position::{EntryIndex, Run};
use crate::driver::Driver;
use crate::driver::messages::{Bundle, RequestKind};
use crate::results::operations::ProposeError;
use crate::transport::{
    MessageBody, Peer, Rejection, Reply, Request, RequestBody, RequestId, Response,
};

impl Driver {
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
            self.finish_request(kind, Err(Rejection::NotLeader));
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

    pub(super) fn handle_response(&mut self, from: NodeId, response: Response) {
        let Response { id, result } = response;
        if id.incarnation != self.env.incarnation || id.origin != self.env.id {
            return;
        }
        if let Some(joiner) = self.admission.take_contacted(from, id.number) {
            return self.admit(joiner);
        }
        match self.requests.take(id.number) {
            Some(RequestKind::Propose { bundle, .. }) => {
                self.handle_proposed(id.number, bundle, result);
            }
            Some(kind) => self.finish_request(kind, result),
            None => {}
        }
    }

    /// Handles the response to forwarded commands. Those that had no effect can be forwarded again
    /// until their deadline.
    fn handle_proposed(
        &mut self,
        number: u64,
        mut bundle: Bundle,
        result: Result<Reply, Rejection>,
    ) {
        let positions = self.core.positions();
        match result {
            Ok(Reply::Appended { first }) if !positions.may_be_batch(EntryIndex(first.index)) => {
                // This server may not know yet that the index is no position.
                bundle.callers.iter_mut().for_each(|caller| caller.has_entry_index = true);
                let count = u32::try_from(bundle.callers.len()).unwrap_or(u32::MAX);
                self.handle_appended(number, &[Run { first, count }], bundle);
            }
            Ok(Reply::Scattered { runs }) => self.handle_appended(number, &runs, bundle),
            Ok(_) | Err(Rejection::Unknown) => bundle.fail(&ProposeError::Unknown),
            Err(Rejection::Removed(removed)) => {
                self.commands.put_back(bundle);
                self.reject_pending(removed);
            }
            Err(Rejection::TooLarge { max_bytes }) => {
                self.commands.put_back_unless(bundle, |command, _| {
                    let bytes = command.len();
                    (bytes > max_bytes).then_some(ProposeError::TooLarge { bytes, max_bytes })
                });
            }
            // Callers that have little time left are rejected.
            Err(Rejection::Expired { limit }) => {
                let min_deadline = self.now + self.env.config.request_timeout / 2;
                self.commands.put_back_unless(bundle, |_, caller| {
                    let is_late = caller.deadline.is_some_and(|deadline| deadline <= min_deadline);
                    is_late.then_some(ProposeError::Overloaded { limit })
                });
            }
            Err(rejection) => match propose_error(&rejection) {
                Some(error) => bundle.fail(&error),
                None => {
                    let tick = self.env.config.tick;
                    self.requests.backoff.rejected(number, &rejection, self.now, tick);
                    self.commands.put_back(bundle);
                }
            },
        }
    }

    fn handle_appended(&mut self, number: u64, runs: &[Run], bundle: Bundle) {
        if runs.iter().map(|run| u64::from(run.count)).sum::<u64>() != bundle.callers.len() as u64 {
            return bundle.fail(&ProposeError::Unknown);
        }
        self.requests.backoff.accepted(number);
        self.commands.appended(runs, bundle.callers, self.core.applied().index);
    }

    /// Handles the response to a request. [`Rejection::Unknown`] means that none has arrived.
    pub(crate) fn finish_request(&mut self, kind: RequestKind, result: Result<Reply, Rejection>) {
        match (kind, result) {
            (RequestKind::Change(responder), result) => {
                responder.respond_locally(change_result(result));
            }
            (RequestKind::Discover { round, address }, result) => {
                self.handle_introduction(round, &address, result);
            }
            (RequestKind::Join, result) => self.handle_join_response(result),
            (RequestKind::Progress(responder), result) => {
                responder.respond_locally(progress_result(result));
            }
            (RequestKind::Propose { bundle, .. }, _) => bundle.fail(&ProposeError::Unknown),
            (RequestKind::ReadIndex(round), Ok(Reply::ReadAt { index })) => {
                self.leadership_checks.rounds.confirm(round, index);
            }
            (RequestKind::ReadIndex(round), result) => {
                self.leadership_checks.rounds.abandon(round);
                match result {
                    Err(Rejection::Removed(removed)) => self.reject_pending(removed),
                    Err(Rejection::Unknown) => {}
                    _ => self.requests.pause(),
                }
            }
            (RequestKind::Transfer(responder), result) => {
                responder.respond_locally(transfer_result(result));
            }
        }
    }
}

/// The maximum number of times that a request is forwarded.
pub(crate) const MAX_HOPS: u8 = 2;
