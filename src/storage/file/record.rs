//! Encodes a batch as a record with a checksum.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::common::codec::{self, DecodeError, Encoder, Field, fields};
use crate::storage::{Base, Entry, HardState, Identity, WriteBatch};

/// The payload of a record. It has several parts, so that large entries are not copied.
pub(crate) struct Payload {
    parts: Vec<Bytes>,
    len: usize,
}

impl Payload {
    pub(crate) fn new(out: Encoder) -> Self {
        let len = out.len();
        let (mut parts, last) = out.into_parts();
        parts.push(last);
        Self { parts, len }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }
}

/// The offset of a record in its segment, and its sequence number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct RecordPosition {
    pub(super) offset: usize,
    pub(super) sequence: u64,
}

/// The header of a record.
pub(super) struct RecordHead {
    payload_len: u32,
    checksum: u32,
    sequence: u64,
}

impl RecordHead {
    /// Parses the first [`RECORD_HEAD`] bytes, without verifying them.
    fn parse(mut bytes: &[u8]) -> Self {
        let payload_len = bytes.get_u32_le();
        let checksum = bytes.get_u32_le();
        let sequence = bytes.get_u64_le();
        Self { payload_len, checksum, sequence }
    }

    /// Returns the length of the record with its header and padding.
    pub(super) fn record_len(&self) -> u64 {
        framed_len(self.payload_len as usize)
    }
}

/// Returns whether the length of a batch can be represented in a record.
pub(super) fn fits(batch: &WriteBatch) -> bool {
    max_len(batch) <= u64::from(u32::MAX)
}

/// Returns the length of an encoded batch, rounded up.
pub(crate) fn max_len(batch: &WriteBatch) -> u64 {
    let entries: u64 = batch.entries.iter().map(|entry| entry_len(entry) as u64).sum();
    let bases = [&batch.reset_to, &batch.compact_to].into_iter().flatten();
    let bases: u64 = bases.map(|base| base.system.len() as u64).sum();
    entries + bases + MAX_HEAD_BYTES
}

/// Returns about the length of an encoded batch, without the payloads that it shares.
pub(crate) fn copied_len(batch: &WriteBatch) -> usize {
    let copied = |entry: &Entry| match entry.payload().len() {
        shared @ COPY_BELOW.. => entry_len(entry) - shared,
        _ => entry_len(entry),
    };
    batch.entries.iter().map(copied).sum::<usize>() + 2 * HardState::LEN
}

/// Encodes a batch that [`fits`].
pub(crate) fn encode(batch: &WriteBatch) -> Payload {
    let mut out = Encoder::with_capacity(copied_len(batch));
    put_batch(&mut out, batch);
    Payload::new(out)
}

/// Appends the encoding of a write batch to the payload of a log record. The caller must have
/// checked its length with [`fits`].
pub(crate) fn put_batch(out: &mut Encoder, batch: &WriteBatch) {
    // The first byte states which of the optional parts follow.
    let mut flags: u8 = 0;
    if batch.identity.is_some() {
        flags |= HAS_IDENTITY;
    }
    if batch.reset_to.is_some() {
        flags |= HAS_RESET;
    }
    if batch.compact_to.is_some() {
        flags |= HAS_COMPACT;
    }
    if batch.hard_state.is_some() {
        flags |= HAS_HARD_STATE;
    }
    out.put(&flags);

    if let Some(identity) = &batch.identity {
        out.put(identity);
    }
    for base in [&batch.reset_to, &batch.compact_to].into_iter().flatten() {
        // The entry after which the log now begins, and the encoded membership at that entry.
        out.put(&base.log_id).put(&base.system);
    }
    if let Some(hard_state) = &batch.hard_state {
        out.put(&hard_state.encode());
    }

    // The number of entries follows (`count` writes a `u32`). Each entry has its own length and
    // checksum, so that it can be read without its record.
    out.count(batch.entries.len());
    for entry in &batch.entries {
        let entry_header = entry.head();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&entry_header), entry.payload());
        out.count(entry.encoded_len()).put(&checksum);
        // Large payloads are referenced instead of copied.
        out.put(&entry_header).share(entry.payload(), COPY_BELOW);
    }
}

fields! { Identity { cluster, node, group } }

/// Decodes a batch. Returns `None` if the bytes are not a valid batch.
pub(super) fn decode(mut bytes: Bytes) -> Option<WriteBatch> {
    let batch = take_batch(&mut bytes)?;
    bytes.is_empty().then_some(batch)
}

/// Decodes the batch at the beginning of `bytes`, and removes it. Returns `None` if it is invalid.
pub(crate) fn take_batch(bytes: &mut Bytes) -> Option<WriteBatch> {
    // The first byte states which of the optional parts follow.
    let flags = bytes.try_get_u8().ok()?;
    if flags & !(HAS_IDENTITY | HAS_RESET | HAS_COMPACT | HAS_HARD_STATE) != 0 {
        return None;
    }

    // The `sync` flag is not stored, because every record is fsynced.
    let mut batch = WriteBatch { sync: true, ..WriteBatch::default() };
    if flags & HAS_IDENTITY != 0 {
        batch.identity = Some(codec::read(bytes).ok()?);
    }
    if flags & HAS_RESET != 0 {
        batch.reset_to = Some(take_base(bytes)?);
    }
    if flags & HAS_COMPACT != 0 {
        batch.compact_to = Some(take_base(bytes)?);
    }
    if flags & HAS_HARD_STATE != 0 {
        let state: [u8; HardState::LEN] = codec::read(bytes).ok()?;
        batch.hard_state = Some(HardState::decode(&state).ok()?);
    }

    // Each entry begins with its length and checksum (`ENTRY_HEAD` bytes), which the length
    // excludes. Only peek at the length, because `entry` verifies and decodes the whole frame.
    let entry_count = bytes.try_get_u32_le().ok()?;
    for _ in 0..entry_count {
        let encoded_len = u32::from_le_bytes(*bytes.first_chunk()?);
        let total_len = usize::try_from(encoded_len).ok()?.checked_add(ENTRY_HEAD)?;
        if total_len > bytes.len() {
            return None;
        }
        let framed = bytes.split_to(total_len);
        batch.entries.push(entry(framed)?);
    }

    Some(batch)
}

/// Decodes an entry that follows its length and checksum.
pub(super) fn entry(mut framed: Bytes) -> Option<Entry> {
    let len = usize::try_from(framed.try_get_u32_le().ok()?).ok()?;
    let checksum = framed.try_get_u32_le().ok()?;
    let valid = framed.len() == len && crc32c::crc32c(&framed) == checksum;
    if valid { Entry::decode(framed).ok() } else { None }
}

pub(crate) fn entry_len(entry: &Entry) -> usize {
    ENTRY_HEAD + entry.encoded_len()
}

/// Returns the offset of each entry of a batch that begins at `batch_at`.
pub(crate) fn entry_offsets(
    batch: &WriteBatch,
    batch_at: u64,
) -> impl Iterator<Item = (u64, &Entry)> {
    // Skip the parts that `put_batch` writes before the entries.
    let identity_len = if batch.identity.is_some() { IDENTITY_LEN } else { 0 };
    let bases = [&batch.reset_to, &batch.compact_to].into_iter().flatten();
    let bases_len: usize = bases.map(|base| BASE_HEAD + base.system.len()).sum();
    let hard_state_len = if batch.hard_state.is_some() { HardState::LEN } else { 0 };
    let head_len = FLAGS_LEN + identity_len + bases_len + hard_state_len + ENTRY_COUNT_LEN;

    let mut next_offset = batch_at + head_len as u64;
    batch.entries.iter().map(move |entry| {
        let offset = next_offset;
        next_offset += entry_len(entry) as u64;
        (offset, entry)
    })
}

/// Encodes a record of the segment `segment`: length, checksum, sequence number, payload, padding.
pub(crate) fn frame(payload: &Payload, segment: u64, sequence: u64) -> Vec<Bytes> {
    let len = u32::try_from(payload.len).expect("the length of the batch was checked");
    let checksum = checksum(len, segment, sequence, payload.parts.iter().map(|part| &part[..]));
    let mut head = BytesMut::with_capacity(RECORD_HEAD);
    head.put_u32_le(len);
    head.put_u32_le(checksum);
    head.put_u64_le(sequence);

    let padding = framed_len(payload.len) - (RECORD_HEAD + payload.len) as u64;
    let padding = usize::try_from(padding).expect("less than the alignment");

    let mut parts = vec![head.freeze()];
    parts.extend(payload.parts.iter().cloned());
    parts.push(Bytes::from_static(&[0; ALIGNMENT][..padding]));
    parts
}

/// Returns the length of a record with a payload of this length.
pub(super) fn framed_len(payload: usize) -> u64 {
    ((RECORD_HEAD + payload) as u64).next_multiple_of(ALIGNMENT as u64)
}

/// Reads the record at `offset` of a segment. Returns its sequence number and its payload, or
/// `None` if there is no valid record.
pub(super) fn read(segment: &Bytes, number: u64, offset: usize) -> Option<(u64, Bytes)> {
    let head = unverified_head(segment, offset)?;
    let payload = unverified_payload(segment, offset)?;

    let actual = checksum(head.payload_len, number, head.sequence, std::iter::once(&payload[..]));
    let valid = actual == head.checksum;
    valid.then_some((head.sequence, payload))
}

/// Returns the record header at `offset` without verifying it, or `None` if it is incomplete or
/// states an empty payload.
pub(super) fn unverified_head(segment: &Bytes, offset: usize) -> Option<RecordHead> {
    let head = RecordHead::parse(segment.get(offset..offset + RECORD_HEAD)?);
    (head.payload_len > 0).then_some(head)
}

/// Searches the segment file `number` for a valid record at or after `expected`, where recovery
/// could not continue. Such a record indicates corruption, because nothing follows a torn write.
///
/// Records have consecutive sequence numbers. `max_lost` is the number of records that may be
/// missing before `expected.offset`, in an earlier segment.
pub(super) fn find(
    segment: &Bytes,
    number: u64,
    expected: RecordPosition,
    max_lost: u64,
) -> Option<RecordPosition> {
    // If the sequence numbers began at 1 instead of a random value, a client can guess them, and
    // write a command whose bytes look like a valid record. In such a log, skip the inside of other
    // records, beginning with the torn record at `expected`.
    let is_forgeable = is_guessable(expected.sequence);
    let mut skipped = 0..0; // No offsets yet
    if is_forgeable && let Some(end) = torn_end(segment, number, expected) {
        // The offset at which the torn record begins is still searched.
        skipped = expected.offset + 1..end;
    }

    for offset in possible_offsets(segment, expected.offset) {
        if skipped.contains(&offset) {
            continue;
        }
        let Some(head) = unverified_head(segment, offset) else { continue };

        if head.sequence >= expected.sequence {
            // Test whether the sequence number is plausible before `read` verifies the checksum.
            let candidate = RecordPosition { offset, sequence: head.sequence };
            if can_follow(candidate, expected, max_lost) && read(segment, number, offset).is_some()
            {
                return Some(candidate);
            }
        } else if is_forgeable && is_recycled_record(segment, offset) {
            // An earlier use of this file has left an old record, which may also contain commands.
            skipped = offset..offset + head.record_len() as usize;
        }
    }

    None
}

/// Returns whether the bytes at `offset` decode as a record, which an earlier use of this recycled
/// file may have left.
///
/// The checksum of such a record covers the former segment number and cannot be verified. Its
/// entries have their own checksums, which decoding verifies.
fn is_recycled_record(segment: &Bytes, offset: usize) -> bool {
    unverified_payload(segment, offset).and_then(decode).is_some()
}

/// Returns whether the sequence number of `later` is plausible: since `expected`, it can have
/// advanced only by the records that fit in between, and by `max_lost` more. This rejects most
/// arbitrary bytes without computing a checksum.
fn can_follow(later: RecordPosition, expected: RecordPosition, max_lost: u64) -> bool {
    let max_between = max_lost + ((later.offset - expected.offset) / LEN_MIN) as u64;
    later.sequence - expected.sequence <= max_between
}

/// Returns the offsets from `from` on at which a record may begin.
fn possible_offsets(segment: &[u8], from: usize) -> impl Iterator<Item = usize> {
    let last = segment.len().saturating_sub(RECORD_HEAD);

    // No record begins with zeros, and most of a new segment consists of zeros.
    (from..=last)
        .step_by(ZEROS.len())
        .filter(move |&block| !segment[block..].starts_with(&ZEROS))
        .flat_map(|block| (block..block + ZEROS.len()).step_by(ALIGNMENT))
        .take_while(move |&offset| offset <= last)
}

/// Returns whether a client can guess the numbers of later records, because the log has begun at 1.
pub(super) fn is_guessable(sequence: u64) -> bool {
    sequence < MIN_RANDOM_SEQUENCE
}

/// Returns the number of the first record of a new log.
pub(super) fn first_sequence(random: u64) -> u64 {
    // The shift keeps the number far below the highest possible one.
    (random >> 2).max(MIN_RANDOM_SEQUENCE)
}

/// Returns the length of the `expected` record, if at least a part of it was written.
pub(super) fn incomplete_len(
    segment: &Bytes,
    number: u64,
    expected: RecordPosition,
) -> Option<u64> {
    let head = unverified_head(segment, expected.offset)?;
    if head.sequence != expected.sequence {
        // The sequence number itself may be the part that is missing.
        let payload = unverified_payload(segment, expected.offset)?;
        if !has_checksum(segment, number, expected, &payload) {
            return None;
        }
    }

    let available = (segment.len() - expected.offset) as u64;
    Some(head.record_len().min(available))
}

/// Returns the end of the `expected` record, if it is incomplete and its header can be trusted.
fn torn_end(segment: &Bytes, number: u64, expected: RecordPosition) -> Option<usize> {
    let head = unverified_head(segment, expected.offset)?;
    if head.sequence != expected.sequence {
        return None;
    }

    // If the batch is complete, only the length can be corrupt, and it could hide later records.
    let after_head = segment.slice(expected.offset + RECORD_HEAD..);
    let mut after_batch = after_head.clone();
    let batch = take_batch(&mut after_batch);
    let payload = &after_head[..after_head.len() - after_batch.len()];
    if batch.is_some() && has_checksum(segment, number, expected, payload) {
        return None;
    }

    let len = usize::try_from(head.record_len()).ok()?;
    let end = expected.offset.checked_add(len)?;
    (end <= segment.len()).then_some(end)
}

/// Returns the payload of the record at `offset`, without verifying it.
fn unverified_payload(segment: &Bytes, offset: usize) -> Option<Bytes> {
    let (head, rest) = segment.get(offset..)?.split_at_checked(RECORD_HEAD)?;
    let len = usize::try_from(RecordHead::parse(head).payload_len).ok()?;
    Some(segment.slice_ref(rest.get(..len)?))
}

/// Returns whether the header at `position` has the checksum of a record with this payload.
fn has_checksum(segment: &Bytes, number: u64, position: RecordPosition, payload: &[u8]) -> bool {
    let head = RecordHead::parse(&segment[position.offset..]);
    let Ok(len) = u32::try_from(payload.len()) else { return false };
    head.checksum == checksum(len, number, position.sequence, std::iter::once(payload))
}

/// Encodes the watermark, the number of the last record that is known to be fsynced.
pub(super) fn watermark(sequence: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(WATERMARK_LEN);
    bytes.put_u64_le(sequence);
    bytes.put_u32_le(crc32c::crc32c(&sequence.to_le_bytes()));
    bytes.freeze()
}

pub(super) fn read_watermark(mut bytes: Bytes) -> Option<u64> {
    let (sequence, checksum): (u64, u32) = codec::read(&mut bytes).ok()?;
    (checksum == crc32c::crc32c(&sequence.to_le_bytes())).then_some(sequence)
}

fn checksum<'a>(
    len: u32,
    segment: u64,
    sequence: u64,
    parts: impl Iterator<Item = &'a [u8]>,
) -> u32 {
    let sum = crc32c::crc32c(&len.to_le_bytes());
    let sum = crc32c::crc32c_append(sum, &segment.to_le_bytes());
    let sum = crc32c::crc32c_append(sum, &sequence.to_le_bytes());
    parts.fold(sum, crc32c::crc32c_append)
}

fn take_base(bytes: &mut Bytes) -> Option<Base> {
    let (log_id, system): (_, Bytes) = codec::read(bytes).ok()?;
    // Copied, because it is kept for a long time and would otherwise keep the whole segment in
    // memory.
    Some(Base { log_id, system: Bytes::copy_from_slice(&system) })
}

pub(crate) const RECORD_HEAD: usize = 16;
pub(super) const ENTRY_HEAD: usize = 8;
/// The length of the shortest record: header, flags, number of entries, padding.
pub(super) const LEN_MIN: usize = 24;
/// Records begin at multiples of this number of bytes.
pub(super) const ALIGNMENT: usize = 8;
pub(super) const WATERMARK_LEN: usize = 12;
/// No log that has begun at 1 reaches this number.
const MIN_RANDOM_SEQUENCE: u64 = 1 << 48;
static ZEROS: [u8; 4096] = [0; 4096];
/// More than the parts of a batch without its entries and bases.
const MAX_HEAD_BYTES: u64 = 1 << 10;
const FLAGS_LEN: usize = 1;
const IDENTITY_LEN: usize = 40;
/// The bytes of a base before its system state: term, index, and the length of this state.
const BASE_HEAD: usize = 20;
const ENTRY_COUNT_LEN: usize = 4;
/// Payloads of entries from this length on are shared with the record instead of copied.
const COPY_BELOW: usize = 4096;
const HAS_IDENTITY: u8 = 1;
const HAS_RESET: u8 = 2;
const HAS_COMPACT: u8 = 4;
const HAS_HARD_STATE: u8 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_after_zeros_is_found_at_every_offset() {
        let framed = frame(&encode(&WriteBatch::default()), 1, 7).concat();
        let mut segment = vec![0; 3 * ZEROS.len()];
        for at in (0..=segment.len() - framed.len()).step_by(ALIGNMENT) {
            segment[at..at + framed.len()].copy_from_slice(&framed);
            let bytes = Bytes::from(segment);
            let position = |offset| RecordPosition { offset, sequence: 7 };
            assert_eq!(find(&bytes, 1, position(0), 0), Some(position(at)));
            assert_eq!(find(&bytes, 1, position(at + ALIGNMENT), 0), None);
            segment = bytes.into();
            segment[at..at + framed.len()].fill(0);
        }
    }
}
