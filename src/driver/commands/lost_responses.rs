//! Finds out whether forwarded commands, or the response to them, were lost.
//!
//! The response travels on the leader's connection, whose failure the follower does not notice. A
//! timeout cannot tell such a loss from a busy leader or a slow link, where a second copy would do
//! harm. So the follower asks. Its probe follows the commands, and the answer follows their
//! response. If a transport reorders them, the only cost is a needless retry.

use super::Commands;
use super::forwarded::ForwardedRequest;
use crate::common::id::NodeId;
use crate::driver::context::NodeContext;
use crate::transport::probe::ForwardingMessage;
use crate::transport::{Rejection, RequestId};

/// Asks the leader about the commands whose response is overdue. Call this at each tick.
pub(crate) fn ask_leader(node: &mut NodeContext) {
    let last_overdue = node.requests.tick_forwarded(node.env.ticks.election);
    if let Some(last) = last_overdue
        && let Some(leader) = node.core.leader()
        && !node.core.is_leader()
    {
        let process = node.env.incarnation;
        node.send_probe_to(leader, ForwardingMessage::Request { process, last });

        // Otherwise, impatient clients that retry would multiply the load of a waiting leader.
        let numbers = node.requests.abandoned_up_to(last);
        if !numbers.is_empty() {
            node.send_probe_to(leader, ForwardingMessage::Abandoned { process, numbers });
        }
    }
}

impl Commands {
    /// Tells a follower which of its requests are still queued, or handles that answer.
    pub(in crate::driver) fn handle_message(
        &mut self,
        node: &mut NodeContext,
        from: NodeId,
        message: &ForwardingMessage,
    ) {
        match *message {
            ForwardingMessage::Abandoned { process, ref numbers } => {
                let is_abandoned = |request: &ForwardedRequest| {
                    let RequestId { origin, incarnation, number } = request.id;
                    (origin, incarnation) == (from, process)
                        && numbers.binary_search(&number).is_ok()
                };
                let limit = node.env.config.limits.max_forwarded_bytes.max();
                for id in self.forwarded.remove_if(is_abandoned) {
                    node.respond_to(id, Err(Rejection::Expired { limit }));
                }
            }
            ForwardingMessage::Request { process, last } => {
                let first_queued = self.forwarded.first_number(from, process).unwrap_or(u64::MAX);
                node.send_probe(from, ForwardingMessage::Response { process, last, first_queued });
            }
            ForwardingMessage::Response { process, last, first_queued } => {
                if process != node.env.incarnation {
                    return;
                }

                // Wait briefly for a response that this answer has overtaken.
                let deadline = node.now + node.env.config.tick;
                node.requests.handle_lost(from, last, first_queued, deadline);
            }
        }
    }
}
