//! Handles requests from other servers.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::next::ChangeRequest;
use crate::driver::peers::replies::encode_progress;
use crate::driver::peers::sent_requests::MAX_HOPS;
use crate::driver::plain::Plain;
use crate::driver::responder::{Completion, Responder};
use crate::membership::Intent;
use crate::transport::{MessageBody, Rejection, Reply, Request, RequestBody, RequestId, Route};

impl Driver {
    /// Checks whether another server may send a request, and executes or forwards it.
    ///
    /// Each kind of request has a route, which says who may send it and who executes it. Being
    /// connected is no permission: a server that knows the cluster id can connect before it is a
    /// member. `from` is the last hop, and `request.id.origin` has created the request.
    pub(super) fn handle_request(&mut self, from: NodeId, request: Request) {
        let id = request.id;

        // A server that wants to join must prove that it knows the join secret, if there is one. If
        // the check fails without a rejection to send, the request is dropped silently.
        if let Err(response) = self.features.check_join_secret(&self.plain.node, &request) {
            if let Some(rejection) = response
                && let Some(address) = joiner_address(&request.body)
            {
                self.plain.node.network.respond_to_joiner(id, address, Err(rejection));
            }
            return;
        }

        let timeout = Duration::from_millis(request.timeout_ms.into());
        let deadline =
            self.plain.node.now + timeout.min(self.plain.node.env.config.request_timeout);

        // The name of a route reads "sender to executor".
        match request.body.properties().route {
            Route::AnyToAny => self.execute_request(id, request.body, deadline),
            // These requests are not deduplicated. The memory for that is limited, so outsiders
            // could evict the requests of members.
            Route::AnyToLeader => self.handle_request_for_leader(from, request, deadline),
            Route::MemberToLeader => self.handle_member_request(from, request, deadline),
        }
    }

    /// Handles a request that only members may send. Drops it if it is a duplicate, or if a server
    /// outside of the membership has forwarded it.
    fn handle_member_request(&mut self, from: NodeId, request: Request, deadline: Instant) {
        // Only members may forward requests, or an outsider could name a member as the
        // origin. Drop the request silently: it may be a duplicate that a server forwarded
        // before its removal, and a rejection would wrongly claim that it had no effect.
        let is_forwarded = from != request.id.origin;
        if is_forwarded && !self.is_member(from) {
            self.features.report_unknown_sender(&self.plain.node, from);
            return;
        }

        let is_new =
            self.plain.event_loop.deduplicator.accept(&request, self.plain.node.core.term());
        if is_new {
            self.handle_request_for_leader(from, request, deadline);
        }
    }

    /// Executes a request if this server leads, and forwards it to the leader otherwise.
    /// `request.id.origin` has created the request, and `from` has delivered it to this server.
    fn handle_request_for_leader(&mut self, from: NodeId, request: Request, deadline: Instant) {
        let id = request.id;
        // Report an unknown outcome if this server may have executed the request in an earlier
        // term, and no longer remembers it.
        if self.may_be_forgotten_duplicate(&request) {
            return self.plain.node.respond_to(id, Err(Rejection::Unknown));
        }

        if !self.plain.node.core.is_leader() {
            return self.forward_request(request);
        }
        // A request with side effects is addressed to the leader of one term. The leader of another
        // term must not execute it.
        if request.is_outdated(self.plain.node.core.term()) {
            return self.plain.node.respond_to(id, Err(Rejection::NotLeader));
        }

        // This rejection tells the origin that its request had no effect. It must therefore follow
        // the check for forgotten duplicates, which may have had one.
        let members_only = request.body.properties().route == Route::MemberToLeader;
        if members_only && let Err(rejection) = self.require_member(id.origin, from) {
            return self.plain.node.respond_to(id, Err(rejection));
        }

        // A read needs no round of heartbeats if its origin and this leader form a quorum.
        if let Some(index) = self.immediate_read_index(from, &request) {
            // The origin must apply the log up to `index` before it reads. Let the core send the
            // commit index without waiting for the next command.
            self.plain.node.core.note_awaited_commit();
            return self.plain.node.respond_to(id, Ok(Reply::ReadAt { index }));
        }

        self.execute_request(id, request.body, deadline);
    }

    /// Checks that the `origin` of a request is a member. If the origin is unknown, also reports
    /// `from`, the server that has delivered the request.
    fn require_member(&mut self, origin: NodeId, from: NodeId) -> Result<(), Rejection> {
        // The cluster may have removed the origin.
        if let Some(rejection) = self.plain.node.shared.refusal(origin) {
            return Err(rejection);
        }

        if !self.is_member(origin) {
            self.features.report_unknown_sender(&self.plain.node, from);
            // The sender may retry, because a new leader may not know the newest member yet.
            return Err(Rejection::NotLeader);
        }
        Ok(())
    }

    /// Returns the index for a ReadIndex request that needs no round of heartbeats.
    ///
    /// A direct request of the current term shows that its sender still follows this leader. If the
    /// two form a quorum, that confirms the leadership.
    fn immediate_read_index(&self, from: NodeId, request: &Request) -> Option<u64> {
        if !matches!(request.body, RequestBody::ReadIndex) || from != request.id.origin {
            return None;
        }
        self.plain.node.core.short_read(from.to_raft(), request.term)
    }

    /// Returns whether this server may have executed `request` without remembering it.
    ///
    /// The sender of such a request assumed that this server leads in a term, but it does not. It
    /// may have done so before a restart, or so long ago that the deduplicator has evicted the
    /// request.
    fn may_be_forgotten_duplicate(&self, request: &Request) -> bool {
        let is_direct = request.hops == MAX_HOPS;
        let leads_in_term =
            self.plain.node.core.is_leader() && self.plain.node.core.term() == request.term;
        let may_be_evicted = self.plain.event_loop.deduplicator.may_have_evicted(request.term);
        request.needs_deduplication() && is_direct && !leads_in_term && may_be_evicted
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.plain.node.core.membership().all_members().any(|member| member.id == id)
    }

    /// Passes a validated request of another server to the component that executes it. A component
    /// may return a follow-up step for another component, which `pass` then runs.
    fn execute_request(&mut self, id: RequestId, body: RequestBody, deadline: Instant) {
        let Self { plain, features } = self;
        let Plain { node, commands, leadership, members, reads, .. } = plain;
        match body {
            RequestBody::Change { change, options } => {
                let request = ChangeRequest {
                    intent: Intent::Plain(change),
                    options,
                    responder: Responder::remote(id),
                    deadline,
                };
                let next = members.change(node, request);
                plain.pass(next);
            }
            // The sender looks for a cluster to form or join.
            RequestBody::Discover { sender, .. } => features.introduce(node, id, sender),
            RequestBody::Join { member, .. } => features.handle_join(plain, id, member, deadline),
            RequestBody::Propose { kind, commands: forwarded } => {
                let margin = features.queue_margin(node);
                commands.queue_forwarded(node, id, kind, forwarded, deadline, margin);
            }
            // The replication progress of the members, including their snapshot transfers.
            RequestBody::Progress => {
                let progress = features.progress(plain);
                let reply = Reply::Progress { progress: encode_progress(&progress) };
                plain.node.respond_to(id, Ok(reply));
            }
            RequestBody::ReadIndex => {
                let read = Completion::read(Responder::remote(id));
                reads.complete_when_confirmed(node, read, deadline);
            }
            RequestBody::Transfer { to } => {
                let next = leadership.transfer(node, to, Responder::remote(id), deadline);
                plain.pass(next);
            }
        }
    }

    /// Forwards a request to the leader, which responds directly to the sender.
    fn forward_request(&mut self, request: Request) {
        let id = request.id;
        let joiner = joiner_address(&request.body);

        let is_sent = self.try_send_to_leader(request);
        if is_sent {
            return;
        }

        // The request cannot reach the leader, so reject it. A joining server is not in the
        // membership, so the response goes to the address in its request.
        match joiner {
            Some(address) => {
                self.plain.node.network.respond_to_joiner(id, address, Err(Rejection::NotLeader));
            }
            None => self.plain.node.respond_to(id, Err(Rejection::NotLeader)),
        }
    }

    /// Sends the request of another server on to the leader, and returns whether it was sent.
    fn try_send_to_leader(&mut self, mut request: Request) -> bool {
        // Never send a request back to its origin.
        let leader = self.plain.node.network.leader(&self.plain.node.core);
        let Some(leader) = leader.filter(|leader| leader.id != Some(request.id.origin)) else {
            // A voter that has lost its disk requests to join as a new server. If that loss has
            // cost the quorum, only an operator can help, so the status must show it.
            if let RequestBody::Join { member, .. } = &request.body {
                self.features.note_join_without_leader(&self.plain.node, member);
            }
            return false;
        };

        // `hops` says how often the request may still be forwarded.
        if request.hops == 0 {
            return false;
        }
        request.hops -= 1;
        self.plain.node.network.send(&leader, MessageBody::Request(request))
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
