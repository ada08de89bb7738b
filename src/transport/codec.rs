//! The layout of messages. `docs/formats.md` describes it, and `request.rs` and `probe.rs` have the
//! tables of their contents.

use std::sync::Arc;

use bytes::Bytes;

use super::layouts::{AtLeast, COPY_BELOW, write_payload};
use super::message::{HostMessage, Message, MessageBody, RaftKind, RaftMessage};
use super::request::{Request, RequestBody};
use crate::common::codec::{Encoder, Field, fields, invalid, read, read_version};
use crate::error::DecodeError;
use crate::storage::{Entry, SnapshotMeta, copy_if_short};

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

const VERSION: u8 = 1;
/// At least the length of the fixed fields of frequent messages.
const FIXED_BYTES: usize = 136;
const BODY_RAFT: u8 = 0;
const BODY_REQUEST: u8 = 1;
const BODY_RESPONSE: u8 = 2;
const BODY_PROBE: u8 = 3;
const BODY_HOST: u8 = 4;
