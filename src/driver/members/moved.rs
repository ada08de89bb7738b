//! Finds members that run at another address than the one in the membership.

use crate::common::id::NodeId;
use crate::driver::context::NodeContext;

/// Returns whether a member still runs at the address in the membership.
pub(super) fn locate(node: &NodeContext, id: NodeId) -> Location {
    let membership = node.core.membership();
    let address = membership.member(id).map(|member| &member.address);
    let own = &node.env.config.address;
    if id == node.env.id {
        return match address {
            Some(address) if !own.is_empty() && address != own => Location::Moved,
            _ => Location::Known,
        };
    }
    match node.core.health().is_heard(id.to_raft()) {
        true if node.network.peers.has_moved(membership, id) => Location::Moved,
        false if node.core.is_new_leader() => Location::Unknown,
        _ => Location::Known,
    }
}

/// Whether a member runs at the address in the membership, as far as this leader knows.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Location {
    /// It runs there, or does not respond.
    Known,
    /// It runs at another address.
    Moved,
    /// This leader is new, and has not heard of the member yet.
    Unknown,
}
