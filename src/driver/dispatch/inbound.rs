//! Passes the messages of other servers to the core, or to the component that they concern.

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::peers::request_kind::RequestKind;
use crate::transport::probe::{AppliedMessage, CheckMessage, Probe, ShutdownMessage};
use crate::transport::{Message, MessageBody, RaftKind, RaftMessage, Response};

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
            let is_id_unambiguous = self.register_sender(&message);
            if !is_id_unambiguous {
                // Raft uses shortened ids, and would mistake the sender for a member.
                return;
            }
            self.record_contact(from, &message.body);
            self.leader_watch.handle_message(&self.node, from.to_raft(), &message.body);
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
            MessageBody::Raft(raft) => self.handle_raft_message(from, raft),
            MessageBody::Request(request) => self.handle_request(from, request),
            MessageBody::Response(response) => {
                // An outsider must not be able to complete a request that was sent to a member.
                if has_cluster_id || self.may_outsider_respond(from, response.id.number) {
                    self.handle_response(from, response);
                }
            }
        }
    }

    /// Remembers the address of the sender. Returns `false` if its message must be dropped: Raft
    /// uses only a part of each node id, and would mistake the sender for a member whose id has the
    /// same part.
    fn register_sender(&mut self, message: &Message) -> bool {
        let membership = self.node.core.membership();
        let is_id_unambiguous =
            self.node.network.note_sender(membership, message.from, &message.from_address);
        if !is_id_unambiguous {
            self.node.shared.count(|counters| counters.misdirected += 1);
        }
        is_id_unambiguous
    }

    /// Passes a Raft message to the core. The appends of the leader get their order back first.
    fn handle_raft_message(&mut self, from: NodeId, raft: RaftMessage) {
        let core = &self.node.core;
        let is_from_leader = core.leader() == Some(from.to_raft()) && raft.term == core.term();
        if raft.kind != RaftKind::Append || !is_from_leader {
            self.pass_to_core(from, raft);
            return;
        }

        let mut next = self.early_appends.keep_if_early(&self.node, raft);
        while let Some(append) = next {
            self.pass_to_core(from, append);
            next = self.early_appends.take_fitting(&self.node);
        }
    }

    /// Passes a Raft message to the core, without the entries for which the disk has no space.
    fn pass_to_core(&mut self, from: NodeId, mut raft: RaftMessage) {
        let entries = raft.entries.len();
        if entries > 0 {
            self.space.limit_append(&self.node, &mut raft);
        }
        let is_shortened = raft.entries.len() < entries;

        if raft.kind == RaftKind::TimeoutNow {
            self.node.reporter.leadership_received(from, raft.term);
        }
        self.node.core.handle_message(from.to_raft(), raft);

        if is_shortened {
            self.early_appends.stop_waiting(&self.node);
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
        let Self { node, health, log, members, witness, .. } = self;
        match probe {
            Probe::Applied(message) => self.handle_applied_probe(from, message),
            Probe::Check(message) => self.handle_check_probe(from, message),
            Probe::Shutdown(message) => self.handle_shutdown_probe(from, message),
            Probe::Failover(message) => node.handle_failover_message(from, &message),
            Probe::Forwarding(message) => self.commands.handle_message(node, from, &message),
            Probe::Healing(message) => self.handle_healing_message(from, &message),
            Probe::Health(message) => {
                health.handle_message(node, from.to_raft(), message, log.disk_state(node.now));
            }
            Probe::Removal(message) => node.handle_removal_message(from, &message),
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

    /// Handles a request for the applied index, or its response. A leader whose state machine hangs
    /// sends this request to the voters in order to find a successor.
    fn handle_applied_probe(&mut self, from: NodeId, message: AppliedMessage) {
        let Self { node, leadership, .. } = self;
        match message {
            AppliedMessage::Request => {
                let applied = node.core.applied().index;
                node.send_probe(from, AppliedMessage::Response { applied, sends_reports: true });
            }
            AppliedMessage::Response { applied, .. } => {
                leadership.handle_applied(node, from, applied);
            }
        }
    }

    /// Runs a health check for another server. Only members may request one.
    fn handle_check_probe(&mut self, from: NodeId, message: CheckMessage) {
        if self.node.core.membership().member(from).is_none() {
            return;
        }

        match message {
            // Can these Raft groups of a multi-group server continue if `server` stops?
            CheckMessage::Groups { number, server, groups } => {
                if let Some(host) = self.node.env.server.groups() {
                    host.check_stop_for((from, number), server, groups);
                }
            }
            // How healthy are the members, as far as this server knows?
            CheckMessage::Survey { number, request } => {
                self.survey(from, number, request);
            }
        }
    }

    /// Records that a member is shutting down: either the sender, or a member that it names.
    fn handle_shutdown_probe(&mut self, from: NodeId, message: ShutdownMessage) {
        let Self { node, members, .. } = self;
        match message {
            ShutdownMessage::Own => {
                node.core.observe().handle_shutdown(from.to_raft());
                members.autopilot.shutdown_announced(node, from);
                node.report_shutdown(from);
            }
            ShutdownMessage::Member { id } => {
                node.core.observe().handle_shutdown(id.to_raft());
                members.autopilot.shutdown_announced(node, id);
            }
        }
    }

    /// Passes a response to the component that has sent the request.
    fn handle_response(&mut self, from: NodeId, response: Response) {
        let Self { node, members, .. } = self;
        let id = response.id;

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

        self.complete_request(from, response);
    }

    /// Ends the pending request to which `response` belongs, and passes on its result.
    fn complete_request(&mut self, from: NodeId, response: Response) {
        let Self { node, commands, forming, reads, .. } = self;
        let Response { id, result } = response;

        // The request may have ended already, for example with a timeout.
        let Some(request) = node.requests.take(id.number) else {
            if node.core.leader() == Some(from.to_raft()) {
                reads.handle_late_response();
            }
            return;
        };

        match request {
            RequestKind::Call(_) => request.respond(result),
            // A response to `Discover` or `Join` may let this server enter a cluster. Its first
            // write to disk then stores which cluster that is.
            RequestKind::Discover { round, address } => {
                let write = forming.handle_introduction(node, round, &address, result);
                self.start_first_write(write);
            }
            // The commit index that this server must apply after a restart before it is ready.
            RequestKind::FirstCommit => node.reporter.catch_up.handle_response(&result),
            RequestKind::Join => {
                let write = forming.handle_join_response(node, id.number, result);
                self.start_first_write(write);
            }
            // A response to a proposal or a read may reveal that this server was removed.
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
