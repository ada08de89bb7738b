//! Lets a follower find out when a server may learn that autopilot has removed it.
//!
//! That server then gives up its vote, so a quorum must have stored the commit of the removal. Only
//! the leader sees that.

use crate::common::id::NodeId;
use crate::common::tick::Tick;
use crate::driver::context::NodeContext;
use crate::driver::shared::node_state::NodeState;
use crate::transport::probe::RemovalMessage;

impl NodeContext {
    /// Asks the leader about an unconfirmed removal, once per heartbeat. Call this at each tick.
    pub(in crate::driver) fn ask_about_removals(&mut self) {
        let Some(leader) = self.core.leader().filter(|_| !self.core.is_leader()) else { return };
        let ticks = self.core.now() - Tick::START;
        let is_due = ticks.is_multiple_of(self.env.ticks.heartbeat as u64);
        if is_due && self.shared.with_state(NodeState::withholds_any_removal) {
            self.send_probe_to(leader, RemovalMessage::Request);
        }
    }

    pub(in crate::driver) fn handle_removal_message(
        &mut self,
        from: NodeId,
        message: &RemovalMessage,
    ) {
        if self.core.membership().member(from).is_none() {
            return;
        }

        match *message {
            RemovalMessage::Request => {
                let confirmed = self.shared.with_state(|node| node.confirmed_membership);
                self.send_probe(from, RemovalMessage::Response { confirmed });
            }
            RemovalMessage::Response { confirmed } => self.shared.status.publish(|node, _| {
                node.confirmed_membership = node.confirmed_membership.max(confirmed);
                false
            }),
        }
    }
}
