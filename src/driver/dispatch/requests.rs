//! Handles requests from other servers.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::messages::{ChangeRequest, Completion, Responder};
use crate::driver::peers::replies::encode_progress;
use crate::driver::peers::sent_requests::MAX_HOPS;
use crate::transport::{MessageBody, Rejection, Reply, Request, RequestBody, RequestId};

impl Driver {
    /// Handles a request. Only members may send requests other than those to discover or join the
    /// cluster. A server that knows the id of the cluster can connect before it is a member.
    pub(crate) fn handle_request(&mut self, from: NodeId, request: Request) {
        let id = request.id;
        let checked = self.admission.check_secret(&request, self.now, &self.env, &self.shared);
        if let Err(rejection) = checked {
            if let (Some(address), Some(rejection)) = (joiner_address(&request.body), rejection) {
                self.network.respond_to_joiner(id, address, Err(rejection));
            }
            return;
        }
        let request = match request.body {
            RequestBody::Discover { sender, .. } => return self.introduce(id, sender),
            _ => request,
        };
        // Only members forward requests. Otherwise, an unknown server could use the id of a member.
        // There is no response: this may be a duplicate of an executed request, which a server
        // forwarded before its removal.
        if !request.is_join() && from != id.origin && !self.is_member(from) {
            return self.admission.report_unknown(from, self.now, &self.shared);
        }
        // A second join has no further effect. Unknown hosts must not evict the requests of
        // members from the deduplicator.
        if !request.is_join() && !self.deduplicator.accept(&request, self.core.term()) {
            return;
        }
        // The sender assumed that this server leads in a term, but it does not. The request may be
        // a duplicate of one that was executed before a restart, or so long ago that the
        // deduplicator has evicted it.
        let direct = request.hops == MAX_HOPS;
        let leads = self.core.is_leader() && self.core.term() == request.term;
        let evicted = self.deduplicator.may_have_evicted(request.term);
        if request.needs_deduplication() && direct && !leads && evicted {
            return self.respond_to(id, Err(Rejection::Unknown));
        }
        if !self.core.is_leader() {
            return self.forward_request(request);
        }
        if request.is_outdated(self.core.term()) {
            return self.respond_to(id, Err(Rejection::NotLeader));
        }
        // This check comes last: the checks above find duplicates, and a duplicate of an executed
        // request must not be rejected as if it had no effect.
        let removed = self.shared.removal(id.origin).filter(|_| !request.is_join());
        if let Some(removed) = removed {
            return self.respond_to(id, Err(Rejection::Removed(removed)));
        }
        if !request.is_join() && !self.is_member(id.origin) {
            // The sender may retry, because a new leader may not know the newest member yet.
            self.admission.report_unknown(from, self.now, &self.shared);
            return self.respond_to(id, Err(Rejection::NotLeader));
        }
        let timeout = Duration::from_millis(request.timeout_ms.into());
        let deadline = self.now + timeout.min(self.env.config.request_timeout);
        self.execute_request(id, request.body, deadline);
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.core.membership().all_members().any(|member| member.id == id)
    }

    /// Executes a request as leader.
    fn execute_request(&mut self, id: RequestId, body: RequestBody, deadline: Instant) {
        match body {
            RequestBody::Change { change, options } => {
                let responder = Responder::remote(id);
                self.change(ChangeRequest { change, options, responder, deadline });
            }
            // `handle_request` responds to it on every server.
            RequestBody::Discover { .. } => {}
            RequestBody::Join { member, .. } => self.add_joiner(id, member, deadline),
            RequestBody::Propose { kind, commands } => {
                self.queue_forwarded(id, kind, commands, deadline);
            }
            RequestBody::Progress => {
                let progress = encode_progress(&self.progress());
                self.respond_to(id, Ok(Reply::Progress { progress }));
            }
            RequestBody::ReadIndex => {
                self.complete_when_confirmed(Completion::read(Responder::remote(id)), deadline);
            }
            RequestBody::Transfer { to } => self.transfer(to, Responder::remote(id), deadline),
        }
    }

    /// Forwards a request to the leader, which responds directly to the sender.
    fn forward_request(&mut self, mut request: Request) {
        let (id, joiner) = (request.id, joiner_address(&request.body));
        let leader = self.network.leader(&self.core).filter(|leader| leader.id != Some(id.origin));
        if request.hops > 0
            && let Some(leader) = leader
        {
            request.hops -= 1;
            if self.network.send(&leader, MessageBody::Request(request)) {
                return;
            }
        }
        match joiner {
            Some(address) => {
                self.network.respond_to_joiner(id, address, Err(Rejection::NotLeader));
            }
            None => self.respond_to(id, Err(Rejection::NotLeader)),
        }
    }
}

/// Returns the address at which a joining server receives the response. It is not a member, so
/// other servers do not know its address.
fn joiner_address(body: &RequestBody) -> Option<String> {
    match body {
        RequestBody::Discover { sender: member, .. } | RequestBody::Join { member, .. } => {
            Some(member.address.clone())
        }
        _ => None,
    }
}
