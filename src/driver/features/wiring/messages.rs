//! Passes calls of handles and messages of other servers to the features that they concern.

use std::time::Instant;

use super::joining::start_first_write;
use crate::common::id::NodeId;
use crate::driver::context::NodeContext;
use crate::driver::features::Features;
use crate::driver::features::comparison::offers::send_for_healing;
use crate::driver::features::events::FeatureCall;
use crate::driver::features::health::HealthExchange;
use crate::driver::plain::Plain;
use crate::transport::MessageBody;
use crate::transport::health::SurveyRequest;
use crate::transport::probe::{CheckMessage, HealingMessage, Probe, ShutdownMessage};

impl Features {
    pub(crate) fn handle_call(&mut self, plain: &mut Plain, call: FeatureCall, deadline: Instant) {
        let node = &mut plain.node;
        let own_id = node.env.id;
        match call {
            FeatureCall::AllowCleanup(request) => self.space.allow_cleanup(node, own_id, request),
            FeatureCall::Bootstrap { members, token, first, responder } => {
                let write = self.forming.bootstrap(node, members, &token, first, responder);
                start_first_write(plain, write);
            }
            FeatureCall::CheckUpload(responder) => self.restore.request_upload_check(responder),
            FeatureCall::Join { addresses, responder } => {
                self.forming.join(node, addresses, responder, deadline);
            }
            FeatureCall::Survey(number, request) => survey(plain, own_id, number, request),
            FeatureCall::TestPeer(series, responder) => {
                self.witness.peer_test.request(node, series, responder);
            }
        }
    }

    /// Notes a message of any kind from a server of this cluster.
    pub(crate) fn message_received(
        &mut self,
        node: &NodeContext,
        from: NodeId,
        body: &MessageBody,
    ) {
        self.leader_watch.handle_message(node, from.to_raft(), body);
    }

    pub(crate) fn handle_unreachable(&mut self, node: &mut NodeContext, peer: NodeId) {
        self.leader_watch.handle_unreachable(node, peer.to_raft());
    }

    pub(crate) fn handle_probe(&mut self, plain: &mut Plain, from: NodeId, probe: Probe) {
        let Plain { node, log, .. } = plain;
        match probe {
            Probe::Check(message) => handle_check_probe(plain, from, message),
            Probe::Failover(message) => node.handle_failover_message(from, &message),
            Probe::Healing(message) => self.handle_healing_message(plain, from, &message),
            Probe::Health(message) => {
                self.health.handle_message(node, from.to_raft(), message, log.disk_state(node.now));
            }
            Probe::Replacement(message) => self.replacements.handle_message(node, from, message),
            Probe::Shutdown(message) => self.handle_shutdown_probe(node, from, message),
            Probe::Sleep(message) => self.handle_sleep_message(plain, from, message),
            Probe::Space(message) => self.space.handle_message(node, from, message),
            Probe::StoreTest(message) => self.witness.peer_test.handle_message(node, from, message),
            Probe::Witness(message) => self.witness.sharing.handle_message(node, from, message),
            // The plain driver handles these.
            Probe::Applied(_) | Probe::Forwarding(_) | Probe::Query(_) | Probe::Removal(_) => {}
        }
    }

    fn handle_healing_message(
        &mut self,
        plain: &mut Plain,
        from: NodeId,
        message: &HealingMessage,
    ) {
        // No state can be sent during the upload of a backup, whose end heals all servers.
        let Plain { node, snapshots, .. } = plain;
        if self.restore.is_running() && node.core.is_leader() {
            return;
        }

        let must_apply = self.must_apply();
        if let Some(paused_at) = self.comparisons.handle_message(node, from, message, must_apply) {
            send_for_healing(node, snapshots, from.to_raft(), paused_at);
        }
    }

    /// Records that a member is shutting down: either the sender, or a member that it names.
    fn handle_shutdown_probe(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: ShutdownMessage,
    ) {
        match message {
            ShutdownMessage::Own => {
                node.core.observe().handle_shutdown(from.to_raft());
                self.autopilot.shutdown_announced(node, from);
                node.report_shutdown(from);
            }
            ShutdownMessage::Member { id } => {
                node.core.observe().handle_shutdown(id.to_raft());
                self.autopilot.shutdown_announced(node, id);
            }
        }
    }
}

/// Runs a health check for another server. Only members may request one.
fn handle_check_probe(plain: &mut Plain, from: NodeId, message: CheckMessage) {
    if plain.node.core.membership().member(from).is_none() {
        return;
    }

    match message {
        // Can these Raft groups of a multi-group server continue if `server` stops?
        CheckMessage::Groups { number, server, groups } => {
            if let Some(host) = plain.node.env.server.groups() {
                host.check_stop_for((from, number), server, groups);
            }
        }
        // How healthy are the members, as far as this server knows?
        CheckMessage::Survey { number, request } => {
            survey(plain, from, number, request);
        }
    }
}

/// Responds to the query `number` of `requester` with a report on the health of the members.
fn survey(plain: &mut Plain, requester: NodeId, number: u64, request: SurveyRequest) {
    let is_log_full = plain.snapshots.full_log(&plain.node).is_some();
    HealthExchange::survey(&mut plain.node, requester, number, request, is_log_full);
}
