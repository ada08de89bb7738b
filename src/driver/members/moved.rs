//! Finds members that run at another address than the one in the membership.

use crate::common::id::NodeId;
use crate::driver::context::NodeContext;

/// Returns whether a member still runs at the address in the membership.
pub(crate) fn locate(node: &NodeContext, id: NodeId) -> Location {
    let membership = node.core.membership();

    // This server knows its own address from its configuration.
    if id == node.env.id {
        let configured = &node.env.config.address;
        return match membership.member(id) {
            Some(entry) if !configured.is_empty() && entry.address != *configured => {
                Location::Moved
            }
            _ => Location::Known,
        };
    }

    let is_heard = node.core.health().is_heard(id.to_raft());
    if is_heard && node.network.peers.has_moved(membership, id) {
        Location::Moved
    } else if !is_heard && node.core.is_new_leader() {
        Location::Unknown
    } else {
        Location::Known
    }
}

/// Whether a member runs at the address in the membership, as far as this leader knows.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Location {
    /// It runs there, or does not respond.
    Known,
    /// It runs at another address.
    Moved,
    /// This leader is new, and has not heard of the member yet.
    Unknown,
}
