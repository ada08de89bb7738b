//! The payloads of the records. `docs/formats.md` describes them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::key::LogKey;
use super::logs::{GroupLog, LogChange, LogState};
use crate::common::codec::{Encoder, read};
use crate::common::tree::CollectTree as _;
use crate::storage::MAX_INDEX;
use crate::storage::file::index::{EntryLocation, Index};
use crate::storage::file::metadata::Metadata;
use crate::storage::file::record::{self, Payload};

/// The content of the first record of a segment.
pub(super) struct FirstRecord {
    /// The older segments with entries, and the number of the record after the last one of each.
    pub(super) ends: BTreeMap<u64, u64>,
    /// All logs. Only the segments of their entries are known.
    pub(super) logs: BTreeMap<LogKey, LogState>,
}

/// A part of any other record.
pub(super) struct Item {
    pub(super) key: LogKey,
    pub(super) change: LogChange,
    /// The offset of the batch in the payload.
    pub(super) batch_at: u64,
}

pub(super) fn encode_first<'a>(
    ends: impl Iterator<Item = (u64, u64)>,
    logs: impl Iterator<Item = &'a GroupLog>,
) -> Payload {
    let mut out = Encoder::default();
    out.put(&ends.collect::<Vec<_>>());
    for log in logs {
        log.read_state(|metadata, index| {
            out.put(&log.key);
            record::put_batch(&mut out, &metadata.batch());
            out.put(&runs(index));
        });
    }
    Payload::new(out)
}

pub(super) fn decode_first(mut bytes: Bytes) -> Option<FirstRecord> {
    let ends = read::<Vec<(u64, u64)>>(&mut bytes).ok()?.into_iter().collect_tree();

    let mut logs = BTreeMap::new();
    while !bytes.is_empty() {
        let key = read(&mut bytes).ok()?;
        let batch = record::take_batch(&mut bytes)?;
        let runs = read(&mut bytes).ok()?;

        let mut metadata = Metadata::default();
        metadata.apply(&batch);
        let index = index(metadata.base.log_id.index, runs)?;
        logs.insert(key, LogState { metadata, index });
    }
    Some(FirstRecord { ends, logs })
}

/// Adds an item to a payload. Returns the offset of its batch.
pub(super) fn put(payload: &mut Encoder, key: LogKey, change: &LogChange) -> u64 {
    let (kind, batch) = match change {
        LogChange::Batch(batch) => (BATCH, Some(batch)),
        LogChange::Copy(entries) => (COPY, Some(entries)),
        LogChange::Removal => (REMOVAL, None),
    };
    payload.put(&key).put(&kind);

    let batch_at = payload.len() as u64;
    if let Some(batch) = batch {
        record::put_batch(payload, batch);
    }
    batch_at
}

/// Decodes a record that is not the first one of its segment.
pub(super) fn decode(mut bytes: Bytes) -> Option<Vec<Item>> {
    let len = bytes.len();
    let mut items = Vec::new();
    while !bytes.is_empty() {
        let (key, kind) = read(&mut bytes).ok()?;
        let batch_at = (len - bytes.len()) as u64;
        let change = match kind {
            BATCH => LogChange::Batch(record::take_batch(&mut bytes)?),
            COPY => LogChange::Copy(record::take_batch(&mut bytes)?),
            REMOVAL => LogChange::Removal,
            _ => return None,
        };
        items.push(Item { key, change, batch_at });
    }
    Some(items)
}

/// Returns the segment of each sequence of entries, and the index of the last one.
fn runs(index: &Index) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for (index, location) in index.iter() {
        match runs.last_mut() {
            Some((segment, last)) if *segment == location.segment => *last = index,
            _ => runs.push((location.segment, index)),
        }
    }
    runs
}

/// Creates an index from its [`runs`]. Returns `None` if they are impossible.
fn index(base: u64, runs: Vec<(u64, u64)>) -> Option<Index> {
    if base >= MAX_INDEX {
        return None;
    }

    let mut locations = VecDeque::new();
    let mut before = base;
    for (segment, last) in runs {
        if !(before + 1..MAX_INDEX).contains(&last) {
            return None;
        }
        locations.extend((before..last).map(|_| EntryLocation::unknown(segment)));
        before = last;
    }
    Some(Index::new(base, locations))
}

const BATCH: u8 = 0;
const COPY: u8 = 1;
const REMOVAL: u8 = 2;
