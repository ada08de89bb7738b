//! Sends probes, which `src/transport/probe.rs` declares.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use crate::common::id::{NodeId, RaftId};
use crate::driver::context::NodeContext;
use crate::driver::shared::queries::MAX_QUERY_BYTES;
use crate::membership::{Member, Role};
use crate::transport::MessageBody;
use crate::transport::probe::{FailoverMessage, QueryMessage, ShutdownMessage};

impl NodeContext {
    /// Sends a message to every member if none has arrived for an election timeout. The cluster
    /// sends nothing to a server that it has removed. The server learns of its removal when it
    /// connects, unless it was removed before it has received any data: it knows no members then.
    /// Returns whether the messages were sent.
    pub(crate) fn probe_members(&mut self) -> bool {
        self.network.silent_ticks += 1;
        let silent = self.network.silent_ticks >= self.env.ticks.election;
        if !silent || self.core.is_leader() || self.shared.check_member().is_err() {
            return false;
        }

        self.network.silent_ticks = 0;
        self.send_probes(MessageBody::Probe(Bytes::new()), |_| true);
        true
    }

    /// Tells the leader that this server shuts down, and the leader tells the other voters. Without
    /// this announcement, a server that does not return is removed earlier.
    pub(crate) async fn announce_shutdown(&mut self) {
        if let Some(leader) = self.network.leader(&self.core) {
            self.network.send(&leader, ShutdownMessage::Own.into());
            // The transport drops messages that it has not sent before the node detaches.
            let runtime = &self.env.runtime;
            runtime.timer(runtime.now() + self.env.config.tick).await;
        }
    }

    /// Informs the other voters that a member shuts down, because one of them may lead later.
    pub(crate) fn report_shutdown(&mut self, id: NodeId) {
        if !self.core.is_leader() {
            return;
        }
        let probe = ShutdownMessage::Member { id };
        self.send_probes(probe, |member| member.role == Role::Voter && member.id != id);
    }

    /// Tells the other voters that this server has no leader, if the core requests it.
    pub(crate) fn announce_vacancy(&mut self) {
        let Some(announcement) = self.core.output().vacancy.take() else { return };
        if self.shared.check_member().is_ok() {
            self.send_to_voters(FailoverMessage::Vacancy { announcement });
        }
    }

    pub(crate) fn handle_failover_message(&mut self, from: NodeId, message: &FailoverMessage) {
        let FailoverMessage::Vacancy { announcement } = *message;
        self.core.handle_vacancy(from.to_raft(), announcement);

        // This server needs its own evidence, which some transports find only when they send.
        if let Some(leader) = self.network.leader(&self.core) {
            self.network.send(&leader, MessageBody::Probe(Bytes::new()));
        }
    }

    /// Sends a probe to the other members for which `is_receiver` returns `true`.
    pub(crate) fn send_probes(
        &mut self,
        probe: impl Into<MessageBody>,
        is_receiver: impl Fn(&Member) -> bool,
    ) {
        let body = probe.into();
        let membership = self.core.membership();
        for member in membership.members() {
            if member.id == self.env.id || !is_receiver(member) {
                continue;
            }
            if let Some(peer) = self.network.peers.find(membership, member.id.to_raft()) {
                self.network.send(&peer, body.clone());
            }
        }
    }

    /// Sends a probe to the other voters.
    pub(crate) fn send_to_voters(&mut self, probe: impl Into<MessageBody>) {
        self.send_probes(probe, |member| member.role == Role::Voter);
    }

    /// Sends a probe to one server, which need not be a member any more.
    pub(crate) fn send_probe(&mut self, to: NodeId, probe: impl Into<MessageBody>) {
        self.send_probe_to(to.to_raft(), probe);
    }

    /// Like [`send_probe`](Self::send_probe), with a Raft id.
    pub(crate) fn send_probe_to(&mut self, to: RaftId, probe: impl Into<MessageBody>) {
        if let Some(peer) = self.network.peers.find(self.core.membership(), to) {
            self.network.send(&peer, probe.into());
        }
    }

    /// Lets the companion respond to the query of a member, or records a response.
    pub(crate) fn handle_query_message(&mut self, from: NodeId, message: QueryMessage) {
        if self.core.membership().member(from).is_none() {
            return;
        }

        match message {
            QueryMessage::Query { number, content } => {
                self.respond_to_query(from, number, &content);
            }
            QueryMessage::Response { number, content } => {
                self.shared.queries.add_response(number, from, content);
            }
        }
    }

    /// Responds to the query `number` of `requester`, which may be this server.
    pub(crate) fn send_query_response(&mut self, requester: NodeId, number: u64, content: Bytes) {
        if requester == self.env.id {
            self.shared.queries.add_response(number, requester, content);
        } else {
            self.send_probe(requester, QueryMessage::Response { number, content });
        }
    }

    fn respond_to_query(&mut self, from: NodeId, number: u64, query: &[u8]) {
        let Some(companion) = &self.shared.companion else { return };

        // A panic of the application must not end the event loop.
        let response = catch_unwind(AssertUnwindSafe(|| companion.respond(query)));
        if let Ok(Some(content)) = response
            && content.len() <= MAX_QUERY_BYTES
        {
            self.send_probe(from, QueryMessage::Response { number, content });
        }
    }
}
