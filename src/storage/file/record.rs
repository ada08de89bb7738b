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

/// Adds a batch that [`fits`] to a payload.
pub(crate) fn put_batch(out: &mut Encoder, batch: &WriteBatch) {
    let flags = [
        (batch.identity.is_some(), HAS_IDENTITY),
        (batch.reset_to.is_some(), HAS_RESET),
        (batch.compact_to.is_some(), HAS_COMPACT),
        (batch.hard_state.is_some(), HAS_HARD_STATE),
    ];
    let flags = flags.iter().filter(|(has, _)| *has).fold(0, |flags, (_, flag)| flags | flag);
    out.put(&flags);
    batch.identity.iter().for_each(|identity| identity.write(out));
    for base in [&batch.reset_to, &batch.compact_to].into_iter().flatten() {
        out.put(&base.log_id).put(&base.system);
    }
    if let Some(hard_state) = &batch.hard_state {
        out.put(&hard_state.encode());
    }
    out.count(batch.entries.len());
    for entry in &batch.entries {
        let head = entry.head();
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), entry.payload());
        out.count(entry.encoded_len()).put(&checksum).put(&head).share(entry.payload(), COPY_BELOW);
    }
}

fields! { Identity { cluster, node, group } }

/// Decodes a batch. Returns `None` if the bytes are not a valid batch.
pub(super) fn decode(mut bytes: Bytes) -> Option<WriteBatch> {
    let batch = take_batch(&mut bytes)?;
    bytes.is_empty().then_some(batch)
}

/// Decodes the batch at the beginning of `bytes`, and removes it.
pub(crate) fn take_batch(bytes: &mut Bytes) -> Option<WriteBatch> {
    let flags = bytes.try_get_u8().ok()?;
    if flags & !(HAS_IDENTITY | HAS_RESET | HAS_COMPACT | HAS_HARD_STATE) != 0 {
        return None;
    }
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
    for _ in 0..bytes.try_get_u32_le().ok()? {
        let len = usize::try_from((&bytes[..]).try_get_u32_le().ok()?).ok()?;
        let len = len.checked_add(ENTRY_HEAD).filter(|len| *len <= bytes.len())?;
        batch.entries.push(entry(bytes.split_to(len))?);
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
    let identity = batch.identity.map_or(0, |_| 40);
    let bases = [&batch.reset_to, &batch.compact_to].into_iter().flatten();
    let bases: usize = bases.map(|base| 20 + base.system.len()).sum();
    let hard_state = batch.hard_state.map_or(0, |_| HardState::LEN);
    let head = 1 + identity + bases + hard_state + 4;
    let mut at = batch_at + head as u64;
    batch.entries.iter().map(move |entry| {
        let offset = at;
        at += entry_len(entry) as u64;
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
    let mut parts = vec![head.freeze()];
    parts.extend(payload.parts.iter().cloned());
    let padding = usize::try_from(padding).expect("less than the alignment");
    parts.push(Bytes::from_static(&[0; ALIGNMENT][..padding]));
    parts
}

/// Returns the length of a record with a payload of this length.
pub(super) fn framed_len(payload: usize) -> u64 {
    ((RECORD_HEAD + payload) as u64).next_multiple_of(ALIGNMENT as u64)
}

/// Reads the record at offset `at` of a segment. Returns its sequence number and its payload, or
/// `None` if there is no valid record.
pub(super) fn read(segment: &Bytes, number: u64, at: usize) -> Option<(u64, Bytes)> {
    let head = segment.get(at..at + RECORD_HEAD)?;
    let (len, found, sequence) = parse_head(head);
    let payload = at + RECORD_HEAD;
    let end = payload.checked_add(usize::try_from(len).ok()?)?;
    if len == 0 || end > segment.len() {
        return None;
    }
    let bytes = segment.slice(payload..end);
    let valid = checksum(len, number, sequence, std::iter::once(&bytes[..])) == found;
    valid.then_some((sequence, bytes))
}

/// Returns the sequence number and the length in the record header at `at`, without verifying them.
pub(super) fn unverified_head(segment: &Bytes, at: usize) -> Option<(u64, u64)> {
    let head = segment.get(at..at + RECORD_HEAD)?;
    let (len, _, sequence) = parse_head(head);
    (len > 0).then(|| (sequence, framed_len(len as usize)))
}

/// Finds the first valid record at or after `from`. Returns its offset and its sequence number.
///
/// The record at `from` should have the number `sequence`. Numbers are accepted up to the number of
/// records that fit in between, plus `lost`.
pub(super) fn find(
    segment: &Bytes,
    number: u64,
    from: usize,
    sequence: u64,
    lost: u64,
) -> Option<(usize, u64)> {
    let end = segment.len().saturating_sub(RECORD_HEAD);
    // No record begins with zeros, and most of a new segment consists of zeros.
    let blocks = (from..=end).step_by(ZEROS.len());
    let blocks = blocks.filter(|&block| !segment[block..].starts_with(&ZEROS));
    let locations = blocks.flat_map(|block| (block..block + ZEROS.len()).step_by(ALIGNMENT));
    // If a client can guess the numbers, whatever lies within another record is its content.
    let is_guessable = is_guessable(sequence);
    let mut content = from + 1..from;
    if is_guessable {
        content.end = torn_end(segment, number, from, sequence).unwrap_or(from);
    }
    for at in locations.take_while(|at| *at <= end) {
        let head = unverified_head(segment, at).filter(|_| !content.contains(&at));
        let Some((found, len)) = head else { continue };
        // The number excludes most data that only looks like a record, because only a limited
        // number of records fits in between.
        let between = lost + ((at - from) / LEN_MIN) as u64;
        if found >= sequence && found - sequence <= between && read(segment, number, at).is_some() {
            return Some((at, found));
        }
        // A record from an earlier use of the file. Its own checksum needs the former number of
        // the segment, but those of its entries do not.
        if is_guessable && found < sequence && payload(segment, at).and_then(decode).is_some() {
            content = at..at + len as usize;
        }
    }
    None
}

/// Returns whether a client can guess the numbers of later records, because the log has begun at 1.
pub(super) fn is_guessable(sequence: u64) -> bool {
    sequence < MIN_RANDOM_SEQUENCE
}

/// Returns the number of the first record of a new log.
pub(super) fn first_sequence(random: Option<u64>) -> u64 {
    // Far below the highest possible number.
    random.map_or(1, |random| (random >> 2).max(MIN_RANDOM_SEQUENCE))
}

/// Returns the length of the invalid record `sequence` at `at`, if a part of it was written.
pub(super) fn incomplete_len(
    segment: &Bytes,
    number: u64,
    at: usize,
    sequence: u64,
) -> Option<u64> {
    let (found, len) = unverified_head(segment, at)?;
    // The number itself may be the part that is missing.
    let is_record =
        found == sequence || has_checksum(segment, number, at, sequence, &payload(segment, at)?);
    is_record.then_some(len.min((segment.len() - at) as u64))
}

/// Returns the end of the incomplete record `sequence` at `at`, if its header can be trusted.
fn torn_end(segment: &Bytes, number: u64, at: usize, sequence: u64) -> Option<usize> {
    let (_, len) = unverified_head(segment, at).filter(|(found, _)| *found == sequence)?;
    // If only the length is corrupt, it could hide later records. The batch is complete then.
    let all = segment.slice(at + RECORD_HEAD..);
    let mut rest = all.clone();
    let is_complete = take_batch(&mut rest).is_some()
        && has_checksum(segment, number, at, sequence, &all[..all.len() - rest.len()]);
    let end = at.checked_add(usize::try_from(len).ok()?)?;
    (!is_complete && end <= segment.len()).then_some(end)
}

/// Returns the payload of the record at `at`, without verifying it.
fn payload(segment: &Bytes, at: usize) -> Option<Bytes> {
    let (head, rest) = segment.get(at..)?.split_at_checked(RECORD_HEAD)?;
    Some(segment.slice_ref(rest.get(..usize::try_from(parse_head(head).0).ok()?)?))
}

/// Returns whether the header at `at` has the checksum of a record with this content.
fn has_checksum(segment: &Bytes, number: u64, at: usize, sequence: u64, payload: &[u8]) -> bool {
    let expected = |len| checksum(len, number, sequence, std::iter::once(payload));
    u32::try_from(payload.len()).map(expected) == Ok(parse_head(&segment[at..]).1)
}

fn parse_head(mut head: &[u8]) -> (u32, u32, u64) {
    (head.get_u32_le(), head.get_u32_le(), head.get_u64_le())
}

/// Encodes the watermark, the number of the last record that is known to be synced.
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
            assert_eq!(find(&bytes, 1, 0, 7, 0), Some((at, 7)));
            assert_eq!(find(&bytes, 1, at + ALIGNMENT, 7, 0), None);
            segment = bytes.into();
            segment[at..at + framed.len()].fill(0);
        }
    }
}
