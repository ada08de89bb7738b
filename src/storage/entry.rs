//! Entries of the log and the hard state.

use bytes::{Buf as _, Bytes};

use crate::common::id::{LogId, NodeId};

/// An entry of the log.
///
/// A store only needs its position ([`log_id`](Self::log_id)). It stores the
/// [`encode`](Self::encode)d bytes and returns them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    pub(crate) log_id: LogId,
    pub(crate) kind: EntryKind,
    /// The payload. For [`EntryKind::Change`], an encoded change record, which is empty for the
    /// entry that leaves a joint configuration.
    pub(crate) data: Bytes,
}

/// The type of an entry. The numbers are part of the log format and must not change. The type is
/// not part of the payload, so commands need not be copied for it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum EntryKind {
    Application = 0,
    Change = 1,
    /// An internal entry of the library, which `driver/internal_entry.rs` defines.
    System = 2,
    /// An entry without content, which each new leader appends first.
    Empty = 3,
    /// An application command with its id in a session.
    Session = 4,
    /// The envelope of a command; see [`Companion`](crate::Companion). It is always in a batch, so
    /// that earlier releases can read the log, and find the version that they do not support.
    Envelope = 5,
    /// Such an envelope with its id in a session.
    SessionEnvelope = 6,
}

impl EntryKind {
    fn from_byte(byte: u8) -> Option<Self> {
        let kinds = [Self::Application, Self::Change, Self::System, Self::Empty, Self::Session];
        kinds.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Decodes the kind of entries that a server proposes.
    pub(crate) fn proposed_from_byte(byte: u8) -> Option<Self> {
        let kinds =
            [Self::Application, Self::System, Self::Session, Self::Envelope, Self::SessionEnvelope];
        kinds.into_iter().find(|kind| *kind as u8 == byte)
    }

    pub(crate) fn is_command(self) -> bool {
        matches!(self, Self::Application | Self::Session) || self.is_envelope()
    }

    pub(crate) fn is_envelope(self) -> bool {
        matches!(self, Self::Envelope | Self::SessionEnvelope)
    }

    /// Returns whether a command of this kind begins with its id in a session.
    pub(crate) fn has_command_id(self) -> bool {
        matches!(self, Self::Session | Self::SessionEnvelope)
    }

    /// Returns the kind for the envelope of a command of this kind.
    pub(crate) fn as_envelope(self) -> Self {
        if self.has_command_id() { Self::SessionEnvelope } else { Self::Envelope }
    }
}

impl Entry {
    /// Creates an entry with an application command. Useful for testing a store.
    #[must_use]
    pub fn application(log_id: LogId, command: &[u8]) -> Self {
        Self { log_id, kind: EntryKind::Application, data: Bytes::copy_from_slice(command) }
    }

    /// Creates an entry that holds a membership change, for tests of log stores.
    #[must_use]
    pub fn change(log_id: LogId, record: &[u8]) -> Self {
        Self { log_id, kind: EntryKind::Change, data: Bytes::copy_from_slice(record) }
    }

    /// Returns the term and the index.
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.log_id
    }

    /// Returns whether the entry changes the membership. A store must return these entries when it
    /// recovers.
    #[must_use]
    pub fn is_change(&self) -> bool {
        self.kind == EntryKind::Change
    }

    /// Returns the length of the encoded entry in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        Self::HEAD_LEN + self.data.len()
    }

    /// Returns the first [`HEAD_LEN`](Self::HEAD_LEN) bytes of the encoded entry.
    /// [`payload`](Self::payload) returns the remaining bytes.
    #[must_use]
    pub fn head(&self) -> [u8; Self::HEAD_LEN] {
        let mut head = [0; Self::HEAD_LEN];
        head[..8].copy_from_slice(&self.log_id.term.to_le_bytes());
        head[8..16].copy_from_slice(&self.log_id.index.to_le_bytes());
        head[16] = self.kind as u8;
        head
    }

    /// Returns the encoded entry after its [`head`](Self::head), without copying it.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.data
    }

    /// Encodes the entry: term and index (little-endian `u64` each), kind (one byte), payload.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        [&self.head()[..], &self.data].concat().into()
    }

    /// Decodes an entry. A payload of 4 KiB or more shares the memory of `bytes`. A shorter one is
    /// copied, so that it does not keep the whole buffer in memory.
    ///
    /// # Errors
    ///
    /// Returns [`MalformedRecord`] if `bytes` is too short or contains an unknown kind or index 0.
    pub fn decode(mut bytes: Bytes) -> Result<Self, MalformedRecord> {
        if bytes.len() < Self::HEAD_LEN {
            return Err(MalformedRecord);
        }

        let data = bytes.split_off(Self::HEAD_LEN);
        let log_id = LogId { term: bytes.get_u64_le(), index: bytes.get_u64_le() };
        let kind = EntryKind::from_byte(bytes.get_u8()).ok_or(MalformedRecord)?;
        if log_id.index == 0 {
            return Err(MalformedRecord);
        }
        Ok(Self { log_id, kind, data: copy_if_short(data) })
    }

    /// The length of [`head`](Self::head) in bytes.
    pub const HEAD_LEN: usize = 17;
}

/// The Raft state that a server must not forget: its term, its vote in that term, and its commit
/// index.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct HardState {
    pub(crate) term: u64,
    /// The [`raft_id`](NodeId::raft_id) of the candidate, or 0.
    pub(crate) vote: u64,
    pub(crate) commit: u64,
}

impl HardState {
    /// Creates a hard state. Useful for testing a store.
    #[must_use]
    pub fn new(term: u64, vote: Option<NodeId>, commit: u64) -> Self {
        Self { term, vote: vote.map_or(0, NodeId::raft_id), commit }
    }

    /// Encodes the hard state: term, vote and commit index, little-endian `u64` each.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.term.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.vote.to_le_bytes());
        bytes[16..].copy_from_slice(&self.commit.to_le_bytes());
        bytes
    }

    /// Decodes a hard state.
    ///
    /// # Errors
    ///
    /// Returns [`MalformedRecord`] unless `bytes` has exactly [`LEN`](Self::LEN) bytes.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MalformedRecord> {
        if bytes.len() != Self::LEN {
            return Err(MalformedRecord);
        }

        let term = bytes.get_u64_le();
        let vote = bytes.get_u64_le();
        let commit = bytes.get_u64_le();
        Ok(Self { term, vote, commit })
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the commit index: the server knows that all entries up to it are committed.
    #[must_use]
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// The length of an encoded hard state in bytes.
    pub const LEN: usize = 24;
}

/// The error for bytes that are not a valid entry or hard state.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed record")]
#[expect(clippy::exhaustive_structs, reason = "it has no content")]
pub struct MalformedRecord;

/// Returns the first entries whose total size is at most `max_bytes`, but at least one.
pub(crate) fn take_bytes<T>(
    entries: impl Iterator<Item = T>,
    max_bytes: u64,
    size: impl Fn(&T) -> u64,
) -> impl Iterator<Item = T> {
    let mut bytes = 0;
    let mut is_first = true;
    entries.take_while(move |entry| {
        bytes += size(entry);
        let is_taken = is_first || bytes <= max_bytes;
        is_first = false;
        is_taken
    })
}

/// Copies a short payload. Otherwise, it would keep the received message or the log record in
/// memory. An application may keep a few short values for a long time.
pub(crate) fn copy_if_short(payload: Bytes) -> Bytes {
    if payload.len() < SHARED_FROM_BYTES { Bytes::copy_from_slice(&payload) } else { payload }
}

/// The minimum length of a payload that is not copied.
const SHARED_FROM_BYTES: usize = 4 << 10;
