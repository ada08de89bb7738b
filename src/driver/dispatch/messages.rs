//! Passes the messages of other servers to the core, or to the feature that they concern.

use super::write_first;
use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::messages::RequestKind;
use crate::transport::probe::{AppliedMessage, CheckMessage, Probe, ShutdownMessage};
use crate::transport::{Message, MessageBody, RaftKind, Response};

impl Driver {
    pub(super) fn handle_message(&mut self, message: Message) {
        let from = message.from;
        // The address of a server that does not know the cluster is not remembered. Such a server
        // could use the id of a member, and would receive that member's messages.
        let is_member = !message.cluster.is_nil();
        let (network, membership) = (&mut self.node.network, self.node.core.membership());
        if is_member && !network.note_sender(membership, from, &message.from_address) {
            return self.node.shared.count(|counters| counters.misdirected += 1);
        }
        match &message.body {
            // The core records its own messages.
            MessageBody::Raft(_) => {}
            _ if !is_member => {}
            body => {
                self.node.core.handle_heard(from.to_raft());
                if matches!(body, MessageBody::Response(_)) {
                    self.node.core.observe().handle_response(from.to_raft());
                }
            }
        }
        match message.body {
            // The host has removed the messages that are not for this node.
            MessageBody::Host(_) => {}
            MessageBody::Probe(content) => {
                if let Some(probe) = Probe::decode(content) {
                    self.handle_probe(from, probe);
                }
            }
            MessageBody::Raft(mut raft) => {
                if !raft.entries.is_empty() {
                    self.space.limit_append(&self.node, &mut raft);
                }
                if raft.kind == RaftKind::TimeoutNow {
                    self.node.reporter.leadership_received(from, raft.term);
                }
                self.node.core.handle_message(from.to_raft(), raft);
            }
            MessageBody::Request(request) => self.handle_request(from, request),
            // An unknown host must not end other requests.
            MessageBody::Response(response)
                if is_member
                    || self.node.shared.local().cluster.is_nil()
                    || self.node.requests.is_discovery(response.id.number)
                    || self.members.admission.has_contacted(from, response.id.number) =>
            {
                self.handle_response(from, response);
            }
            MessageBody::Response(_) => {}
        }
    }

    fn handle_probe(&mut self, from: NodeId, probe: Probe) {
        let Self { node, health, leadership, log, members, witness, .. } = self;
        match probe {
            Probe::Applied(AppliedMessage::Request) => {
                let applied = node.core.applied().index;
                node.send_probe(from, AppliedMessage::Response { applied, sends_reports: true });
            }
            Probe::Applied(AppliedMessage::Response { applied, sends_reports }) => {
                if !sends_reports {
                    health.handle_old_response(node, from.to_raft(), applied);
                }
                leadership.handle_applied(node, from, applied);
            }
            Probe::Check(_) if node.core.membership().member(from).is_none() => {}
            Probe::Check(CheckMessage::Groups { number, server, groups }) => {
                if let Some(host) = node.env.server.groups() {
                    host.check_stop_for((from, number), server, groups);
                }
            }
            Probe::Check(CheckMessage::Survey { number, request }) => {
                self.survey(from, number, request);
            }
            Probe::Failover(message) => node.handle_failover_message(from, &message),
            Probe::Health(message) => {
                health.handle_message(node, from.to_raft(), message, log.disk_state(node.now));
            }
            Probe::Replacement(message) => {
                if let Some(response) = members.replacements.handle_message(node, from, message) {
                    node.send_probe(from, response);
                }
            }
            Probe::Query(message) => node.handle_query_message(from, message),
            Probe::Shutdown(ShutdownMessage::Own) => {
                node.core.observe().handle_shutdown(from.to_raft());
                members.autopilot.shutdown_announced(node, from);
                node.report_shutdown(from);
            }
            Probe::Shutdown(ShutdownMessage::Member { id }) => {
                node.core.observe().handle_shutdown(id.to_raft());
                members.autopilot.shutdown_announced(node, id);
            }
            Probe::Sleep(message) => self.handle_sleep_message(from, message),
            Probe::Space(message) => self.space.handle_message(node, from, message),
            Probe::StoreTest(message) => witness.peer_test.handle_message(node, from, message),
            Probe::Witness(message) => witness.handle_message(node, from, message),
        }
    }

    fn handle_response(&mut self, from: NodeId, Response { id, result }: Response) {
        let Self { node, commands, forming, log, machine, members, reads, .. } = self;
        if id.incarnation != node.env.incarnation || id.origin != node.env.id {
            return;
        }
        if let Some(joiner) = members.admission.take_contacted(from, id.number) {
            let next = members.admit(node, joiner);
            return self.pass(next);
        }
        let Some(request) = node.requests.take(id.number) else { return };
        let checked = match request {
            RequestKind::Call(_) => return request.respond(result),
            RequestKind::Discover { round, address } => {
                let write = forming.handle_introduction(node, round, &address, result);
                return write_first(write, log, machine);
            }
            RequestKind::FirstCommit => return node.reporter.catch_up.handle_response(&result),
            RequestKind::Join => {
                return write_first(forming.handle_join_response(node, result), log, machine);
            }
            RequestKind::Propose { bundle, .. } => {
                commands.handle_response(node, id.number, bundle, result)
            }
            RequestKind::ReadIndex(round) => reads.handle_response(node, round, result),
        };
        if let Err(removed) = checked {
            self.reject_pending(removed);
        }
    }
}
