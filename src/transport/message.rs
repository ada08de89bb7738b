//! The messages that servers exchange. Their content is opaque to transports.
//!
//! `docs/formats.md` describes the encoding.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::codec::copied_len;
use super::request::{Request, Response};
use crate::common::codec::{Encoder, decode};
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::error::DecodeError;
use crate::storage::{Entry, SnapshotMeta};

/// A message from one server to another.
#[derive(Clone, PartialEq)]
pub struct Message {
    pub(crate) cluster: ClusterId,
    pub(crate) group: GroupId,
    pub(crate) from: NodeId,
    /// The address at which the sender can be reached.
    pub(crate) from_address: Arc<str>,
    /// `None` if every server at the receiver's address may process the message, as for requests to
    /// join.
    pub(crate) to: Option<NodeId>,
    pub(crate) body: MessageBody,
}

impl Message {
    /// Returns the cluster of the sender. The id is nil if the sender is uninitialized or does not
    /// disclose it.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the sender. A transport that authenticates peers must reject messages with a
    /// different sender.
    #[must_use]
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// Returns the receiver. `None` means that any server may process the message.
    #[must_use]
    pub fn to(&self) -> Option<NodeId> {
        self.to
    }

    /// Encodes the message as a list of parts. Long payloads are shared, not copied.
    #[must_use]
    pub fn encode(&self) -> Frame {
        let mut out = Encoder::with_capacity(copied_len(self));
        out.put(self);

        let (mut parts, last) = out.into_parts();
        if !last.is_empty() {
            parts.push(last);
        }
        Frame { parts }
    }

    /// Decodes a message. Payloads of 4 KiB or more share the memory of `frame`.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`] for invalid input. Never panics.
    pub fn decode(frame: Bytes) -> Result<Self, DecodeError> {
        decode(frame)
    }

    /// Creates a message that contains only `payload`, for tests of transports. Nodes drop it.
    #[must_use]
    pub fn probe(
        cluster: ClusterId,
        group: GroupId,
        from: NodeId,
        to: NodeId,
        payload: Bytes,
    ) -> Self {
        let body = MessageBody::Probe(payload);
        Self { cluster, group, from, from_address: Arc::from(""), to: Some(to), body }
    }

    /// Returns the Raft fields of the message, for tests, metrics and fault injection. Returns
    /// `None` for requests, responses and probes.
    #[must_use]
    pub fn summary(&self) -> Option<MessageSummary> {
        let raft = match &self.body {
            MessageBody::Raft(raft) => raft,
            MessageBody::Host(HostMessage { message: Some(message), .. }) => {
                return message.summary();
            }
            // The heartbeat of a `Host` counts as a Raft heartbeat, which transports must not
            // delay.
            MessageBody::Host(_) => {
                &RaftMessage { kind: RaftKind::Heartbeat, ..Default::default() }
            }
            _ => return None,
        };

        Some(MessageSummary {
            kind: raft.kind,
            term: raft.term,
            log_id: raft.log_id,
            last: raft.entries.last().map_or(raft.log_id, Entry::log_id),
            commit: raft.commit,
            reject: raft.reject,
        })
    }

    /// Returns the payload of a [`probe`](Self::probe), or `None` for other messages.
    #[must_use]
    pub fn probe_payload(&self) -> Option<&Bytes> {
        match &self.body {
            MessageBody::Probe(payload) => Some(payload),
            _ => None,
        }
    }
}

/// The Raft fields of a message, without payload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct MessageSummary {
    /// The kind of the message.
    pub kind: RaftKind,
    /// The term of the sender. In a pre-vote, the term of the planned election.
    pub term: u64,
    /// The entry before the first one in the message. In a response, the entry that it is about.
    pub log_id: LogId,
    /// The last entry in the message, or `log_id` if there are no entries.
    pub last: LogId,
    /// The commit index of the sender.
    pub commit: u64,
    /// `true` if the message is a response that rejects a request.
    pub reject: bool,
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}->", self.from)?;
        match self.to {
            Some(to) => write!(f, "{to} {:?}", self.body),
            None => write!(f, "? {:?}", self.body),
        }
    }
}

/// An encoded message.
#[derive(Clone, Debug, Default)]
#[expect(clippy::exhaustive_structs, reason = "transports write the parts one by one")]
pub struct Frame {
    /// The parts, to be written one after the other.
    pub parts: Vec<Bytes>,
}

impl Frame {
    /// Returns the total length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    /// Returns whether the frame has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns all parts as one buffer.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.parts.concat().into()
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MessageBody {
    Host(HostMessage),
    Probe(Bytes),
    Raft(RaftMessage),
    Request(Request),
    Response(Response),
}

/// What the servers of a [`Host`](crate::Host) send to each other, apart from the messages of the
/// group to which all of them belong.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HostMessage {
    /// Identifies this start of the sender's process.
    pub(crate) start: u64,
    /// Always 0. 0.1.5 reads this field, and wakes all its groups if the number rises.
    pub(crate) reserved: u64,
    /// A message of another group, or `None` in a heartbeat. It has no `from_address`, because the
    /// receiver uses the id of the server that has sent it.
    pub(crate) message: Option<Box<Message>>,
}

/// A message of the consensus engine, in kontiki's types.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct RaftMessage {
    pub(crate) kind: RaftKind,
    pub(crate) term: u64,
    /// The entry before `entries`. In a response, the entry that it is about.
    pub(crate) log_id: LogId,
    pub(crate) commit: u64,
    pub(crate) commit_term: u64,
    pub(crate) reject: bool,
    pub(crate) reject_hint: u64,
    pub(crate) request_snapshot: u64,
    pub(crate) context: Bytes,
    pub(crate) entries: Vec<Entry>,
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The position of the first byte of the snapshot that follows the message. The receiver has
    /// the bytes before it. `None` if the sender does not know what the receiver has.
    pub(crate) snapshot_from: Option<u64>,
}

impl fmt::Debug for RaftMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} t{} at {} c{}", self.kind, self.term, self.log_id, self.commit)?;
        if self.reject {
            write!(f, " reject")?;
        }
        if !self.entries.is_empty() {
            write!(f, " e{}", self.entries.len())?;
        }
        Ok(())
    }
}

/// The kinds of Raft messages. All other communication uses requests and responses.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum RaftKind {
    /// The leader's entries, if there are new ones, and its commit index.
    #[default]
    Append = 0,
    /// Response to an append.
    AppendResponse = 1,
    /// Heartbeat of a leader.
    Heartbeat = 2,
    /// Response to a heartbeat.
    HeartbeatResponse = 3,
    /// Pre-vote request.
    PreVote = 4,
    /// Pre-vote response.
    PreVoteResponse = 5,
    /// The header of a snapshot.
    Snapshot = 6,
    /// Requests that the target of a leadership transfer starts an election immediately.
    TimeoutNow = 7,
    /// Vote request.
    Vote = 8,
    /// Vote response.
    VoteResponse = 9,
}

impl RaftKind {
    /// All kinds, indexed by their tag on the wire.
    pub(super) const ALL: [Self; 10] = [
        Self::Append,
        Self::AppendResponse,
        Self::Heartbeat,
        Self::HeartbeatResponse,
        Self::PreVote,
        Self::PreVoteResponse,
        Self::Snapshot,
        Self::TimeoutNow,
        Self::Vote,
        Self::VoteResponse,
    ];
}
