//! The first membership of a cluster, and the id that follows from it.

use bytes::Buf as _;
use sha2::{Digest as _, Sha256};

use crate::common::id::{ClusterId, NodeId};
use crate::membership::{Member, Membership, Role};

/// Returns an error if `members` cannot form a cluster. `own_id` is the id of this server.
pub(crate) fn check_first_members(members: &[Member], own_id: NodeId) -> Result<(), &'static str> {
    if !members.iter().any(|member| member.id == own_id && member.role == Role::Voter) {
        return Err("this server must be one of the first voters");
    }

    for (position, member) in members.iter().enumerate() {
        let has_duplicate = members[..position].iter().any(|earlier| {
            member.id.to_raft() == earlier.id.to_raft()
                || member.address == earlier.address
                || member.has_name_of(earlier)
        });
        if has_duplicate {
            return Err("two of the first members share an id, an address or a name");
        }
    }

    if !members.iter().all(Member::is_valid) {
        return Err(
            "every member needs an address; names and addresses may have 1 KiB, metadata 4 KiB",
        );
    }
    if !Membership::first(members.iter().cloned()).fits_messages() {
        return Err("the members take more than 64 KiB with their names and addresses");
    }
    Ok(())
}

/// Returns the id of the cluster that is formed with this first membership and this token.
///
/// The id depends on nothing else, so that all founders form the same cluster. The length in front
/// of the membership separates it from the token.
pub(crate) fn cluster_of(membership: &Membership, token: impl AsRef<[u8]>) -> ClusterId {
    let membership = membership.encode();
    let hash = Sha256::new()
        .chain_update((membership.len() as u64).to_le_bytes())
        .chain_update(&membership)
        .chain_update(token)
        .finalize();

    let mut bytes = &hash[..];
    let high = bytes.get_u64();
    let low = bytes.get_u64();
    ClusterId::from_random(high, low)
}
