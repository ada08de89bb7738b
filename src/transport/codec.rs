//! The layout of messages. `docs/formats.md` describes it, and `request.rs` and `probe.rs` have the
//! tables of their contents.

use std::sync::Arc;

use bytes::Bytes;

use super::layouts::{AtLeast, COPY_BELOW, LENGTH_BYTES, write_payload};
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
            MessageBody::Raft(raft) => {
                out.put(&BODY_RAFT).put(raft);
            }
            MessageBody::Request(request) => {
                out.put(&BODY_REQUEST).put(request);
            }
            MessageBody::Response(response) => {
                out.put(&BODY_RESPONSE).put(response);
            }
            MessageBody::Probe(payload) => {
                out.put(&BODY_PROBE);
                write_payload(payload, out);
            }
            MessageBody::Host(HostMessage { start, reserved, message }) => {
                out.put(&BODY_HOST).put(start).put(reserved).put(&message.is_some());
                if let Some(message) = message {
                    message.write(out);
                }
            }
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        read_message(bytes, Nesting::Outer)
    }
}

/// Returns about the length of an encoded message, without the payloads that it shares.
pub(super) fn copied_len(message: &Message) -> usize {
    let body_len = match &message.body {
        MessageBody::Host(HostMessage { message: Some(inner), .. }) => copied_len(inner),
        MessageBody::Raft(raft) => {
            let entry_len = |entry: &Entry| Entry::HEAD_LEN + copied_payload_len(entry.payload());
            raft.context.len() + raft.entries.iter().map(entry_len).sum::<usize>()
        }
        MessageBody::Request(Request { body: RequestBody::Propose { commands, .. }, .. }) => {
            commands.iter().map(copied_payload_len).sum()
        }
        _ => 0,
    };
    FIXED_BYTES + message.from_address.len() + body_len
}

/// Returns the bytes that a payload adds to the buffer. A long payload adds only its length prefix.
fn copied_payload_len(payload: &Bytes) -> usize {
    if payload.len() < COPY_BELOW { LENGTH_BYTES + payload.len() } else { LENGTH_BYTES }
}

/// Whether a message is inside of a [`HostMessage`].
#[derive(Clone, Copy, PartialEq)]
enum Nesting {
    Inner,
    Outer,
}

/// Reads a message. A message inside of another one must not contain a third one.
fn read_message(bytes: &mut Bytes, nesting: Nesting) -> Result<Message, DecodeError> {
    read_version(bytes, VERSION)?;
    let cluster = read(bytes)?;
    let group = read(bytes)?;
    let from = read(bytes)?;
    let to = read(bytes)?;
    let from_address = read_address(bytes)?;

    let body = match read(bytes)? {
        BODY_RAFT => MessageBody::Raft(read(bytes)?),
        BODY_REQUEST => MessageBody::Request(read(bytes)?),
        BODY_RESPONSE => MessageBody::Response(read(bytes)?),
        BODY_PROBE => MessageBody::Probe(read(bytes)?),
        BODY_HOST if nesting == Nesting::Outer => MessageBody::Host(read_host_message(bytes)?),
        _ => return Err(invalid("kind of message")),
    };
    Ok(Message { cluster, group, from, from_address, to, body })
}

fn read_address(bytes: &mut Bytes) -> Result<Arc<str>, DecodeError> {
    let encoded: Bytes = read(bytes)?;
    let address = std::str::from_utf8(&encoded).map_err(|_| invalid("address"))?;
    // The messages of a `Host`'s groups have no address, and the default needs no allocation.
    Ok(if address.is_empty() { Arc::default() } else { address.into() })
}

fn read_host_message(bytes: &mut Bytes) -> Result<HostMessage, DecodeError> {
    let start = read(bytes)?;
    let reserved = read(bytes)?;
    let has_message: bool = read(bytes)?;
    let message =
        if has_message { Some(Box::new(read_message(bytes, Nesting::Inner)?)) } else { None };
    Ok(HostMessage { start, reserved, message })
}

impl Field for RaftMessage {
    fn write(&self, out: &mut Encoder) {
        let mut flags: u8 = 0;
        if self.reject {
            flags |= FLAG_REJECT;
        }
        if self.snapshot.is_some() {
            flags |= FLAG_SNAPSHOT;
        }

        out.put(&(self.kind as u8)).put(&flags).put(&self.term).put(&self.log_id);
        out.put(&self.commit).put(&self.commit_term).put(&self.reject_hint);
        out.put(&self.request_snapshot).put(&self.context).list(self.entries.iter());
        if let Some(snapshot) = &self.snapshot {
            out.put(snapshot).put(&self.snapshot_from);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let tag: u8 = read(bytes)?;
        let Some(&kind) = RaftKind::ALL.get(usize::from(tag)) else {
            return Err(invalid("kind of engine message"));
        };

        let flags: u8 = read(bytes)?;
        if flags & !(FLAG_REJECT | FLAG_SNAPSHOT) != 0 {
            return Err(invalid("flags"));
        }
        let has_snapshot = flags & FLAG_SNAPSHOT != 0;

        Ok(Self {
            kind,
            reject: flags & FLAG_REJECT != 0,
            term: read(bytes)?,
            log_id: read(bytes)?,
            commit: read(bytes)?,
            commit_term: read(bytes)?,
            reject_hint: read(bytes)?,
            request_snapshot: read(bytes)?,
            context: read(bytes)?,
            entries: Field::<AtLeast<MIN_ENTRY_BYTES>>::read(bytes)?,
            snapshot: if has_snapshot { Some(read(bytes)?) } else { None },
            snapshot_from: if has_snapshot { read(bytes)? } else { None },
        })
    }
}

impl Field for Entry {
    fn write(&self, out: &mut Encoder) {
        out.raw(&self.head());
        write_payload(self.payload(), out);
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
/// The length of an entry with an empty payload.
const MIN_ENTRY_BYTES: usize = Entry::HEAD_LEN + LENGTH_BYTES;

// The flags of a `RaftMessage`.
const FLAG_REJECT: u8 = 1;
const FLAG_SNAPSHOT: u8 = 2;

// The tags of the variants of `MessageBody`.
const BODY_RAFT: u8 = 0;
const BODY_REQUEST: u8 = 1;
const BODY_RESPONSE: u8 = 2;
const BODY_PROBE: u8 = 3;
const BODY_HOST: u8 = 4;
