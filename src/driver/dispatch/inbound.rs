//! Passes the messages of other servers to the core, or to the component that they concern.

use crate::common::id::NodeId;
use crate::driver::Driver;
use crate::driver::peers::inbound::Inbound;
use crate::driver::peers::request_kind::RequestKind;
use crate::driver::plain::Plain;
use crate::transport::probe::{AppliedMessage, Probe};
use crate::transport::{Message, MessageBody, RaftKind, RaftMessage, Response};

impl Driver {
    /// Handles an event of the transport.
    pub(in crate::driver) fn handle_inbound(&mut self, inbound: Inbound) {
        self.features.wake_for(&mut self.plain, &inbound);
        match inbound {
            Inbound::Gone(peer) => self.plain.node.core.handle_gone(peer.to_raft()),
            Inbound::Message(message) => self.handle_message(message),
            // The end of the turn rejects the pending requests.
            Inbound::Removed => {}
            Inbound::Snapshot { from, message, permit } => {
                let meta = message.snapshot.clone();
                self.plain.node.core.handle_snapshot(from.to_raft(), message);
                if self.plain.node.core.is_installing() {
                    self.plain.applying.keep_until_restored(permit);
                } else if let Some(meta) = meta {
                    self.features.snapshot_not_installed(&self.plain.node, meta, permit);
                }
            }
            Inbound::Unreachable(peer) => {
                self.plain.node.handle_unreachable(peer);
                self.features.handle_unreachable(&mut self.plain.node, peer);
            }
        }
    }

    /// Records that another server is alive, and passes its message to the Raft core or to the
    /// component that handles it.
    ///
    /// The inbox has already checked the cluster id. A server that has not joined yet sends a nil
    /// id, with which only the requests and responses for discovery and joining get this far.
    fn handle_message(&mut self, message: Message) {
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
            self.features.message_received(&self.plain.node, from, &message.body);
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
        let membership = self.plain.node.core.membership();
        let is_id_unambiguous =
            self.plain.node.network.note_sender(membership, message.from, &message.from_address);
        if !is_id_unambiguous {
            self.plain.node.shared.count(|counters| counters.misdirected += 1);
        }
        is_id_unambiguous
    }

    /// Passes a Raft message to the core. The appends of the leader get their order back first.
    fn handle_raft_message(&mut self, from: NodeId, raft: RaftMessage) {
        let core = &self.plain.node.core;
        let is_from_leader = core.leader() == Some(from.to_raft()) && raft.term == core.term();
        if raft.kind != RaftKind::Append || !is_from_leader {
            self.pass_to_core(from, raft);
            return;
        }

        let mut next = self.plain.early_appends.keep_if_early(&self.plain.node, raft);
        while let Some(append) = next {
            self.pass_to_core(from, append);
            next = self.plain.early_appends.take_fitting(&self.plain.node);
        }
    }

    /// Passes a Raft message to the core, without the entries for which the disk has no space.
    fn pass_to_core(&mut self, from: NodeId, mut raft: RaftMessage) {
        let entries = raft.entries.len();
        if entries > 0 {
            self.features.limit_append(&self.plain.node, &mut raft);
        }
        let is_shortened = raft.entries.len() < entries;

        if raft.kind == RaftKind::TimeoutNow {
            self.plain.node.reporter.leadership_received(from, raft.term);
        }
        self.plain.node.core.handle_message(from.to_raft(), raft);

        if is_shortened {
            self.plain.early_appends.stop_waiting(&self.plain.node);
        }
    }

    /// Tells the health model that a message has arrived. A response also proves a round trip.
    fn record_contact(&mut self, from: NodeId, body: &MessageBody) {
        // The core records Raft messages itself.
        if matches!(body, MessageBody::Raft(_)) {
            return;
        }

        self.plain.node.core.handle_heard(from.to_raft());
        if matches!(body, MessageBody::Response(_)) {
            self.plain.node.core.observe().handle_response(from.to_raft());
        }
    }

    /// Returns whether a server outside of the cluster may respond to a request. It must not be
    /// able to end the requests that were sent to members.
    fn may_outsider_respond(&self, from: NodeId, request_number: u64) -> bool {
        let is_uninitialized = self.plain.node.shared.local().cluster.is_nil();
        is_uninitialized
            || self.plain.node.requests.is_discovery(request_number)
            || self.features.has_contacted(from, request_number)
    }

    /// Passes a probe to the component that handles it. A probe is a one-way message outside of
    /// Raft. If it needs a response, that is another probe.
    fn handle_probe(&mut self, from: NodeId, probe: Probe) {
        let Plain { node, commands, .. } = &mut self.plain;
        match probe {
            Probe::Applied(message) => self.handle_applied_probe(from, message),
            Probe::Forwarding(message) => commands.handle_message(node, from, &message),
            Probe::Query(message) => node.handle_query_message(from, message),
            Probe::Removal(message) => node.handle_removal_message(from, &message),
            probe => self.features.handle_probe(&mut self.plain, from, probe),
        }
    }

    /// Handles a request for the applied index, or its response. A leader whose state machine hangs
    /// sends this request to the voters in order to find a successor.
    fn handle_applied_probe(&mut self, from: NodeId, message: AppliedMessage) {
        let Plain { node, leadership, .. } = &mut self.plain;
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

    /// Passes a response to the component that has sent the request.
    fn handle_response(&mut self, from: NodeId, response: Response) {
        // Ignore responses for another server, or for an earlier start of this process.
        let id = response.id;
        let env = &self.plain.node.env;
        if id.incarnation != env.incarnation || id.origin != env.id {
            return;
        }

        let is_claimed = self.features.claim_response(&mut self.plain, from, id.number);
        if !is_claimed {
            self.complete_request(from, response);
        }
    }

    /// Ends the pending request to which `response` belongs, and passes on its result.
    fn complete_request(&mut self, from: NodeId, response: Response) {
        let Plain { node, commands, reads, .. } = &mut self.plain;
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
                self.features.handle_introduction(&mut self.plain, round, &address, result);
            }
            // The commit index that this server must apply after a restart before it is ready.
            RequestKind::FirstCommit => node.reporter.catch_up.handle_response(&result),
            RequestKind::Join => {
                self.features.handle_join_response(&mut self.plain, id.number, result);
            }
            // A response to a proposal or a read may reveal that this server was removed.
            RequestKind::Propose { bundle, .. } => {
                if let Err(removed) = commands.handle_response(node, id.number, bundle, result) {
                    self.plain.reject_pending(removed);
                }
            }
            RequestKind::ReadIndex(round) => {
                if let Err(removed) = reads.handle_response(node, round, result) {
                    self.plain.reject_pending(removed);
                }
            }
        }
    }
}
