//! The first membership of a cluster, and the id that follows from it.

use bytes::Buf as _;
use sha2::{Digest as _, Sha256};

use crate::common::id::{ClusterId, NodeId};
use crate::membership::{Member, Membership, Role};

/// Returns an error if `members` cannot form a cluster. `me` is the id of this server.
pub(crate) fn check_first_members(members: &[Member], me: NodeId) -> Result<(), &'static str> {
    let voter = |member: &Member| member.role == Role::Voter;
    if !members.iter().any(|member| member.id == me && voter(member)) {
        return Err("this server must be one of the first voters");
    }
    let are_distinct = |a: &Member, b: &Member| {
        a.id.to_raft() != b.id.to_raft() && a.address != b.address && !a.has_name_of(b)
    };
    let mut numbered = members.iter().enumerate();
    if !numbered.all(|(n, a)| members[..n].iter().all(|b| are_distinct(a, b))) {
        return Err("two of the first members share an id, an address or a name");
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
    let mut hash = &hash[..];
    ClusterId::from_random(hash.get_u64(), hash.get_u64())
}
