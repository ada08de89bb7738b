//! Several commands in one entry of the log.
//!
//! Most of the CPU time of a small command depends on the number of entries. The leader
//! therefore combines the commands that are pending.
//!
//! A batch is an internal entry, not a new kind of entry. Earlier releases can then read the log,
//! and find the version that they do not support.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::common::position::{EntryIndex, Positions};
use crate::storage::{Entry, EntryKind};

/// The commands of an entry, which all have the same kind.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) kind: EntryKind,
    lengths: Bytes,
    commands: Bytes,
}

impl Batch {
    /// The size that a batch adds to a single command.
    pub(crate) const BYTES_AROUND_ONE: usize = HEAD_BYTES + LENGTH_BYTES;

    /// Encodes several commands of one `kind` as the content of a single log entry. `None` is the
    /// placeholder for a command that a disaster recovery has dropped, so that the other commands
    /// keep their positions in the log.
    pub(crate) fn encode<'a>(
        kind: EntryKind,
        commands: impl ExactSizeIterator<Item = Option<&'a Bytes>> + Clone,
    ) -> Bytes {
        let command_bytes: usize = commands.clone().flatten().map(Bytes::len).sum();
        let table_bytes = commands.len() * LENGTH_BYTES;
        let mut out = BytesMut::with_capacity(HEAD_BYTES + table_bytes + command_bytes);
        let to_u32 = |len: usize| u32::try_from(len).expect("commands are limited to 1 GiB");

        // The header is followed by a table of the lengths, and then by the commands.
        out.put_slice(&[TYPE, kind as u8]);
        out.put_u32_le(to_u32(commands.len()));
        for command in commands.clone() {
            let length = match command {
                Some(command) => to_u32(command.len()),
                None => DROPPED,
            };
            out.put_u32_le(length);
        }
        for command in commands.flatten() {
            out.put_slice(command);
        }
        out.freeze()
    }

    /// Returns how many of the first commands can share an entry of this size. Large ones do not,
    /// because they would be copied.
    pub(crate) fn first_of(commands: &[Bytes], max_bytes: u64) -> usize {
        let mut bytes = HEAD_BYTES;
        let mut count = 0;
        for command in commands.iter().take(Positions::PER_ENTRY as usize) {
            bytes += LENGTH_BYTES + command.len();
            if command.len() >= LONG_COMMAND_BYTES || bytes as u64 > max_bytes {
                break;
            }
            count += 1;
        }
        count
    }

    /// Returns the commands of an entry, or `None` if it is no valid batch. A batch has no effect
    /// at a position before batches were activated, because earlier releases would ignore it.
    pub(crate) fn of(entry: &Entry, positions: Positions) -> Option<Self> {
        let may_be_batch = positions.may_be_batch(EntryIndex(entry.log_id.index));
        if may_be_batch && entry.kind == EntryKind::System {
            Self::decode(&entry.data)
        } else {
            None
        }
    }

    /// Decodes a log entry that holds several commands. Returns `None` if `content` is not a valid
    /// batch.
    pub(crate) fn decode(content: &Bytes) -> Option<Self> {
        // The first byte tells a batch from other entries.
        if content.first() != Some(&TYPE) {
            return None;
        }

        // The header has the kind and the number of the commands. Each command needs one of the log
        // positions of its entry, which limits their number.
        let mut rest = content.slice(1..);
        let kind = EntryKind::proposed_from_byte(rest.try_get_u8().ok()?)?;
        let count = u64::from(rest.try_get_u32_le().ok()?);
        if !kind.is_command() || !(1..=Positions::PER_ENTRY).contains(&count) {
            return None;
        }

        // A table with the length of each command follows the header.
        let table_bytes = usize::try_from(count).ok()?.checked_mul(LENGTH_BYTES)?;
        if table_bytes > rest.len() {
            return None;
        }
        let lengths = rest.split_to(table_bytes);

        // The commands must fill the rest exactly. The length `DROPPED` marks a command that a
        // disaster recovery has removed, and that has no bytes.
        let (encoded_lengths, _) = lengths.as_chunks::<LENGTH_BYTES>();
        let command_bytes: u64 = encoded_lengths
            .iter()
            .map(|length| u32::from_le_bytes(*length))
            .filter(|length| *length != DROPPED)
            .map(u64::from)
            .sum();
        (command_bytes == rest.len() as u64).then_some(Self { kind, lengths, commands: rest })
    }

    /// Returns whether an internal entry has the type of a batch.
    pub(crate) fn has_type(content: &[u8]) -> bool {
        content.first() == Some(&TYPE)
    }

    /// Returns the number of commands in an internal entry. Entries that are no batches count as
    /// one.
    pub(crate) fn count(content: &[u8]) -> u64 {
        match content {
            &[TYPE, _, a, b, c, d, ..] => {
                u64::from(u32::from_le_bytes([a, b, c, d])).clamp(1, Positions::PER_ENTRY)
            }
            _ => 1,
        }
    }

    /// Returns the number of commands, including dropped ones.
    pub(crate) fn len(&self) -> usize {
        self.lengths.len() / LENGTH_BYTES
    }

    /// Returns the commands in order. `None` is a command that a recovery has dropped. The others
    /// share the memory of the entry.
    pub(crate) fn into_commands(mut self) -> impl Iterator<Item = Option<Bytes>> {
        std::iter::from_fn(move || {
            let length = self.lengths.try_get_u32_le().ok()?;
            if length == DROPPED {
                return Some(None);
            }
            Some(Some(self.commands.split_to(length as usize)))
        })
    }
}

/// The type of the internal entry (`src/driver/internal_entry.rs` has the others).
const TYPE: u8 = 9;
/// The length of a command that a recovery has dropped.
const DROPPED: u32 = u32::MAX;
const LENGTH_BYTES: usize = 4;
/// The type, the kind and the number of commands.
const HEAD_BYTES: usize = 6;
/// The size from which on a command has its own entry.
const LONG_COMMAND_BYTES: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(commands: &[Option<&'static str>]) -> Bytes {
        let commands: Vec<_> = commands.iter().map(|one| one.map(Bytes::from)).collect();
        Batch::encode(EntryKind::Session, commands.iter().map(Option::as_ref))
    }

    #[test]
    fn decoded_commands_are_the_same() {
        let content = batch(&[Some("a"), None, Some(""), Some("long")]);
        assert_eq!(
            content[..],
            *b"\x09\x04\x04\0\0\0\x01\0\0\0\xff\xff\xff\xff\0\0\0\0\x04\0\0\0along",
            "other releases read these bytes"
        );
        let decoded = Batch::decode(&content).unwrap();
        assert_eq!((decoded.kind, decoded.len()), (EntryKind::Session, 4));
        assert_eq!(Batch::count(&content), 4);
        let commands: Vec<_> = decoded.into_commands().collect();
        let expected = [Some("a"), None, Some(""), Some("long")].map(|one| one.map(Bytes::from));
        assert_eq!(commands, expected);
    }

    #[test]
    fn short_commands_share_an_entry() {
        let commands = [10, 0, 4 << 10, 1].map(|length| Bytes::from(vec![0; length]));
        assert_eq!(Batch::first_of(&commands, 1 << 20), 2);
        assert_eq!(Batch::first_of(&commands[2..], 1 << 20), 0);
        let size = Batch::encode(EntryKind::Application, commands[..2].iter().map(Some)).len();
        assert_eq!(Batch::first_of(&commands, size as u64), 2);
        assert_eq!(Batch::first_of(&commands, size as u64 - 1), 1);
        let many = vec![Bytes::new(); 5_000];
        assert_eq!(Batch::first_of(&many, 1 << 20), 4_096, "others would have no position");
    }

    #[test]
    fn invalid_content_is_no_batch() {
        let valid = batch(&[Some("a"), Some("bc")]);
        assert!(Batch::decode(&valid).is_some());
        for len in 0..valid.len() {
            assert!(Batch::decode(&valid.slice(..len)).is_none(), "{len}");
        }
        let changed = |at: usize, byte| {
            let mut content = valid.to_vec();
            content[at] = byte;
            Batch::decode(&content.into())
        };
        // Another type, an internal entry inside, too many commands, and a wrong length.
        for (at, byte) in [(0, 8), (1, 2), (1, 9), (2, 0), (3, 0x10), (4, 1), (6, 2)] {
            assert!(changed(at, byte).is_none(), "{byte} at {at}");
        }
        assert!(Batch::decode(&batch(&[])).is_none());
        assert_eq!(
            (Batch::count(b""), Batch::count(b"\x08"), Batch::count(&valid[..5])),
            (1, 1, 1)
        );
    }
}
