//! Passes the messages of other servers to the core, or to the feature that they concern.

use bytes::{Buf as _, Bytes};

use super::write_first;
use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::members::places::PlaceMessage;
use crate::driver::messages::RequestKind;
use crate::driver::peers::probes::{APPLIED, MEMBER_SHUTDOWN, REQUEST_APPLIED, SHUTDOWN};
use crate::driver::queries::QueryMessage;
use crate::driver::sleep::message::SleepMessage;
use crate::driver::witness::peer_test::TestMessage;
use crate::driver::witness::sharing::WitnessMessage;
use crate::membership::read_id;
use crate::transport::{Message, MessageBody, RaftKind, Response};

impl Driver {
    pub(super) fn handle_message(&mut self, message: Message) {
        let from = message.from;
        // The address of a server that does not know the cluster is not remembered. Such a server
        // could use the id of a member, and would receive that member's messages.
        let is_member = !message.cluster.is_nil();
        let (network, membership) = (&mut self.turn.network, self.turn.core.membership());
        if is_member && !network.note_sender(membership, from, &message.from_address) {
            return self.turn.shared.count(|counters| counters.misdirected += 1);
        }
        match message.body {
            // The host has removed the messages that are not for this node.
            MessageBody::Host(_) => {}
            MessageBody::Probe(content) => self.handle_probe(from, content),
            MessageBody::Raft(raft) => {
                if raft.kind == RaftKind::TimeoutNow {
                    self.turn.reporter.leadership_received(from, raft.term);
                }
                self.turn.core.handle_message(from.raft_id(), raft);
            }
            MessageBody::Request(request) => self.handle_request(from, request),
            // An unknown host must not end other requests.
            MessageBody::Response(response)
                if is_member
                    || self.turn.shared.local().cluster.is_nil()
                    || self.turn.requests.is_discovery(response.id.number)
                    || self.members.admission.has_contacted(from, response.id.number) =>
            {
                self.handle_response(from, response);
            }
            MessageBody::Response(_) => {}
        }
    }

    /// Handles a probe of a member. Servers ignore contents that they do not know.
    fn handle_probe(&mut self, from: NodeId, mut content: Bytes) {
        if content == SHUTDOWN {
            self.members.autopilot.shutdown_announced(&self.turn, from);
            self.turn.report_shutdown(from);
        } else if content.starts_with(MEMBER_SHUTDOWN) {
            content.advance(MEMBER_SHUTDOWN.len());
            if let Ok(id) = read_id(&mut content) {
                self.members.autopilot.shutdown_announced(&self.turn, id);
            }
        } else if content == REQUEST_APPLIED {
            let applied = [APPLIED, &self.turn.core.applied().index.to_le_bytes()].concat();
            let peer = self.turn.network.peers.find(self.turn.core.membership(), from.raft_id());
            if let Some(peer) = peer {
                self.turn.network.send(&peer, MessageBody::Probe(applied.into()));
            }
        } else if content.starts_with(APPLIED) {
            content.advance(APPLIED.len());
            let applied = content.try_get_u64_le().unwrap_or_default();
            self.leadership.handle_applied(&mut self.turn, from, applied);
        } else if let Some(message) = PlaceMessage::decode(content.clone()) {
            self.members.places.handle_message(&mut self.turn, from, message);
        } else if let Some(message) = WitnessMessage::decode(content.clone()) {
            self.witness.handle_message(&mut self.turn, from, message);
        } else if let Some(message) = TestMessage::decode(content.clone()) {
            self.witness.peer_test.handle_message(&mut self.turn, from, message);
        } else if let Some(message) = QueryMessage::decode(content.clone()) {
            self.turn.handle_query_message(from, message);
        } else if let Some(message) = SleepMessage::decode(content) {
            self.handle_sleep_message(from, message);
        }
    }

    fn handle_response(&mut self, from: NodeId, Response { id, result }: Response) {
        let Self { turn, commands, forming, log, machine, members, reads, .. } = self;
        if id.incarnation != turn.env.incarnation || id.origin != turn.env.id {
            return;
        }
        if let Some(joiner) = members.admission.take_contacted(from, id.number) {
            let next = members.admit(turn, joiner);
            return self.pass(next);
        }
        let Some(request) = turn.requests.take(id.number) else { return };
        let checked = match request {
            RequestKind::Change(_) | RequestKind::Progress(_) | RequestKind::Transfer(_) => {
                return request.respond(result);
            }
            RequestKind::Discover { round, address } => {
                let write = forming.handle_introduction(turn, round, &address, result);
                return write_first(write, log, machine);
            }
            RequestKind::FirstCommit => return turn.reporter.catch_up.handle_response(&result),
            RequestKind::Join => {
                return write_first(forming.handle_join_response(turn, result), log, machine);
            }
            RequestKind::Propose { bundle, .. } => {
                commands.handle_response(turn, id.number, bundle, result)
            }
            RequestKind::ReadIndex(round) => reads.handle_response(turn, round, result),
        };
        if let Err(removed) = checked {
            self.reject_pending(removed);
        }
    }
}
