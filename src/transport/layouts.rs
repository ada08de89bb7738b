//! The encodings of single fields of messages.

use bytes::Bytes;

use crate::common::codec::{
    Encoder, Field, conversions, decode, fields, invalid, read, read_count,
};
use crate::common::id::{NodeId, RaftId};
use crate::common::position::Run;
use crate::error::DecodeError;
use crate::membership::{Change, ChangeOptions, Member};
use crate::storage::{EntryKind, copy_if_short};

/// The HMAC that proves that a joining server knows the secret.
pub(crate) type Proof = [u8; 32];

fields! { ChangeOptions { planned_on, is_preview, is_forced } }
fields! { Run { first, count } }

/// The layout of a value after the length of its encoding.
pub(super) struct Nested;
/// The layout that accepts only the kinds of entries that a server proposes.
pub(super) struct Proposed;

conversions! {
    Change as Nested => Bytes { |change| change.encode(), |bytes| Self::decode(bytes) }
    Member as Nested => Bytes { |member| member.encode(), |bytes| decode(bytes) }
    EntryKind as Proposed => u8 {
        |kind| *kind as u8,
        |byte| Self::proposed_from_byte(byte).ok_or_else(|| invalid("kind of entry")),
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
        |id| if id == [0; 16] {
            Ok(None)
        } else {
            NodeId::from_bytes(id).map(Some).map_err(|_| invalid("receiver"))
        },
    }
    Option<Proof> => Bytes {
        |proof| proof.map_or_else(Bytes::new, Bytes::from_owner),
        |proof| if proof.is_empty() {
            Ok(None)
        } else {
            proof[..].try_into().map(Some).map_err(|_| invalid("proof"))
        },
    }
}

/// The layout of a list whose elements have at least this length. It needs one allocation.
pub(super) struct AtLeast<const BYTES: usize>;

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
pub(super) struct Payloads;

impl Field<Payloads> for Vec<Bytes> {
    fn write(&self, out: &mut Encoder) {
        out.count(self.len());
        for payload in self {
            write_payload(payload, out);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let count = read_count(bytes, LENGTH_BYTES)?;
        (0..count).map(|_| read(bytes).map(copy_if_short)).collect()
    }
}

pub(super) fn write_payload(payload: &Bytes, out: &mut Encoder) {
    out.count(payload.len()).share(payload, COPY_BELOW);
}

/// Payloads shorter than this are copied into the frame, because a separate part costs more.
pub(super) const COPY_BELOW: usize = 1024;
/// The size of the length that precedes each payload.
pub(super) const LENGTH_BYTES: usize = 4;

/// The layout of a last field that earlier releases lack. Its default value is omitted.
pub(super) struct Appended;

impl Field<Appended> for bool {
    fn write(&self, out: &mut Encoder) {
        if *self {
            out.put(&1_u8);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(matches!(read::<u8>(bytes), Ok(1)))
    }
}

impl Field<Appended> for u64 {
    fn write(&self, out: &mut Encoder) {
        if *self > 0 {
            out.put(self);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(read::<Self>(bytes).unwrap_or(0))
    }
}

impl Field<Appended> for Vec<RaftId> {
    fn write(&self, out: &mut Encoder) {
        if !self.is_empty() {
            out.put(self);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        if bytes.is_empty() { Ok(Self::new()) } else { read(bytes) }
    }
}
