//! The layout of messages. `docs/formats.md` describes it.

use std::sync::Arc;

use bytes::Bytes;

use super::message::{HostMessage, Message, MessageBody, RaftKind, RaftMessage};
use super::request::{Proof, Rejection, Reply, Request, RequestBody, RequestId, Response};
use crate::common::codec::{
    Encoder, Field, conversions, decode, fields, invalid, read, read_count, read_version, variants,
};
use crate::common::id::NodeId;
use crate::common::position::Run;
use crate::error::{DecodeError, Removed};
use crate::membership::{Change, ChangeOptions, Member};
use crate::storage::{Entry, EntryKind, SnapshotMeta, copy_if_short};

impl Field for Message {
    fn write(&self, out: &mut Encoder) {
        out.put(&VERSION).put(&self.cluster).put(&self.group).put(&self.from).put(&self.to);
        out.count(self.from_address.len()).raw(self.from_address.as_bytes());
        match &self.body {
            MessageBody::Raft(raft) => raft.write(out.put(&BODY_RAFT)),
            MessageBody::Request(request) => request.write(out.put(&BODY_REQUEST)),
            MessageBody::Response(response) => response.write(out.put(&BODY_RESPONSE)),
            MessageBody::Probe(payload) => write_payload(payload, out.put(&BODY_PROBE)),
            MessageBody::Host(HostMessage { start, stops, message }) => {
                out.put(&BODY_HOST).put(start).put(stops).put(&message.is_some());
                message.iter().for_each(|message| message.write(out));
            }
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        read_message(bytes, true)
    }
}

/// Returns about the length of an encoded message, without the payloads that it shares.
pub(super) fn copied_len(message: &Message) -> usize {
    let payload = |payload: &Bytes| if payload.len() < COPY_BELOW { payload.len() } else { 0 };
    let body = match &message.body {
        MessageBody::Host(HostMessage { message: Some(message), .. }) => copied_len(message),
        MessageBody::Raft(raft) => {
            let entry = |entry: &Entry| Entry::HEAD_LEN + 4 + payload(entry.payload());
            raft.context.len() + raft.entries.iter().map(entry).sum::<usize>()
        }
        MessageBody::Request(Request { body: RequestBody::Propose { commands, .. }, .. }) => {
            commands.iter().map(|command| 4 + payload(command)).sum()
        }
        _ => 0,
    };
    FIXED_BYTES + message.from_address.len() + body
}

/// Reads a message. A message inside of another one must not contain a third one.
fn read_message(bytes: &mut Bytes, may_contain: bool) -> Result<Message, DecodeError> {
    read_version(bytes, VERSION)?;
    let (cluster, group, from, to) = (read(bytes)?, read(bytes)?, read(bytes)?, read(bytes)?);
    let address: Bytes = read(bytes)?;
    let from_address = match std::str::from_utf8(&address).map_err(|_| invalid("address"))? {
        // The messages of groups have none, and this needs no memory.
        "" => Arc::default(),
        address => address.into(),
    };
    let body = match read(bytes)? {
        BODY_RAFT => MessageBody::Raft(read(bytes)?),
        BODY_REQUEST => MessageBody::Request(read(bytes)?),
        BODY_RESPONSE => MessageBody::Response(read(bytes)?),
        BODY_PROBE => MessageBody::Probe(read(bytes)?),
        BODY_HOST if may_contain => {
            let (start, stops) = read(bytes)?;
            let message = read::<bool>(bytes)?.then(|| read_message(bytes, false).map(Box::new));
            MessageBody::Host(HostMessage { start, stops, message: message.transpose()? })
        }
        _ => return Err(invalid("kind of message")),
    };
    Ok(Message { cluster, group, from, from_address, to, body })
}

impl Field for RaftMessage {
    fn write(&self, out: &mut Encoder) {
        let flags = u8::from(self.reject) | (u8::from(self.snapshot.is_some()) << 1);
        out.put(&(self.kind as u8)).put(&flags).put(&self.term).put(&self.log_id);
        out.put(&self.commit).put(&self.commit_term).put(&self.reject_hint);
        out.put(&self.request_snapshot).put(&self.context).list(self.entries.iter());
        if let Some(snapshot) = &self.snapshot {
            out.put(snapshot).put(&self.snapshot_from);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let kind = RaftKind::ALL.get(usize::from(read::<u8>(bytes)?));
        let kind = *kind.ok_or_else(|| invalid("kind of engine message"))?;
        let flags @ 0..=3 = read::<u8>(bytes)? else { return Err(invalid("flags")) };
        let has_snapshot = flags & 2 != 0;
        Ok(Self {
            kind,
            reject: flags & 1 != 0,
            term: read(bytes)?,
            log_id: read(bytes)?,
            commit: read(bytes)?,
            commit_term: read(bytes)?,
            reject_hint: read(bytes)?,
            request_snapshot: read(bytes)?,
            context: read(bytes)?,
            entries: Field::<AtLeast<{ Entry::HEAD_LEN + 4 }>>::read(bytes)?,
            snapshot: if has_snapshot { Some(read(bytes)?) } else { None },
            snapshot_from: if has_snapshot { read(bytes)? } else { None },
        })
    }
}

impl Field for Entry {
    fn write(&self, out: &mut Encoder) {
        write_payload(self.payload(), out.raw(&self.head()));
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        if bytes.len() < Self::HEAD_LEN {
            return Err(DecodeError::Truncated);
        }
        let head = Self::decode(bytes.split_to(Self::HEAD_LEN)).map_err(|_| invalid("entry"))?;
        Ok(Self { data: copy_if_short(read(bytes)?), ..head })
    }
}

fields! { SnapshotMeta { log_id, size_bytes, system } }
fields! { Request { id, hops, term, timeout_ms, body } }
fields! { Response { id, result } }
fields! { RequestId { origin, incarnation, number } }
fields! { Run { first, count } }

variants! { RequestBody, "request" {
    [0, kind as Proposed, commands as Payloads] => Self::Propose { kind, commands },
    [1] => Self::ReadIndex,
    [2, options, change as Nested] => Self::Change { change, options },
    [3, to] => Self::Transfer { to },
    [4, member as Nested, proof] => Self::Join { member, proof },
    [5, sender as Nested, proof] => Self::Discover { sender, proof },
    [6] => Self::Progress,
}}

variants! { Result<Reply, Rejection>, "response" {
    [0, first] => Ok(Reply::Appended { first }),
    [1, index] => Ok(Reply::ReadAt { index }),
    [2, membership] => Ok(Reply::Changed { membership }),
    [3] => Ok(Reply::Transferred),
    [4, cluster] => Ok(Reply::Joined { cluster }),
    [5, introduction] => Ok(Reply::Introduced { introduction }),
    [6, progress] => Ok(Reply::Progress { progress }),
    [7, runs as AtLeast<20>] => Ok(Reply::Scattered { runs }),
    [128] => Err(Rejection::NotLeader),
    [129, limit] => Err(Rejection::Overloaded { limit }),
    [130] => Err(Rejection::Unknown),
    [131, code, detail] => Err(Rejection::Operation { code, detail }),
    [132, index] => Err(Rejection::Removed(Removed { index, by_autopilot: false })),
    [133] => Err(Rejection::NotApproved),
    [134] => Err(Rejection::WrongSecret),
    [135, max_bytes] => Err(Rejection::TooLarge { max_bytes }),
    [136] => Err(Rejection::StateReplaced),
    [137, index] => Err(Rejection::Removed(Removed { index, by_autopilot: true })),
    [138, limit] => Err(Rejection::Expired { limit }),
}}

/// The layout of a value after the length of its encoding.
struct Nested;
/// The layout that accepts only the kinds of entries that a server proposes.
struct Proposed;

conversions! {
    Change as Nested => Bytes { |change| change.encode(), |bytes| Self::decode(bytes) }
    Member as Nested => Bytes { |member| member.encode(), |bytes| decode(bytes) }
    EntryKind as Proposed => u8 {
        |kind| *kind as u8,
        |byte| Self::proposed_from_byte(byte).ok_or_else(|| invalid("kind of entry")),
    }
    // The leader itself sets the other options.
    ChangeOptions => (Option<u64>, (bool, bool)) {
        |options| (options.planned_on, (options.is_preview, options.is_forced)),
        |(planned_on, (is_preview, is_forced))| {
            Ok(Self { planned_on, is_preview, is_forced, ..Self::default() })
        },
    }
    Option<u64> => (bool, u64) {
        |number| (number.is_some(), number.unwrap_or_default()),
        |pair| match pair {
            (false, 0) => Ok(None),
            (true, number) => Ok(Some(number)),
            _ => Err(invalid("optional number")),
        },
    }
    Option<NodeId> => [u8; 16] {
        |id| id.map_or([0; 16], NodeId::to_bytes),
        |id| match id == [0; 16] {
            true => Ok(None),
            false => NodeId::from_bytes(id).map(Some).map_err(|_| invalid("receiver")),
        },
    }
    Option<Proof> => Bytes {
        |proof| proof.map_or_else(Bytes::new, Bytes::from_owner),
        |proof| match proof.is_empty() {
            true => Ok(None),
            false => proof[..].try_into().map(Some).map_err(|_| invalid("proof")),
        },
    }
}

/// The layout of a list whose elements have at least this length. It needs one allocation.
struct AtLeast<const BYTES: usize>;

impl<T: Field, const BYTES: usize> Field<AtLeast<BYTES>> for Vec<T> {
    fn write(&self, out: &mut Encoder) {
        out.list(self.iter());
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let count = read_count(bytes, BYTES)?;
        let mut items = Self::with_capacity(count);
        for _ in 0..count {
            items.push(read(bytes)?);
        }
        Ok(items)
    }
}

/// The layout of commands, of which only short ones are copied.
struct Payloads;

impl Field<Payloads> for Vec<Bytes> {
    fn write(&self, out: &mut Encoder) {
        out.count(self.len());
        self.iter().for_each(|payload| write_payload(payload, out));
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        (0..read_count(bytes, 4)?).map(|_| read(bytes).map(copy_if_short)).collect()
    }
}

fn write_payload(payload: &Bytes, out: &mut Encoder) {
    out.count(payload.len()).share(payload, COPY_BELOW);
}

const VERSION: u8 = 1;
/// At least the length of the fixed fields of frequent messages.
const FIXED_BYTES: usize = 136;
const BODY_RAFT: u8 = 0;
const BODY_REQUEST: u8 = 1;
const BODY_RESPONSE: u8 = 2;
const BODY_PROBE: u8 = 3;
const BODY_HOST: u8 = 4;
/// Payloads shorter than this are copied into the frame, because a separate part costs more.
const COPY_BELOW: usize = 1024;
