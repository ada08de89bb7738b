//! Asks the server at an address for its id and its cluster, and limits what a response reveals.

use std::time::Instant;

use crate::common::id::NodeId;
use crate::driver::context::NodeContext;
use crate::driver::peers::request_kind::RequestKind;
use crate::membership::Membership;
use crate::transport::{Peer, RequestBody};

/// Sends a discovery request. Its result is later handled together with `round` and `address`.
pub(super) fn request_introduction(
    node: &mut NodeContext,
    round: u64,
    address: String,
    deadline: Instant,
) {
    let peer = Peer { id: None, address: address.clone() };
    let body = RequestBody::Discover { sender: node.env.member(), proof: None };
    // A server that cannot be reached now receives another request later.
    let _ = node.send_request(&peer, body, RequestKind::Discover { round, address }, deadline);
}

/// Removes the parts of a membership that the `sender` of a discovery request must not receive.
pub(super) fn redact_membership(node: &NodeContext, membership: &mut Membership, sender: NodeId) {
    // A late founder needs the whole initial membership. Of a later one, send only the
    // sender's entry, so that a stranger cannot direct large responses at any address.
    if !membership.is_first() {
        *membership = membership.only(sender);
    }

    // A server gives up its vote when it learns of its automatic removal, so hide the
    // removal until a quorum knows that it is committed.
    if node.shared.with_state(|state| state.withholds_removal(sender)) {
        membership.tombstones.clear();
    }
}

/// The round of the requests of a member, which belong to no search for a cluster.
pub(super) const NO_ROUND: u64 = 0;
