//! Handles requests from other servers.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::messages::{ChangeRequest, Completion, Next, Responder};
use crate::driver::peers::replies::encode_progress;
use crate::driver::peers::sent_requests::MAX_HOPS;
use crate::membership::{Intent, Member};
use crate::transport::{MessageBody, Rejection, Reply, Request, RequestBody, RequestId, Route};

impl Driver {
    /// Checks a request as its row in `src/transport/request.rs` demands, and executes or forwards
    /// it. A server that knows the id of the cluster can connect before it is a member.
    pub(super) fn handle_request(&mut self, from: NodeId, request: Request) {
        let id = request.id;
        if let Err(rejection) = self.members.admission.check_secret(&self.node, &request) {
            if let (Some(address), Some(rejection)) = (joiner_address(&request.body), rejection) {
                self.node.network.respond_to_joiner(id, address, Err(rejection));
            }
            return;
        }
        let timeout = Duration::from_millis(request.timeout_ms.into());
        let deadline = self.node.now + timeout.min(self.node.env.config.request_timeout);
        let members_only = match request.body.properties().route {
            Route::AnyToAny => return self.execute_request(id, request.body, deadline),
            Route::AnyToLeader => false,
            Route::MemberToLeader => true,
        };
        // Only members forward requests. Otherwise, an unknown server could use the id of a member.
        // There is no response: this may be a duplicate of an executed request, which a server
        // forwarded before its removal.
        if members_only && from != id.origin && !self.is_member(from) {
            return self.members.admission.report_unknown(&self.node, from);
        }
        // Unknown hosts must not evict the requests of members from the deduplicator.
        if members_only && !self.event_loop.deduplicator.accept(&request, self.node.core.term()) {
            return;
        }
        // The sender assumed that this server leads in a term, but it does not. The request may be
        // a duplicate of one that was executed before a restart, or so long ago that the
        // deduplicator has evicted it.
        let direct = request.hops == MAX_HOPS;
        let leads = self.node.core.is_leader() && self.node.core.term() == request.term;
        let evicted = self.event_loop.deduplicator.may_have_evicted(request.term);
        if request.needs_deduplication() && direct && !leads && evicted {
            return self.node.respond_to(id, Err(Rejection::Unknown));
        }
        if !self.node.core.is_leader() {
            return self.forward_request(request);
        }
        if request.is_outdated(self.node.core.term()) {
            return self.node.respond_to(id, Err(Rejection::NotLeader));
        }
        // This check comes last: the checks above find duplicates, and a duplicate of an executed
        // request must not be rejected as if it had no effect.
        let refusal = self.node.shared.refusal(id.origin).filter(|_| members_only);
        if let Some(refusal) = refusal {
            return self.node.respond_to(id, Err(refusal));
        }
        if members_only && !self.is_member(id.origin) {
            // The sender may retry, because a new leader may not know the newest member yet.
            self.members.admission.report_unknown(&self.node, from);
            return self.node.respond_to(id, Err(Rejection::NotLeader));
        }
        if matches!(request.body, RequestBody::ReadIndex)
            && from == id.origin
            && let Some(index) = self.node.core.short_read(from.to_raft(), request.term)
        {
            // The reader waits until its server can apply this index.
            self.node.core.note_awaited_commit();
            return self.node.respond_to(id, Ok(Reply::ReadAt { index }));
        }
        self.execute_request(id, request.body, deadline);
    }

    fn is_member(&self, id: NodeId) -> bool {
        self.node.core.membership().all_members().any(|member| member.id == id)
    }

    fn execute_request(&mut self, id: RequestId, body: RequestBody, deadline: Instant) {
        let Self { node, commands, leadership, members, snapshots, .. } = self;
        let next = match body {
            RequestBody::Change { change, options } => {
                let (intent, responder) = (Intent::Plain(change), Responder::remote(id));
                members.change(node, ChangeRequest { intent, options, responder, deadline })
            }
            RequestBody::Discover { sender, .. } => return self.introduce(id, sender),
            RequestBody::Join { member, .. } => {
                members.add_joiner(node, id, member, deadline, snapshots.unreadable_state())
            }
            RequestBody::Propose { kind, commands: entries } => {
                return commands.queue_forwarded(node, id, kind, entries, deadline);
            }
            RequestBody::Progress => {
                let progress = encode_progress(&snapshots.add_progress(members.progress(node)));
                return node.respond_to(id, Ok(Reply::Progress { progress }));
            }
            RequestBody::ReadIndex => {
                Next::Confirm(Completion::read(Responder::remote(id)), deadline)
            }
            RequestBody::Transfer { to } => {
                leadership.transfer(node, to, Responder::remote(id), deadline)
            }
        };
        self.pass(next);
    }

    /// Responds to a server that looks for a cluster.
    fn introduce(&mut self, id: RequestId, sender: Member) {
        let Self { node, forming, members, .. } = self;
        let (reply, needs_approval) = forming.introduce(node, &sender);
        let approved =
            if needs_approval { members.admission.check_approval(node, &sender) } else { Ok(()) };
        node.network.respond_to_joiner(id, sender.address, approved.map(|()| reply));
    }

    /// Forwards a request to the leader, which responds directly to the sender.
    fn forward_request(&mut self, mut request: Request) {
        let (id, joiner) = (request.id, joiner_address(&request.body));
        let leader =
            self.node.network.leader(&self.node.core).filter(|leader| leader.id != Some(id.origin));
        if let (None, RequestBody::Join { member, .. }) = (&leader, &request.body) {
            self.members.replacements.note_without_leader(&self.node, member);
        }
        if request.hops > 0
            && let Some(leader) = leader
        {
            request.hops -= 1;
            if self.node.network.send(&leader, MessageBody::Request(request)) {
                return;
            }
        }
        match joiner {
            Some(address) => {
                self.node.network.respond_to_joiner(id, address, Err(Rejection::NotLeader));
            }
            None => self.node.respond_to(id, Err(Rejection::NotLeader)),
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
