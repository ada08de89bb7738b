//! The errors of membership changes.

use super::Role;
use crate::common::id::NodeId;
use crate::common::version::UnsupportedVersion;
use crate::error::{NoLeader, Removed, StopReason};

/// The reason why the membership was not changed. All variants except [`Unknown`](Self::Unknown)
/// and [`Unconfirmed`](Self::Unconfirmed) guarantee that the request had no effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum MembershipError {
    /// The address belongs to another member.
    #[error(
        "address {address:?} belongs to member {id}; start each server with its own address; if \
         that member has lost its disk, `kontiki status` says whether it returns by itself; in a \
         cluster of two servers with a witness, run \
         `kontiki operator raft remove-witness --with-peer {id}`"
    )]
    AddressTaken {
        /// The address.
        address: String,
        /// The member that has this address.
        id: NodeId,
    },
    /// The member already has the requested role.
    #[error("member {id} is already a {role:?}")]
    AlreadyHasRole {
        /// The member.
        id: NodeId,
        /// Its role.
        role: Role,
    },
    /// The transport of the leader does not accept the new address of a member.
    #[error("{reason}")]
    BadAddress {
        /// The message of the transport.
        reason: String,
    },
    /// The address is empty, the name or address is longer than 1,024 bytes, or the metadata is
    /// longer than 4 KiB. Or a [target](crate::Change::SetTarget) contains a server twice.
    #[error(
        "the address of a member is empty, its name or address exceeds 1024 bytes, \
         its metadata exceeds 4096 bytes, or it is listed twice"
    )]
    BadMember,
    /// Another change is in progress. Retry later.
    #[error("another membership change is in progress")]
    InProgress,
    /// The change would leave no voter.
    #[error("the change would leave no voter")]
    LastVoter,
    /// No leader was found.
    #[error(transparent)]
    NoLeader(#[from] NoLeader),
    /// The name belongs to another member. With TLS, the name proves the identity of a server.
    #[error(
        "name {name:?} belongs to member {id}; start each server with its own name, \
         or remove that member if it has lost its data"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// The member that has this name.
        id: NodeId,
    },
    /// There is no member with this id.
    #[error("id {id} was not found in the membership")]
    NotFound {
        /// The id.
        id: NodeId,
    },
    /// After the change, the leader could not reach a quorum of the voters, and the cluster would
    /// accept no commands. [`Raft::force_membership_change`] makes the change anyway.
    ///
    /// [`Raft::force_membership_change`]: crate::Raft::force_membership_change
    #[error(
        "after the change, a quorum of the voters could not be reached; member {unreachable} does \
         not respond, or is unhealthy"
    )]
    WouldLoseQuorum {
        /// A voter that does not respond, store or apply, or does not reach the other voters.
        unreachable: NodeId,
    },
    /// The new voter has not acknowledged any entry of this leader yet. As a voter it could block
    /// commits. Retry later.
    #[error("member {id} has not acknowledged any entry yet")]
    NotReady {
        /// The member.
        id: NodeId,
    },
    /// This server was removed from the cluster.
    #[error(transparent)]
    Removed(#[from] Removed),
    /// The cluster cannot send its state to a new server, because the state cannot be written or
    /// read back.
    #[error("a new server cannot receive the state: {reason}")]
    StateNotSaved {
        /// The reason.
        reason: String,
    },
    /// The leader runs as a [single server](crate::Builder::single_server).
    #[error(
        "the leader runs as a single server, which accepts no other members; restart it with a \
         list of servers"
    )]
    SingleServer,
    /// The node has stopped.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// The membership has changed since the change was planned.
    #[error("the membership has changed; its index is now {now}; check the members, and try again")]
    Superseded {
        /// The index of the current membership.
        now: u64,
    },
    /// The encoded members, including names and addresses, would exceed 64 KiB.
    #[error("the members take more than 64 KiB with their names and addresses")]
    TooLarge,
    /// It is unknown whether the change took effect. Check the membership before you retry. Do not
    /// delete a removed server until a repeated removal returns [`NotFound`](Self::NotFound).
    #[error("the outcome of the membership change is unknown")]
    Unknown,
    /// The server that would be added, that has changed its entry, or that leads, runs an old
    /// release.
    #[error(transparent)]
    UnsupportedVersion(#[from] UnsupportedVersion),
    /// The server was removed earlier, or the first eight bytes of its id belong to another member.
    /// It needs a new id. A joining server with a random id [gets one](crate::StopReason::UsedId).
    #[error("id {id} was used before; a server that lost its log needs a new id")]
    UsedId {
        /// The id.
        id: NodeId,
    },
    /// The change of the voters is in force, but a quorum of the new voters may not know it yet.
    /// They would need the vote of a removed server if the leader failed now. Repeat the removal
    /// until it returns [`NotFound`](Self::NotFound), and only then delete the server.
    #[error(
        "the change is in force, but a quorum of the voters has not confirmed it; \
         do not delete a removed server yet, and repeat the request"
    )]
    Unconfirmed,
    /// A [witness](crate::guide::witness) would vote with more or fewer than two servers.
    #[error(
        "a witness needs exactly two servers with data; \
         replace a server in one step, or remove the witness with the same change"
    )]
    WitnessNeedsPair,
}
