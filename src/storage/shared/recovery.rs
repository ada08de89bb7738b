//! Opens the log. Keeps all valid records, drops an incomplete last one, and reports any other
//! corruption as an error.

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
use crate::storage::file::scan::{
    self, LastSegment, NextRecord, Record, Repaired, SegmentEnd, SegmentScan, corrupt,
};
use crate::storage::file::segment::{self, Format};
use crate::storage::file::writer::SegmentWriter;
use crate::storage::{FileStoreConfig, StorageError, WriteBatch};

/// What the segments contain. Nothing is changed on the disk until all were checked.
#[derive(Default)]
struct SharedLogScan {
    logs: BTreeMap<LogKey, LogState>,
    /// The older segments with entries, and the number of the record after the last one of each.
    end_sequences: BTreeMap<u64, u64>,
    /// The offset at which the records of these segments end.
    end_offsets: BTreeMap<u64, u64>,
    /// The last segment, and the end of its records.
    last: Option<LastSegment>,
    /// The offset at which its first record ends.
    first_record_bytes: u64,
    /// A segment whose creation was interrupted by a crash. It has no acknowledged records.
    unfinished: Option<u64>,
}

/// Recovers the log that all Raft groups of a server share. Returns its writer, the logs of the
/// groups, and the bytes that each group needs in each segment file.
///
/// A new log numbers its records from `first_sequence` on, which must be random, so that clients
/// cannot forge records. Otherwise, a client could write a command that looks like a future record,
/// and recovery could accept those bytes after their segment file was recycled.
pub(super) async fn open(
    files: Arc<dyn Files>,
    config: FileStoreConfig,
    first_sequence: u64,
) -> Result<(SegmentWriter, Logs, Usage), StorageError> {
    let listed = files.list().await.map_err(StorageError::io("listing the log"))?;
    let lengths = segment_lengths(&listed);

    // Check the whole log before anything is changed.
    let scanned = SharedLogScan::read(&*files, &lengths).await?;
    let next_record = NextRecord::after(scanned.last.as_ref());

    // A crash can leave a partly created (`unfinished`) segment or a torn write. Remove both. The
    // repaired `last` segment becomes the `current` one, which is `None` for a new log.
    let SharedLogScan { logs, end_sequences, end_offsets, last, first_record_bytes, unfinished } =
        scanned;
    let Repaired { current, leftover_files, .. } =
        scan::repair(&*files, &listed, last, unfinished).await?;

    // Continue after the last record.
    let open_segments = OpenSegments::new(Arc::clone(&files));
    let sequence = if current.is_some() { next_record.sequence } else { first_sequence };
    let mut writer =
        SegmentWriter::open(files, Format::Shared, config.segment_bytes, current, sequence).await?;
    writer.leftover_files = leftover_files;
    writer.first_record_bytes = first_record_bytes;

    // Register all older segments, so that each is released when no group has entries in it.
    let mut usage = usage_of(&logs);
    for (&number, &len) in lengths.range(..writer.current.number) {
        // The scan knows where the records end (as a sequence number and as an offset) for each
        // segment with needed entries. `usage` ignores the end of the others, so 0 is a
        // placeholder.
        let end_sequence = end_sequences.get(&number).copied().unwrap_or(0);
        usage.close(number, len, end_sequence);
        let end_offset = end_offsets.get(&number).copied();
        writer.add_closed(number, len, end_offset);
    }

    // A new log needs its first segment. The first record of a segment lists the older segments
    // and the groups, and both lists are still empty.
    if current.is_none() {
        let older_segments = usage.ends();
        let groups = std::iter::empty();
        let first_record = format::encode_first(older_segments, groups);
        writer.create(&first_record).await?;
    }

    let group_logs = Logs::new(open_segments, Arc::clone(&writer.maintenance), logs);
    Ok((writer, group_logs, usage))
}

impl SharedLogScan {
    /// Reads and checks the log, without changing it. The last segment comes first: it has the
    /// state of all groups, and so tells which older segments are needed.
    async fn read(files: &dyn Files, lengths: &BTreeMap<u64, u64>) -> Result<Self, StorageError> {
        let mut scanned = Self::default();
        scanned.read_last(files, lengths).await?;
        let next_record = NextRecord::after(scanned.last.as_ref());
        // The watermark file names a record that was fsynced, so the log must not end before it.
        scan::check_watermark(files, next_record).await?;
        scanned.read_older(files, lengths).await?;
        Ok(scanned)
    }

    /// Replays the newest segment file, whose first record has the state of the logs of all groups.
    /// `lengths` has the length of each segment file, by number.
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

        // The header or the first record is invalid. That is harmless if a crash has interrupted
        // the creation of this segment. The log is then new, or the previous segment still exists
        // and has the state. `check_unfinished` reports anything else as corruption.
        let has_previous = lengths.contains_key(&(number - 1));
        if has_previous {
            let previous = SegmentScan::read(files, number - 1, Format::Shared).await?;
            self.replay_last(previous)?;
        }
        let continues_log = number == 1 || has_previous;
        let next_record = NextRecord::after(self.last.as_ref());
        last.check_unfinished(next_record.sequence, continues_log)?;

        last.close(files);
        self.unfinished = Some(number);
        Ok(())
    }

    fn replay_last(&mut self, segment: SegmentScan) -> Result<(), StorageError> {
        let end = replay(&segment, |record| self.apply(record, segment.number))?;
        self.last = Some(segment.into_last(end));
        Ok(())
    }

    /// Applies a record of the last segment. The first record has the state of all logs, and the
    /// others have changes.
    fn apply(&mut self, record: &Record, segment: u64) -> Result<(), StorageError> {
        let payload = record.payload.clone();
        if record.is_first {
            let first = format::decode_first(payload).ok_or_else(|| record.undecodable(segment))?;
            self.end_sequences = first.ends;
            self.logs = first.logs;
            self.first_record_bytes = record.payload_at() + record.payload.len() as u64;
            return Ok(());
        }

        let items = format::decode(payload).ok_or_else(|| record.undecodable(segment))?;
        for item in items {
            let batch_at = record.payload_at() + item.batch_at;
            self.apply_item(item, batch_at, segment).ok_or_else(|| record.out_of_place(segment))?;
        }
        Ok(())
    }

    /// Applies the change of one log. Returns `None` if it does not follow the previous ones.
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
            LogChange::Removal => {
                self.logs.remove(&item.key);
            }
        }
        Some(())
    }

    /// Completes the locations of the entries while the log is opened. The last segment was already
    /// replayed, but tells only in which older segment an entry is. So this reads these segments,
    /// to find the offset and the length of each entry.
    async fn read_older(
        &mut self,
        files: &dyn Files,
        lengths: &BTreeMap<u64, u64>,
    ) -> Result<(), StorageError> {
        let Some(last) = &self.last else { return Ok(()) };
        let mut needed: BTreeSet<u64> =
            self.locations().map(|(_, location)| location.segment).collect_tree();
        needed.remove(&last.segment.number);

        for number in needed {
            if !lengths.contains_key(&number) {
                return Err(corrupt(number, 0, "the file is missing, but its entries are needed"));
            }
            let segment = SegmentScan::read(files, number, Format::Shared).await?;
            let end = replay(&segment, |record| self.find_entries(record, number))?;

            // The first record of the last segment states where this segment must end.
            if self.end_sequences.get(&number) != Some(&end.sequence) {
                return Err(corrupt(number, end.offset, "records at the end are missing"));
            }
            self.end_offsets.insert(number, end.offset);
            segment.close(files);
        }

        self.check_all_entries_found()
    }

    /// Checks that each entry was found in its segment. An entry that was not still has the length
    /// zero.
    fn check_all_entries_found(&self) -> Result<(), StorageError> {
        for (index, location) in self.locations() {
            if location.len == 0 {
                return Err(corrupt(location.segment, 0, &format!("entry {index} is missing")));
            }
        }
        Ok(())
    }

    /// Returns the index and the location of each entry of each log.
    fn locations(&self) -> impl Iterator<Item = (u64, &EntryLocation)> {
        self.logs.values().flat_map(|log| log.index.iter())
    }

    /// Sets the locations of the entries in a record. If the segment contains an entry several
    /// times, the last one is valid.
    fn find_entries(&mut self, record: &Record, segment: u64) -> Result<(), StorageError> {
        if record.is_first {
            return Ok(());
        }

        let items =
            format::decode(record.payload.clone()).ok_or_else(|| record.undecodable(segment))?;
        for item in items {
            let (LogChange::Batch(batch) | LogChange::Copy(batch)) = &item.change else { continue };
            let Some(log) = self.logs.get_mut(&item.key) else { continue };
            find_batch(log, batch, record.payload_at() + item.batch_at, segment);
        }
        Ok(())
    }
}

/// Returns the length of each segment among the `listed` files, by number.
fn segment_lengths(listed: &[(String, u64)]) -> BTreeMap<u64, u64> {
    listed.iter().filter_map(|(name, len)| Some((segment::parse_name(name)?, *len))).collect_tree()
}

/// Counts the bytes of the entries that each log has in each segment.
fn usage_of(logs: &BTreeMap<LogKey, LogState>) -> Usage {
    let mut usage = Usage::default();
    for (&key, log) in logs {
        for (_, location) in log.index.iter() {
            usage.add(key, location.segment, u64::from(location.len));
        }
    }
    usage
}

/// Sets the locations of those entries of a batch that `log` expects in `segment`.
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
    let Some(start) = segment.start else {
        return Err(corrupt(segment.number, 0, "the start of the segment is corrupt"));
    };

    let end = segment.replay(start, |record| apply(&record))?;
    end.check(segment.number)?;
    Ok(end)
}
