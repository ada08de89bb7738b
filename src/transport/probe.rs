//! Probes: short messages between members, which the consensus core does not see.
//!
//! A probe may be lost or duplicated, and nothing tracks a response. A server ignores an empty
//! probe and one that it cannot decode, so a new probe needs no new version of the cluster.

use std::time::Duration;

use bytes::Bytes;

use super::health::{Report, SurveyRequest};
use super::layouts::Appended;
use super::message::MessageBody;
use crate::common::codec::{
    Encoder, Field, Nanos, Rest, ZeroIsNone, conversions, decode, encode, fields, read, tagged_enum,
};
use crate::common::id::{GroupId, LogId, NodeId, RaftId};
use crate::common::tick::Tick;
use crate::error::DecodeError;
use crate::membership::LostDiskStep;

/// Declares [`Probe`] with one enum for each component of the driver, and their encoding. Each row
/// has:
///
/// - the first byte of the probe, which must never change;
/// - its [`Length`].
macro_rules! probes {
    ($($(#[$meta:meta])* $feature:ident($type:ident) {$(
        $(#[$doc:meta])*
        [$number:tt, $length:ident] $variant:ident $({ $($fields:tt)+ })?,
    )+})+) => {
        /// A decoded probe, by the component that handles it.
        #[derive(Clone, Debug, PartialEq)]
        pub(crate) enum Probe {
            $($feature($type),)+
        }

        impl Probe {
            /// Returns `None` if the probe is empty, unknown or invalid.
            pub(crate) fn decode(content: Bytes) -> Option<Self> {
                match *content.first()? {
                    $($($number => Length::$length.decode(content).map(Self::$feature),)+)+
                    _ => None,
                }
            }

            pub(crate) fn encode(&self) -> Bytes {
                match self {
                    $(Self::$feature(probe) => encode(probe),)+
                }
            }
        }

        $(
            tagged_enum! { $(#[$meta])* $type, "probe" {$(
                $(#[$doc])*
                [$number] $variant $({ $($fields)+ })?,
            )+}}

            impl From<$type> for MessageBody {
                fn from(probe: $type) -> Self {
                    Self::Probe(Probe::$feature(probe).encode())
                }
            }
        )+
    };
}

probes! {
    /// Tells autopilot that a server has not failed, so that it waits longer before a removal.
    Shutdown(ShutdownMessage) {
        /// To the leader: the sender shuts down.
        [1, Exact] Own,
        /// From the leader to the other voters: the member `id` shuts down.
        [4, Extensible] Member { id: NodeId },
    }

    /// Finds a successor for a leader whose state machine hangs. The response also shows that
    /// a voter is reachable.
    Applied(AppliedMessage) {
        /// Requests the last position that the receiver has applied.
        [2, Exact] Request,
        /// `sends_reports` must be `true`. Otherwise, 0.1.5 assumes that the sender does not know
        /// [`HealthMessage`], and counts its disk as healthy without a test.
        [3, Extensible] Response { applied: u64, sends_reports: bool as Appended },
    }

    /// Lets the replicas of an idle group agree to sleep. `number` identifies the attempt.
    Sleep(SleepMessage) {
        /// From the leader, whose `last` entry has the current term. The `failed` members need not
        /// agree.
        [5, Exact] Request { number: u64, last: LogId, failed: Vec<NodeId> as Rest },
        /// If the sender `agrees`, it sleeps now.
        [6, Extensible] Response { number: u64, agrees: bool as NotZero },
    }

    /// Confirms that the voter `old` is gone before a server without data replaces it. `asked_at`
    /// is the leader's tick at the request.
    Replacement(ReplacementMessage) {
        /// From the leader. The receiver shows the `step` in its status.
        [7, Extensible] Request { old: NodeId, asked_at: Tick, step: LostDiskStep },
        /// For how long the sender has received no message from `old`, and whether one of its
        /// replicas is unhealthy in a group that also has a replica on `old`.
        [8, Extensible] Response {
            old: NodeId, asked_at: Tick, silent_for: Duration as Nanos,
            has_failed_replica: bool as Appended,
        },
    }

    /// Checks that both servers of a pair use the same object of the witness.
    Witness(WitnessMessage) {
        /// From the leader, once in each election timeout. The receiver must look for the `nonce`
        /// in the object, if there is one.
        [9, Exact] Report {
            witness: RaftId, nonce: Option<u64> as ZeroIsNone, is_ready: bool,
        },
        /// The response, and the result of each read.
        [10, Exact] Found { witness: RaftId, is_found: bool },
    }

    /// Lets the other server of a pair test the store of the witness. `process` is the incarnation
    /// of the server that requests the test, and `number` counts its requests.
    StoreTest(TestMessage) {
        [11, Exact] Request { process: u64, number: u64 },
        /// Confirms the request. Without it, 0.1.5 counts a slow test as passed.
        [12, Exact] Received { process: u64, number: u64 },
        [13, Exact] Tested { process: u64, number: u64, result: Result<(), String> },
    }

    /// Connects the [companions](crate::Companion) of the members. A response has the random
    /// `number` of its query.
    Query(QueryMessage) {
        [14, Exact] Query { number: u64, content: Bytes as Rest },
        [15, Exact] Response { number: u64, content: Bytes as Rest },
    }

    /// Lets the leader accept only commands that a quorum can store.
    Space(SpaceMessage) {
        /// To the leader, with each heartbeat: the sender has no space for further commands, at
        /// least until its compaction ends. If needed, it can store `spare_bytes` nevertheless.
        /// `snapshot_bytes` is the size of its newest snapshot, or of a larger attempt that failed.
        [16, Extensible] Full {
            is_compacting: bool, spare_bytes: u64, snapshot_bytes: u64 as Appended,
        },
        /// To the leader: the sender has space again.
        [17, Extensible] Available,
        /// From a leader that accepts no commands: the receiver should use its spare bytes for the
        /// log up to the position `last`.
        [18, Extensible] Needed { last: LogId },
        /// To the leader: it should accept some commands despite full disks. It responds with a
        /// [`QueryMessage::Response`], which has the granted bytes.
        [27, Extensible] Cleanup { request: CleanupRequest },
        /// From the leader of a catalog to a full `Host` that lags behind: it may delete
        /// `replicas`.
        [28, Extensible] Discarded { replicas: Vec<NodeId> },
    }

    /// Feeds the model of health. Responses repeat the `stamp`, which is the time of the request.
    Health(HealthMessage) {
        /// Requests a report. The receiver must also run an fsync if `tests_disk` is set, and send
        /// a request to the members with the Raft ids `peers`.
        [19, Extensible] Request {
            stamp: u64, report: Report, tests_disk: bool, peers: Vec<RaftId>,
            has_corrupt_files: bool as Appended,
        },
        /// Sent at once, and again with `has_stored` after the fsync. A leader adds whether the
        /// disk of the receiver `is_outpaced`.
        [20, Extensible] Response {
            stamp: u64, report: Report, has_stored: bool, is_outpaced: bool,
            has_corrupt_files: bool as Appended,
        },
        /// One of the `peers` has responded.
        [21, Extensible] Reached { stamp: u64, peer: RaftId },
        /// From a leader that commits nothing, after each of its responses.
        [31, Extensible] Stalled { cause: String },
    }

    /// Lets another server run a check. The result is a [`QueryMessage::Response`].
    Check(CheckMessage) {
        /// To the leader, which responds with a survey.
        [22, Extensible] Survey { number: u64, request: SurveyRequest },
        /// To a `Host` with replicas of the `groups`: may `server` be stopped?
        [23, Extensible] Groups { number: u64, server: NodeId, groups: Vec<GroupId> },
    }

    /// Lets the voters elect a leader before the election timeout.
    Failover(FailoverMessage) {
        /// To the other voters.
        [24, Extensible] Vacancy { announcement: Announcement },
    }

    /// Finds forwarded commands whose response is lost. `process` is the incarnation of the
    /// follower, and `last` the number of its newest overdue request.
    Forwarding(ForwardingMessage) {
        /// To the leader.
        [25, Extensible] Request { process: u64, last: u64 },
        /// The sender will not respond to the requests before `first_queued` any more.
        [26, Extensible] Response { process: u64, last: u64, first_queued: u64 },
        /// To the leader: it should reject these requests if they are still queued, because most of
        /// their callers have left.
        [32, Extensible] Abandoned { process: u64, numbers: Vec<u64> },
    }

    /// Lets a follower learn that a quorum has stored the commit of a removal by autopilot.
    Removal(RemovalMessage) {
        /// To the leader.
        [33, Extensible] Request,
        /// The position of the newest membership whose commit a quorum has stored.
        [34, Extensible] Response { confirmed: u64 },
    }

    /// Lets a server whose state a quorum has outvoted receive the state of the leader.
    Healing(HealingMessage) {
        /// To the leader, once in each election timeout. After an offer, the sender waits for a
        /// state after the position `paused_at`.
        [29, Extensible] Request { paused_at: Option<u64> as ZeroIsNone },
        /// The response of a leader that has a confirmed state.
        [30, Extensible] Offer,
    }
}

/// Says that its sender has no leader in `term`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Announcement {
    pub(crate) term: u64,
    /// The last entry of its log, not a position.
    pub(crate) last: LogId,
    /// Whether it has evidence that the leader is gone. Otherwise, it has had none since its start.
    pub(crate) has_evidence: bool,
    /// Whether the vacancy has just begun, so that the sender may have ignored earlier messages.
    pub(crate) is_first: bool,
}

fields! { Announcement { term, last, has_evidence, is_first } }

/// The arguments of `Raft::allow_cleanup`, and the random `number` of that call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct CleanupRequest {
    pub(crate) number: u64,
    pub(crate) max_bytes: u64,
    pub(crate) duration: Duration,
}

impl CleanupRequest {
    pub(crate) const MAX_DURATION: Duration = Duration::from_secs(3600);
}

fields! { CleanupRequest { number, max_bytes, duration as Nanos } }

/// What a receiver does if bytes follow the last field of a probe.
enum Length {
    /// It ignores the probe.
    Exact,
    /// It ignores these bytes.
    Extensible,
}

impl Length {
    fn decode<T: Field>(self, mut content: Bytes) -> Option<T> {
        match self {
            Self::Exact => decode(content).ok(),
            Self::Extensible => read(&mut content).ok(),
        }
    }
}

/// The layout of a flag that is set by every byte except 0.
struct NotZero;
conversions! {
    bool as NotZero => u8 { |flag| u8::from(*flag), |byte| Ok(byte != 0) }
    Result<(), String> => (bool, String) {
        |result| (result.is_ok(), result.clone().err().unwrap_or_default()),
        |(is_ok, error)| Ok(if is_ok { Ok(()) } else { Err(error) }),
    }
}
