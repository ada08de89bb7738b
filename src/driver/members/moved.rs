//! Finds members that run at another address than the one in the membership.

use crate::common::id::NodeId;
use crate::driver::turn::Turn;

/// Returns whether a member still runs at the address in the membership.
pub(super) fn locate(turn: &Turn, id: NodeId) -> Location {
    let membership = turn.core.membership();
    let address = membership.member(id).map(|member| &member.address);
    let own = &turn.env.config.address;
    if id == turn.env.id {
        return match address {
            Some(address) if !own.is_empty() && address != own => Location::Moved,
            _ => Location::Known,
        };
    }
    match turn.core.is_reachable(id.raft_id()) {
        true if turn.network.peers.has_moved(membership, id) => Location::Moved,
        false if turn.core.is_new_leader() => Location::Unknown,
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
