//! Passes the messages of other servers to the core, or to the component that they concern.

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::messages::RequestKind;
use crate::transport::probe::{AppliedMessage, CheckMessage, Probe, ShutdownMessage};
use crate::transport::{Message, MessageBody, RaftKind, Response};

impl Driver {
    /// Records that another server is alive, and passes its message to the Raft core or to the
    /// component that handles it.
    ///
    /// The inbox has already checked the cluster id. A server that has not joined yet sends a nil
    /// id, with which only the requests and responses for discovery and joining get this far.
    pub(super) fn handle_message(&mut self, message: Message) {
        let from = message.from;

        // Remember the address of the sender only if it has the cluster id. Otherwise, an outsider
        // could claim the node id of a member, and would then receive that member's messages.
        let has_cluster_id = !message.cluster.is_nil();
        if has_cluster_id {
            let membership = self.node.core.membership();
            let is_id_unambiguous =
                self.node.network.note_sender(membership, from, &message.from_address);
            if !is_id_unambiguous {
                // Raft uses only a part of each node id, and would mistake this sender for a member
                // whose id has the same part. Drop the message.
                self.node.shared.count(|counters| counters.misdirected += 1);
                return;
            }
            self.record_contact(from, &message.body);
        }

        match message.body {
            // A multi-group server handles these messages itself, outside of this node.
            MessageBody::Host(_) => {}
            // A one-way message outside of Raft, such as a health report.
            MessageBody::Probe(content) => {
                if let Some(probe) = Probe::decode(content) {
                    self.handle_probe(from, probe);
                }
            }
            MessageBody::Raft(mut raft) => {
                // Drop the entries for which the disk has no space.
                if !raft.entries.is_empty() {
                    self.space.limit_append(&self.node, &mut raft);
                }
                if raft.kind == RaftKind::TimeoutNow {
                    self.node.reporter.leadership_received(from, raft.term);
                }
                self.node.core.handle_message(from.to_raft(), raft);
            }
            MessageBody::Request(request) => self.handle_request(from, request),
            MessageBody::Response(response) => {
                // An outsider must not be able to complete a request that was sent to a member.
                if has_cluster_id || self.may_outsider_respond(from, response.id.number) {
                    self.handle_response(from, response);
                }
            }
        }
    }

    /// Tells the health model that a message has arrived. A response also proves a round trip.
    fn record_contact(&mut self, from: NodeId, body: &MessageBody) {
        // The core records Raft messages itself.
        if matches!(body, MessageBody::Raft(_)) {
            return;
        }

        self.node.core.handle_heard(from.to_raft());
        if matches!(body, MessageBody::Response(_)) {
            self.node.core.observe().handle_response(from.to_raft());
        }
    }

    /// Returns whether a server outside of the cluster may respond to a request. It must not be
    /// able to end the requests that were sent to members.
    fn may_outsider_respond(&self, from: NodeId, request_number: u64) -> bool {
        let is_uninitialized = self.node.shared.local().cluster.is_nil();
        is_uninitialized
            || self.node.requests.is_discovery(request_number)
            || self.members.admission.has_contacted(from, request_number)
    }

    /// Passes a probe to the component that handles it. A probe is a one-way message outside of
    /// Raft. If it needs a response, that is another probe.
    fn handle_probe(&mut self, from: NodeId, probe: Probe) {
        let Self { node, health, leadership, log, members, witness, .. } = self;
        match probe {
            // A leader whose state machine hangs asks the voters how far they have applied the log,
            // in order to find a successor.
            Probe::Applied(AppliedMessage::Request) => {
                let applied = node.core.applied().index;
                node.send_probe(from, AppliedMessage::Response { applied, sends_reports: true });
            }
            Probe::Applied(AppliedMessage::Response { applied, sends_reports }) => {
                // Older releases send no health reports, so this response stands in for one.
                if !sends_reports {
                    health.handle_old_response(node, from.to_raft(), applied);
                }
                leadership.handle_applied(node, from, applied);
            }

            // Health checks, which only members may request.
            Probe::Check(_) if node.core.membership().member(from).is_none() => {}
            // Can these Raft groups of a multi-group server continue if `server` stops?
            Probe::Check(CheckMessage::Groups { number, server, groups }) => {
                if let Some(host) = node.env.server.groups() {
                    host.check_stop_for((from, number), server, groups);
                }
            }
            // How healthy are the members, as far as this server knows?
            Probe::Check(CheckMessage::Survey { number, request }) => {
                self.survey(from, number, request);
            }

            // The sender announces its own shutdown, or the shutdown of another member.
            Probe::Shutdown(ShutdownMessage::Own) => {
                node.core.observe().handle_shutdown(from.to_raft());
                members.autopilot.shutdown_announced(node, from);
                node.report_shutdown(from);
            }
            Probe::Shutdown(ShutdownMessage::Member { id }) => {
                node.core.observe().handle_shutdown(id.to_raft());
                members.autopilot.shutdown_announced(node, id);
            }

            // Each of the remaining probes belongs to the protocol of one component.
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
            Probe::Sleep(message) => self.handle_sleep_message(from, message),
            Probe::Space(message) => self.space.handle_message(node, from, message),
            Probe::StoreTest(message) => witness.peer_test.handle_message(node, from, message),
            Probe::Witness(message) => witness.handle_message(node, from, message),
        }
    }

    /// Passes a response to the component that has sent the request.
    fn handle_response(&mut self, from: NodeId, response: Response) {
        let Self { node, commands, forming, members, reads, .. } = self;
        let Response { id, result } = response;

        // Ignore responses for another server, or for an earlier start of this process.
        if id.incarnation != node.env.incarnation || id.origin != node.env.id {
            return;
        }

        // Before a leader admits a new server, it sends a request to test the server's address. Any
        // response proves that the server is reachable.
        if let Some(joiner) = members.admission.take_contacted(from, id.number) {
            let next = members.admit(node, joiner);
            self.pass(next);
            return;
        }

        // The request may have ended already, for example with a timeout.
        let Some(request) = node.requests.take(id.number) else { return };
        match request {
            RequestKind::Call(_) => request.respond(result),
            // While forming or joining a cluster, the response may let this server store which
            // cluster it belongs to. That is the "first write" here and for `Join`.
            RequestKind::Discover { round, address } => {
                let write = forming.handle_introduction(node, round, &address, result);
                self.start_first_write(write);
            }
            // The commit index that this server must apply after a restart before it is ready.
            RequestKind::FirstCommit => node.reporter.catch_up.handle_response(&result),
            RequestKind::Join => {
                let write = forming.handle_join_response(node, result);
                self.start_first_write(write);
            }
            RequestKind::Propose { bundle, .. } => {
                if let Err(removed) = commands.handle_response(node, id.number, bundle, result) {
                    self.reject_pending(removed);
                }
            }
            RequestKind::ReadIndex(round) => {
                if let Err(removed) = reads.handle_response(node, round, result) {
                    self.reject_pending(removed);
                }
            }
        }
    }
}
