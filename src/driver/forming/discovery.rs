//! Asks the server at an address for its id and its cluster.

use std::time::Instant;

use crate::driver::context::NodeContext;
use crate::driver::messages::RequestKind;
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

/// The round of the requests of a member, which belong to no search for a cluster.
pub(super) const NO_ROUND: u64 = 0;
