//! The content of the object of a witness, as `docs/formats.md` describes it.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::common::codec::{Encoder, Field, ZeroIsNone, decode, fields};
use crate::common::id::{ClusterId, LogId, RaftId};
use crate::error::DecodeError;

/// The whole state of a witness: its term, its vote, and which server's log stands for its own.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Record {
    /// Increases with each replacement, so that an old read or a restored copy is noticed.
    pub(crate) number: u64,
    /// Differs for each attempt to write. A tag may be a hash of the content, so a repeated content
    /// would let a delayed compare-and-swap succeed.
    pub(crate) nonce: u64,
    /// The term of the witness.
    pub(crate) term: u64,
    /// The server that the witness has voted for, or the leader that has written the record.
    /// `None` in the first record, and in the final one.
    pub(crate) server: Option<RaftId>,
    /// The last entry that the witness has for certain.
    pub(crate) end: LogId,
    /// Whether `server` may commit alone, so that the witness may have acknowledged entries after
    /// `end`.
    pub(crate) is_solo: bool,
}

fields! { Record { number, nonce, term, server as ZeroIsNone, end, is_solo } }

/// Identifies the object of one witness.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ObjectId {
    pub(crate) cluster: ClusterId,
    pub(crate) witness: RaftId,
}

impl Record {
    /// Returns whether the witness was removed, or the cluster was recovered from one server. Such
    /// a record is solo for nobody, so it grants no vote, and no server replaces it.
    pub(crate) fn is_final(&self) -> bool {
        self.is_solo && self.server.is_none()
    }

    /// Returns whether the record lets `server` commit alone.
    pub(super) fn is_solo_for(&self, server: RaftId) -> bool {
        self.is_solo && self.server == Some(server)
    }
}

impl ObjectId {
    pub(crate) fn name(self) -> String {
        format!("{}-{:016x}", hex(self.cluster), self.witness.0)
    }

    /// Returns the name of the object on which servers test the store.
    pub(crate) fn test_name(cluster: ClusterId) -> String {
        format!("{}-test", hex(cluster))
    }

    /// Returns the content of this object for a record.
    ///
    /// `written_at` is in seconds since 1970. It is only shown to operators.
    pub(crate) fn encode(self, record: &Record, written_at: u64) -> Bytes {
        let mut out = Encoder::default();
        out.raw(&self.head()).put(record).put(&written_at);
        let content = out.into_bytes();

        let digest = Sha256::digest(&content);
        [&content, &digest[..CHECKSUM_BYTES]].concat().into()
    }

    /// Returns the record and its time, unless the content is corrupt or belongs to another object.
    pub(crate) fn decode(self, content: &Bytes) -> Option<(Record, u64)> {
        let (checked, checksum) = content.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !Sha256::digest(checked).starts_with(checksum) {
            return None;
        }

        let fields = checked.strip_prefix(&self.head()[..])?;
        let (record, written_at): (Record, u64) = decode(content.slice_ref(fields)).ok()?;
        if record.number > MAX_COUNTER || record.term > MAX_COUNTER {
            return None;
        }
        Some((record, written_at))
    }

    /// Returns the bytes with which each content of this object begins.
    fn head(self) -> Vec<u8> {
        [MAGIC, &self.cluster.to_bytes(), &self.witness.0.to_le_bytes()].concat()
    }
}

fn hex(cluster: ClusterId) -> String {
    format!("{:032x}", u128::from_be_bytes(cluster.to_bytes()))
}

const MAGIC: &[u8] = b"KTKWITN1";
const CHECKSUM_BYTES: usize = 8;
/// The highest accepted number or term of a record. It can be incremented without overflow.
const MAX_COUNTER: u64 = u64::MAX >> 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_does_not_change_and_all_damage_is_found() {
        let id = ObjectId { cluster: ClusterId::from_bytes([1; 16]), witness: RaftId(2) };
        let end = LogId { term: 7, index: 8 };
        let record =
            Record { number: 3, nonce: 4, term: 5, server: Some(RaftId(6)), end, is_solo: true };
        let content = id.encode(&record, 9);
        let numbers = [2_u64, 3, 4, 5, 6, 7, 8].map(u64::to_le_bytes).concat();
        let expected = [&b"KTKWITN1"[..], &[1; 16], &numbers, &[1], &9_u64.to_le_bytes()].concat();
        assert_eq!(content, [&expected, &Sha256::digest(&expected)[..8]].concat());
        assert_eq!(id.name(), format!("{}-0000000000000002", "01".repeat(16)));
        assert_eq!(id.decode(&content), Some((record, 9)));

        assert_eq!(ObjectId { witness: RaftId(3), ..id }.decode(&content), None);
        assert_eq!(ObjectId { cluster: ClusterId::NIL, ..id }.decode(&content), None);
        for at in 0..content.len() {
            let mut damaged = content.to_vec();
            damaged[at] ^= 1;
            assert_eq!([id.decode(&damaged.into()), id.decode(&content.slice(..at))], [None; 2]);
        }
    }
}
