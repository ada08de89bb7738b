//! Opens the log. Keeps all valid records, drops an incomplete last one, and reports any other
//! damage as an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::format::{self, Item};
use super::key::LogKey;
use super::logs::{LogChange, LogState, Logs};
use super::usage::Usage;
use crate::common::tree::CollectTree as _;
use crate::runtime::Files;
use crate::storage::file::index::EntryLocation;
use crate::storage::file::reader::OpenSegments;
use crate::storage::file::record;
use crate::storage::file::scan::{self, Record, SegmentEnd, SegmentScan, corrupt};
use crate::storage::file::segment::{self, CurrentSegment, Format};
use crate::storage::file::writer::SegmentWriter;
use crate::storage::{FileStoreConfig, StorageError, WriteBatch, log_dropped_write};

/// What the segments contain. Nothing is changed on the disk until all were checked.
#[derive(Default)]
struct SharedLogScan {
    logs: BTreeMap<LogKey, LogState>,
    /// The older segments with entries, and the number of the record after the last one of each.
    ends: BTreeMap<u64, u64>,
    /// The offset at which the records of these segments end.
    end_offsets: BTreeMap<u64, u64>,
    /// The last segment, and the end of its records.
    last: Option<(CurrentSegment, SegmentEnd)>,
    /// The offset at which its first record ends.
    first_record_bytes: u64,
    /// A segment whose creation was interrupted by a crash. It has no acknowledged records.
    unfinished: Option<u64>,
}

/// Opens the log, or creates one whose first record has the number `first_record`.
///
/// This number must be random. Clients can write bytes that look like records, and these bytes
/// follow the end of the log when their segment was recycled. Without the right number, they have
/// no effect.
pub(super) async fn open(
    files: Arc<dyn Files>,
    config: FileStoreConfig,
    first_record: u64,
) -> Result<(SegmentWriter, Logs, Usage), StorageError> {
    let listed = files.list().await.map_err(StorageError::io("listing the log"))?;
    let lengths = listed.iter().filter_map(|(name, len)| Some((segment::parse_name(name)?, *len)));
    let lengths: BTreeMap<u64, u64> = lengths.collect_tree();
    let mut log = SharedLogScan::default();
    log.read_last(&*files, &lengths).await?;
    let sequence = log.last.as_ref().map_or(1, |(_, end)| end.sequence);
    let end = log.last.as_ref().map_or((1, 0), |(last, _)| (last.number, last.offset));
    scan::check_watermark(&*files, sequence, end).await?;
    log.read_older(&*files, &lengths).await?;

    let SharedLogScan { logs, ends, end_offsets, last, first_record_bytes, unfinished } = log;
    let (mut current, end) = last.unzip();
    log_dropped_write(end.as_ref().map_or(0, |end| end.dropped_bytes));
    let leftovers = scan::repair(&*files, &listed, current.as_mut().zip(end), unfinished).await?;
    let mut usage = Usage::default();
    for (&key, log) in &logs {
        for (_, location) in log.index.iter() {
            usage.add(key, location.segment, u64::from(location.len));
        }
    }
    let (format, len) = (Format::Shared, config.segment_bytes);
    let open_segments = OpenSegments::new(Arc::clone(&files));
    let sequence = if current.is_some() { sequence } else { first_record };
    let mut writer = SegmentWriter::open(files, format, len, current, sequence).await?;
    writer.leftovers = leftovers;
    writer.first_record_bytes = first_record_bytes;
    for (&number, &len) in lengths.range(..writer.current.number) {
        usage.close(number, len, ends.get(&number).copied().unwrap_or(0));
        writer.add_closed(number, len, end_offsets.get(&number).copied());
    }
    if current.is_none() {
        writer.create(&format::encode_first(usage.ends(), std::iter::empty())).await?;
    }
    let logs = Logs::new(open_segments, Arc::clone(&writer.maintenance), logs);
    Ok((writer, logs, usage))
}

impl SharedLogScan {
    /// Reads the last segment, which contains the state of all logs.
    async fn read_last(
        &mut self,
        files: &dyn Files,
        lengths: &BTreeMap<u64, u64>,
    ) -> Result<(), StorageError> {
        let Some((&number, _)) = lengths.last_key_value() else { return Ok(()) };
        let last = SegmentScan::read(files, number, Format::Shared).await?;
        if last.start.is_some() {
            return self.replay_last(last);
        }
        // If its creation was interrupted, the previous segment still exists.
        let previous = number - 1;
        let follows = previous == 0 || lengths.contains_key(&previous);
        if previous > 0 && follows {
            self.replay_last(SegmentScan::read(files, previous, Format::Shared).await?)?;
        }
        let sequence = self.last.as_ref().map_or(1, |(_, end)| end.sequence);
        last.check_unfinished(sequence, follows)?;
        last.close(files);
        self.unfinished = Some(number);
        Ok(())
    }

    fn replay_last(&mut self, segment: SegmentScan) -> Result<(), StorageError> {
        let end = replay(&segment, |record| self.apply(record, segment.number))?;
        self.last = Some((segment.into_current(&end), end));
        Ok(())
    }

    fn apply(&mut self, record: &Record, segment: u64) -> Result<(), StorageError> {
        let payload = record.payload.clone();
        if record.is_first {
            let first = format::decode_first(payload);
            let first = first.ok_or_else(|| record.undecodable(segment))?;
            (self.ends, self.logs) = (first.ends, first.logs);
            self.first_record_bytes = record.payload_at() + record.payload.len() as u64;
            return Ok(());
        }
        for item in format::decode(payload).ok_or_else(|| record.undecodable(segment))? {
            let batch_at = record.payload_at() + item.batch_at;
            let applied = self.apply_item(item, batch_at, segment);
            applied.ok_or_else(|| record.out_of_place(segment))?;
        }
        Ok(())
    }

    /// Returns `None` if the change does not follow the previous ones.
    fn apply_item(&mut self, item: Item, batch_at: u64, segment: u64) -> Option<()> {
        match item.change {
            LogChange::Batch(batch) => {
                let log = self.logs.entry(item.key).or_default();
                log.index.check(&batch).ok()?;
                log.index.apply(&batch, batch_at, segment);
                log.metadata.apply(&batch);
            }
            LogChange::Copy(entries) => {
                let index = &mut self.logs.get_mut(&item.key)?.index;
                for (offset, entry) in record::entry_offsets(&entries, batch_at) {
                    let location = index.location_mut(entry.log_id.index)?;
                    *location = EntryLocation::new(entry, segment, offset);
                }
            }
            LogChange::Removal => drop(self.logs.remove(&item.key)),
        }
        Some(())
    }

    /// Finds the entries in older segments.
    async fn read_older(
        &mut self,
        files: &dyn Files,
        lengths: &BTreeMap<u64, u64>,
    ) -> Result<(), StorageError> {
        let Some(current) = self.last.as_ref().map(|(current, _)| current.number) else {
            return Ok(());
        };
        let locations = self.logs.values().flat_map(|log| log.index.iter());
        let segments: BTreeSet<u64> =
            locations.map(|(_, location)| location.segment).collect_tree();
        for number in segments.into_iter().filter(|number| *number != current) {
            if !lengths.contains_key(&number) {
                return Err(corrupt(number, 0, "the file is missing, but its entries are needed"));
            }
            let segment = SegmentScan::read(files, number, Format::Shared).await?;
            let end = replay(&segment, |record| self.find_entries(record, number))?;
            if self.ends.get(&number) != Some(&end.sequence) {
                return Err(corrupt(number, end.offset, "records at the end are missing"));
            }
            self.end_offsets.insert(number, end.offset);
            segment.close(files);
        }
        let mut locations = self.logs.values().flat_map(|log| log.index.iter());
        match locations.find(|(_, location)| location.len == 0) {
            None => Ok(()),
            Some((index, location)) => {
                Err(corrupt(location.segment, 0, &format!("entry {index} is missing")))
            }
        }
    }

    /// Sets the locations of the entries in a record. If the segment contains an entry several
    /// times, the last one is valid.
    fn find_entries(&mut self, record: &Record, segment: u64) -> Result<(), StorageError> {
        if record.is_first {
            return Ok(());
        }
        let items = format::decode(record.payload.clone());
        for item in items.ok_or_else(|| record.undecodable(segment))? {
            let (LogChange::Batch(batch) | LogChange::Copy(batch)) = &item.change else { continue };
            let Some(log) = self.logs.get_mut(&item.key) else { continue };
            find_batch(log, batch, record.payload_at() + item.batch_at, segment);
        }
        Ok(())
    }
}

fn find_batch(log: &mut LogState, batch: &WriteBatch, batch_at: u64, segment: u64) {
    for (offset, entry) in record::entry_offsets(batch, batch_at) {
        if let Some(location) = log.index.location_mut(entry.log_id.index)
            && location.segment == segment
        {
            *location = EntryLocation::new(entry, segment, offset);
        }
    }
}

/// Passes the records of a segment with a valid start to `apply`.
fn replay(
    segment: &SegmentScan,
    mut apply: impl FnMut(&Record) -> Result<(), StorageError>,
) -> Result<SegmentEnd, StorageError> {
    let damaged = || corrupt(segment.number, 0, "the start of the segment is corrupt");
    let end = segment.replay(segment.start.ok_or_else(damaged)?, |record| apply(&record))?;
    end.check(segment.number).map(|()| end)
}
