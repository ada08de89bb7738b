//! Requests that servers send each other, and their responses. The numbers in the tables are the
//! first bytes on the wire, and must never change.

use bytes::Bytes;

use super::layouts::{AtLeast, Nested, Payloads, Proof, Proposed};
use crate::common::codec::{Encoder, Field, fields, read, tagged_enum, variants};
use crate::common::id::{ClusterId, LogId, NodeId};
use crate::common::position::{Positions, Run};
use crate::common::version::Version;
use crate::error::{DecodeError, Removed};
use crate::membership::{Change, ChangeOptions, Member};
use crate::storage::EntryKind;

/// Declares [`RequestBody`] with its encoding. Each row has a number and the [`Properties`].
macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        [$number:tt, since $since:literal, $route:ident, $delivery:ident]
        $variant:ident $({ $($fields:tt)+ })?,
    )+) => {
        tagged_enum! { RequestBody, "request" {
            $($(#[$doc])* [$number] $variant $({ $($fields)+ })?,)+
        }}

        $(const _: () = assert!(
            matches!(Route::$route, Route::MemberToLeader)
                || matches!(Delivery::$delivery, Delivery::Idempotent),
            "only the requests of members are deduplicated"
        );)+

        impl RequestBody {
            pub(crate) fn properties(&self) -> Properties {
                match self {$(
                    Self::$variant { .. } => Properties {
                        since: $since,
                        route: Route::$route,
                        delivery: Delivery::$delivery,
                    },
                )+}
            }
        }
    };
}

requests! {
    /// Appends commands, or internal entries of the library.
    [0, since 1, MemberToLeader, AtMostOnce]
    Propose { kind: EntryKind as Proposed, commands: Vec<Bytes> as Payloads },

    /// Requests the index for a linearizable read.
    [1, since 1, MemberToLeader, Idempotent]
    ReadIndex,

    /// Changes the membership.
    [2, since 1, MemberToLeader, AtMostOnce]
    Change { options: ChangeOptions, change: Change as Nested },

    /// Transfers the leadership.
    [3, since 1, MemberToLeader, AtMostOnce]
    Transfer { to: NodeId },

    /// Adds the sender to the cluster.
    [4, since 1, AnyToLeader, Idempotent]
    Join { member: Member as Nested, proof: Option<Proof> },

    /// Requests the receiver's id, list of addresses and cluster.
    [5, since 1, AnyToAny, Idempotent]
    Discover { sender: Member as Nested, proof: Option<Proof> },

    /// Requests the progress of all members.
    [6, since 1, MemberToLeader, Idempotent]
    Progress,
}

tagged_enum! {
    /// The result of a successful request. The numbers are below [`FIRST_REJECTION`].
    Reply, "response" {
        /// The leader has appended the commands to its log, each with its own entry, starting at
        /// the index `first`. They are not committed yet.
        [0] Appended { first: LogId },
        /// A read is linearizable after this index has been applied.
        [1] ReadAt { index: u64 },
        /// The membership has changed. Contains the new membership, encoded.
        [2] Changed { membership: Bytes },
        [3] Transferred,
        /// The server has joined the cluster as a learner.
        [4] Joined { cluster: ClusterId },
        /// The encoded introduction of the server.
        [5] Introduced { introduction: Bytes },
        /// The encoded progress of all members.
        [6] Progress { progress: Bytes },
        /// Like `Appended`, but the positions need not be consecutive. Leaders send it from
        /// [`Version::BATCHES`] on.
        [7] Scattered { runs: Vec<Run> as AtLeast<RUN_BYTES> },
    }
}

/// How servers send and dispatch a kind of request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Properties {
    /// The first version of kontiki's data whose servers all know the request.
    pub(super) since: u32,
    pub(crate) route: Route,
    pub(super) delivery: Delivery,
}

impl Properties {
    /// Returns whether the request may be sent while this version is active in the cluster. A
    /// server of an older release would close the connection.
    pub(crate) fn is_known_in(self, active: Version) -> bool {
        // A server that has not joined yet has no active version.
        self.since <= active.max(Version::FIRST).kontiki
    }
}

/// Which servers may send a request, and which server executes it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Route {
    /// The receiver responds itself, even if neither server is part of a cluster.
    AnyToAny,
    /// Like `MemberToLeader`, but the sender need not be a member.
    AnyToLeader,
    /// A follower forwards the request, and the leader responds directly to the sender.
    MemberToLeader,
}

/// What a duplicate of a request would do. A transport may deliver a message twice, or much later.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Delivery {
    /// It would have a second effect, so the leader must recognize it, also after a restart.
    AtMostOnce,
    Idempotent,
}

/// A request to another server. It is sent once, without retry. The response may be lost.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Request {
    pub(crate) id: RequestId,
    /// The number of times that the request may still be forwarded.
    pub(crate) hops: u8,
    /// The term of the leader for which the request is meant, or 0 if the sender knows no leader.
    /// The leader of another term rejects the request, so a late duplicate has no effect.
    /// `src/core/short_reads.rs` requires that it is the sender's term at the time of sending.
    pub(crate) term: u64,
    /// The remaining time of the sender's timeout, in milliseconds.
    pub(crate) timeout_ms: u32,
    pub(crate) body: RequestBody,
}

impl Request {
    /// Returns whether the request would have an effect, but is meant for the leader of another
    /// term.
    ///
    /// A server that leads again after a restart does so in a new term. It therefore never executes
    /// a duplicate of an old request, although it has lost the list of accepted requests.
    pub(crate) fn is_outdated(&self, term: u64) -> bool {
        self.needs_deduplication() && self.term != term
    }

    /// Returns whether executing the request twice differs from executing it once.
    pub(crate) fn needs_deduplication(&self) -> bool {
        self.body.properties().delivery == Delivery::AtMostOnce
    }
}

/// Identifies a request: its sender, the start of the sender's process, and a number.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct RequestId {
    pub(crate) origin: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
}

#[cfg(test)]
impl RequestBody {
    /// Returns a request to append commands.
    pub(crate) fn commands(commands: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        let commands = commands.into_iter().map(Into::into).collect();
        Self::Propose { kind: EntryKind::Application, commands }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Response {
    pub(crate) id: RequestId,
    pub(crate) result: Result<Reply, Rejection>,
}

impl Reply {
    /// Returns the reply for commands that are in the log at these positions.
    ///
    /// After the beginning of batches, only a leader that does not know it sends `Appended`: a
    /// server can return to an earlier release while this change is not committed. Its indexes are
    /// no positions.
    pub(crate) fn appended(runs: Vec<Run>, positions: Positions) -> Self {
        if let [Run { first, .. }] = runs[..]
            && positions == Positions::default()
        {
            Self::Appended { first }
        } else {
            Self::Scattered { runs }
        }
    }
}

/// The reason why a request was rejected. All variants except `Unknown` guarantee that the request
/// had no effect.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Rejection {
    /// A membership or transfer error, encoded by the module that defines it.
    Operation {
        code: u8,
        detail: Bytes,
    },
    /// The commands have waited for too long at an overloaded leader, which has reached this limit.
    Expired {
        limit: usize,
    },
    /// The approval callback rejected a server that wants to join.
    NotApproved,
    NotLeader,
    /// The leader has reached this limit, in bytes or requests.
    Overloaded {
        limit: usize,
    },
    /// The sender was removed from the cluster.
    Removed(Removed),
    /// A backup is replacing the state.
    StateReplaced,
    /// A command exceeds the leader's limit.
    TooLarge {
        max_bytes: usize,
    },
    Unknown,
    /// A server that wants to join has not proved that it knows the secret.
    WrongSecret,
}

variants! { Rejection, "response" {
    [128] => Self::NotLeader,
    [129, limit] => Self::Overloaded { limit },
    [130] => Self::Unknown,
    [131, code, detail] => Self::Operation { code, detail },
    [132, index] => Self::Removed(Removed { index, by_autopilot: false }),
    [133] => Self::NotApproved,
    [134] => Self::WrongSecret,
    [135, max_bytes] => Self::TooLarge { max_bytes },
    [136] => Self::StateReplaced,
    [137, index] => Self::Removed(Removed { index, by_autopilot: true }),
    [138, limit] => Self::Expired { limit },
}}

fields! { Request { id, hops, term, timeout_ms, body } }
fields! { Response { id, result } }
fields! { RequestId { origin, incarnation, number } }

impl Field for Result<Reply, Rejection> {
    fn write(&self, out: &mut Encoder) {
        match self {
            Ok(reply) => reply.write(out),
            Err(rejection) => rejection.write(out),
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        match bytes.first() {
            Some(FIRST_REJECTION..) => read(bytes).map(Err),
            _ => read(bytes).map(Ok),
        }
    }
}

/// The length of an encoded [`Run`].
const RUN_BYTES: usize = 20;
/// The lowest tag of a [`Rejection`]. Lower tags belong to a [`Reply`].
const FIRST_REJECTION: u8 = 128;
