//! Decides which segments are still needed.

use std::collections::{BTreeMap, BTreeSet};

use super::key::LogKey;
use crate::storage::file::index::EntryLocation;
use crate::storage::file::writer::UnusedSegment;

#[derive(Default)]
pub(super) struct Usage {
    /// The segments before the current one, by number.
    older: BTreeMap<u64, OlderSegment>,
    /// The entries in each segment. Contains only segments with entries.
    live: BTreeMap<u64, LiveEntries>,
}

/// The total length of the entries that the logs have in a segment.
#[derive(Default)]
struct LiveEntries {
    bytes: u64,
    /// The part of each log. Contains no zeros.
    by_log: BTreeMap<LogKey, u64>,
}

struct OlderSegment {
    len: u64,
    /// The number of the record after its last one.
    end: u64,
    /// The logs with an entry that cannot be read, and so cannot be copied either.
    unreadable: BTreeSet<LogKey>,
}

impl Usage {
    /// Adds a segment that was complete when a later one began.
    pub(super) fn close(&mut self, number: u64, len: u64, end: u64) {
        self.older.insert(number, OlderSegment { len, end, unreadable: BTreeSet::new() });
    }

    pub(super) fn add(&mut self, log: LogKey, segment: u64, bytes: u64) {
        if bytes > 0 {
            let live = self.live.entry(segment).or_default();
            live.bytes += bytes;
            *live.by_log.entry(log).or_default() += bytes;
        }
    }

    pub(super) fn remove(&mut self, log: LogKey, entry: &EntryLocation) {
        let bytes = u64::from(entry.len);
        let live = self.live.get_mut(&entry.segment).expect("it contains this entry");
        let log_bytes = live.by_log.get_mut(&log).expect("it contains this entry");
        *log_bytes -= bytes;
        live.bytes -= bytes;

        if *log_bytes == 0 {
            live.by_log.remove(&log);
        }
        if live.bytes == 0 {
            self.live.remove(&entry.segment);
        }
    }

    pub(super) fn set_unreadable(&mut self, number: u64, log: LogKey) {
        if let Some(segment) = self.older.get_mut(&number) {
            segment.unreadable.insert(log);
        }
    }

    /// Removes and returns the older segments without entries.
    pub(super) fn take_unused(&mut self) -> Vec<UnusedSegment> {
        let mut unused = Vec::new();
        self.older.retain(|&number, segment| {
            let is_needed = self.live.contains_key(&number);
            if !is_needed {
                unused.push(UnusedSegment { number, len: segment.len });
            }
            is_needed
        });
        unused
    }

    /// Returns the numbers and the ends of the older segments with entries.
    pub(super) fn ends(&self) -> impl Iterator<Item = (u64, u64)> {
        let needed = self.older.iter().filter(|(number, _)| self.live.contains_key(number));
        needed.map(|(number, segment)| (*number, segment.end))
    }

    /// Returns the older segment with the fewest bytes that are needed, if this is less than half
    /// of a segment, and if less than half of the log is needed.
    pub(super) fn mostly_unused(&self, segment_bytes: u64) -> Option<u64> {
        if self.older.len() <= MAX_SPARSE_SEGMENTS {
            return None;
        }

        let total_bytes: u64 = self.older.values().map(|segment| segment.len).sum();
        let live_bytes: u64 = self.older.keys().map(|number| self.live_bytes(*number)).sum();
        if 2 * live_bytes >= total_bytes {
            return None;
        }

        let emptiest = self
            .older
            .iter()
            .filter(|(_, segment)| segment.unreadable.is_empty())
            .map(|(number, _)| *number)
            .min_by_key(|number| self.live_bytes(*number))?;
        (2 * self.live_bytes(emptiest) < segment_bytes).then_some(emptiest)
    }

    /// Like [`mostly_unused`](Self::mostly_unused), for a disk on which each segment counts.
    pub(super) fn any_half_unused(&self) -> Option<u64> {
        self.older
            .iter()
            .filter(|(_, segment)| segment.unreadable.is_empty())
            .filter(|&(&number, segment)| 2 * self.live_bytes(number) < segment.len)
            .map(|(number, _)| *number)
            .min_by_key(|number| self.live_bytes(*number))
    }

    pub(super) fn live_bytes(&self, segment: u64) -> u64 {
        self.live.get(&segment).map_or(0, |live| live.bytes)
    }

    /// Returns the logs whose entries can be copied from an older segment.
    pub(super) fn logs_in(&self, segment: u64) -> Vec<LogKey> {
        let Some(older) = self.older.get(&segment) else { return Vec::new() };
        let Some(live) = self.live.get(&segment) else { return Vec::new() };
        live.by_log.keys().copied().filter(|log| !older.unreadable.contains(log)).collect()
    }
}

/// The number of older segments that the log keeps although most of their content is not needed.
const MAX_SPARSE_SEGMENTS: usize = 3;
