//! The log as the engine sees it: recent entries in memory, the terms of all entries, and older
//! entries on request.
//!
//! No method does I/O or fails, because raft-rs panics on storage errors. Only the driver's jobs
//! access the disk. The engine gets payloads only for messages. Of the committed entries, it gets
//! only the last one and the membership changes before it. The apply job reads entries that are not
//! in memory by itself.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

use super::convert;
use super::read_ahead::{ReadAhead, plan_read};
use crate::common::id::{LogId, RaftId};
use crate::common::limits::Limits;
use crate::common::tree::CollectTree as _;
use crate::config::Config;
use crate::core::command_counts::CommandCounts;
use crate::core::sizes::Sizes;
use crate::membership::{ChangeRecord, Membership};
use crate::storage::{self, SnapshotMeta, take_bytes};

/// The log. The rest of the core can only read it, in kontiki's types.
pub(crate) struct LogCache {
    /// The state that the engine reads when it starts.
    initial: RaftState,
    /// The entry before the first one of the log.
    base: LogId,
    /// The first entry of each term after the base.
    term_starts: Vec<LogId>,
    /// Configuration entries after the base, with payload.
    changes: BTreeMap<u64, Entry>,
    /// The newest entries, with payload.
    tail: VecDeque<Entry>,
    /// Index of the first entry in `tail`, or the next index if it is empty.
    tail_start: u64,
    tail_bytes: u64,
    /// The size above which entries are evicted from `tail`.
    max_bytes: u64,
    limits: Arc<Limits>,
    /// The sizes of the entries after the base.
    pub(crate) sizes: Sizes,
    pub(crate) commands: CommandCounts,
    /// The newest snapshot, in the formats of kontiki and of the engine.
    snapshot: Option<(SnapshotMeta, Snapshot)>,
    /// Whether the engine has requested a snapshot that does not exist yet.
    wants_snapshot: Cell<bool>,
    pub(super) read_ahead: ReadAhead,
    /// The fetches that the engine has caused, and that have not started.
    missed: RefCell<Vec<Fetch>>,
    /// The first entry of each fetch that has started and is not complete.
    fetching: Vec<u64>,
}

/// A read of entries that are not in memory. The driver reads them, and the engine then requests
/// them again.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) range: Range<u64>,
    pub(crate) max_bytes: u64,
    pub(super) context: GetEntriesContext,
}

impl LogCache {
    /// Creates the view of a recovered log. `membership` is the membership at the applied index.
    pub(super) fn new(
        recovered: &storage::Recovered,
        membership: &Membership,
        config: &Config,
    ) -> Self {
        let membership_changes = recovered.changes.iter().cloned().map(convert::entry_to_engine);
        let entry_count = recovered.last.index - recovered.base.log_id.index;
        let overhead_bytes = entry_count.saturating_mul(ENTRY_OVERHEAD_BYTES);
        let log_bytes = recovered.bytes.saturating_add(overhead_bytes);

        Self {
            initial: RaftState {
                hard_state: convert::hard_state_to_engine(recovered.hard_state),
                conf_state: convert::conf_state(membership),
            },
            base: recovered.base.log_id,
            term_starts: recovered.terms.clone(),
            changes: membership_changes.map(|entry| (entry.index, entry)).collect_tree(),
            // The cache of recent entries starts empty, after the end of the stored log.
            tail: VecDeque::new(),
            tail_start: recovered.last.index + 1,
            tail_bytes: 0,
            max_bytes: config.max_log_cache_bytes,
            limits: Arc::clone(&config.limits),
            sizes: Sizes::new(recovered.base.log_id.index, recovered.last.index, log_bytes),
            commands: CommandCounts::new(recovered.last.index),
            snapshot: None,
            wants_snapshot: Cell::new(false),
            read_ahead: ReadAhead::default(),
            missed: RefCell::default(),
            fetching: Vec::new(),
        }
    }

    /// Appends consecutive entries. They replace all entries from their first index on.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.base.index, "compacted entries are never replaced");
        if first.index <= self.last() {
            self.truncate(first.index);
        }

        for entry in entries {
            assert_eq!(entry.index, self.last() + 1, "entries are consecutive");
            if self.term_starts.last().is_none_or(|start| start.term != entry.term) {
                self.term_starts.push(LogId { term: entry.term, index: entry.index });
            }
            if entry.entry_type != EntryType::EntryNormal {
                self.changes.insert(entry.index, entry.clone());
            }

            self.tail_bytes += cost(&entry);
            self.sizes.append(cost(&entry));
            self.commands.append(entry.index, convert::commands_in(&entry));
            self.tail.push_back(entry);
        }
    }

    /// Removes the entries from the index `from` on.
    fn truncate(&mut self, from: u64) {
        while self.tail_start <= self.last() && self.last() >= from {
            let removed = self.tail.pop_back().expect("the last entry is in the tail");
            self.tail_bytes -= cost(&removed);
        }
        if self.tail.is_empty() {
            self.tail_start = self.tail_start.min(from);
        }

        self.sizes.truncate(from);
        self.commands.truncate(from);
        self.term_starts.retain(|start| start.index < from);
        self.changes.split_off(&from);
        self.read_ahead.clear();
    }

    /// Returns the size of the newest entries, which are in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.tail_bytes
    }

    /// Drops entries up to `last_stable` from memory, oldest first, while the tail is too large.
    /// The limit is lower for entries up to `last_unneeded`, which nothing has to read any more.
    ///
    /// A larger tail would not fit into the CPU caches, so each entry would be written to main
    /// memory and read from there. That costs CPU time, especially with many groups.
    pub(super) fn evict(&mut self, last_stable: u64, last_unneeded: u64) {
        let part = self.max_bytes / UNNEEDED_PART;
        let max_unneeded_bytes = part.max(MIN_UNNEEDED_BYTES).min(self.max_bytes);

        while self.tail_start <= last_stable {
            let is_unneeded = self.tail_start <= last_unneeded;
            let max_bytes = if is_unneeded { max_unneeded_bytes } else { self.max_bytes };
            if self.tail_bytes <= max_bytes {
                return;
            }

            let Some(removed) = self.tail.pop_front() else { return };
            self.tail_bytes -= cost(&removed);
            self.tail_start += 1;
        }
    }

    /// Removes the entries up to `to`.
    pub(super) fn compact(&mut self, to: LogId) {
        while self.tail_start <= to.index
            && let Some(removed) = self.tail.pop_front()
        {
            self.tail_bytes -= cost(&removed);
            self.tail_start += 1;
        }

        // The first remaining entry now counts as the start of its term.
        let first_index = to.index + 1;
        if let Some(term) = self.term_of(first_index) {
            self.term_starts.retain(|start| start.index > first_index);
            self.term_starts.insert(0, LogId { term, index: first_index });
        } else {
            self.term_starts.clear();
        }

        self.changes = self.changes.split_off(&first_index);
        self.sizes.compact(to.index);
        self.commands.compact(to.index);
        self.base = to;
    }

    /// Drops all entries from memory. They must be durable and applied.
    pub(super) fn free_memory(&mut self) {
        self.tail_start = self.last() + 1;
        self.tail = VecDeque::new();
        self.tail_bytes = 0;

        self.read_ahead.clear();
        self.missed.get_mut().shrink_to_fit();
        self.term_starts.shrink_to_fit();
        self.sizes.free_memory();
        self.commands.free_memory();
    }

    /// Removes all entries. The log now starts after `to`, the last entry of a snapshot.
    pub(super) fn reset(&mut self, to: LogId) {
        self.tail.clear();
        self.tail_bytes = 0;
        self.tail_start = to.index + 1;
        self.changes.clear();
        self.term_starts.clear();
        self.read_ahead.clear();
        self.sizes = Sizes::new(to.index, to.index, 0);
        self.commands = CommandCounts::new(to.index);
        self.base = to;
    }

    pub(super) fn set_snapshot(&mut self, meta: SnapshotMeta, membership: &Membership) {
        let snapshot = convert::snapshot_to_engine(meta.log_id, membership);
        self.snapshot = Some((meta, snapshot));
    }

    pub(crate) fn snapshot_meta(&self) -> Option<&SnapshotMeta> {
        self.snapshot.as_ref().map(|(meta, _)| meta)
    }

    /// Returns the last entry in the newest snapshot, or 0 if there is none.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |(_, snapshot)| snapshot.get_metadata().index)
    }

    /// Returns whether the engine requested a newer snapshot since the last call.
    pub(crate) fn take_wants_snapshot(&self) -> bool {
        self.wants_snapshot.take()
    }

    /// Offers fetched entries to the engine, unless they were replaced during their read.
    pub(super) fn add_fetched(&mut self, entries: Vec<Entry>) {
        if entries.last().is_some_and(|last| self.term_of(last.index) == Some(last.term)) {
            self.read_ahead.add(entries);
        }
    }

    /// Moves the reads that the engine has requested to `fetches`.
    pub(super) fn start_fetches(&mut self, fetches: &mut Vec<Fetch>) {
        let missed = self.missed.get_mut();
        if !missed.is_empty() {
            self.fetching.extend(missed.iter().map(|fetch| fetch.range.start));
            fetches.append(missed);
        }
    }

    pub(super) fn end_fetch(&mut self, fetch: &Fetch) {
        self.fetching.retain(|first| *first != fetch.range.start);
    }

    /// Returns the entries of `range` that are in memory. They are the end of the range, without
    /// gaps.
    fn cached(&self, range: Range<u64>) -> impl Iterator<Item = &Entry> {
        let from = range.start.max(self.tail_start).min(range.end);
        let skip = usize::try_from(from.saturating_sub(self.tail_start)).unwrap_or(usize::MAX);
        let take = usize::try_from(range.end - from).unwrap_or(usize::MAX);
        self.tail.iter().skip(skip).take(take)
    }

    /// Returns the first entries of `range` that are in memory, as many as one apply job may have.
    pub(crate) fn entries_to_apply(&self, range: Range<u64>) -> Vec<storage::Entry> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut commands = 0;

        for entry in self.cached(range) {
            bytes += entry.data.len() as u64;
            commands += convert::commands_in(entry);

            // The first entry is always taken, however large it is.
            if !entries.is_empty() && self.exceeds_apply_limits(bytes, commands) {
                break;
            }
            entries.push(convert::entry_from_engine(entry));
        }
        entries
    }

    fn exceeds_apply_limits(&self, bytes: u64, commands: u64) -> bool {
        self.limits.max_apply_bytes.is_exceeded(bytes)
            || self.limits.max_apply_entries.is_exceeded(commands)
    }

    /// Returns the index and the record of each membership change after the entry `index`.
    pub(crate) fn records_after(
        &self,
        index: u64,
    ) -> impl Iterator<Item = (u64, Option<ChangeRecord>)> {
        self.changes_after(index).map(|entry| (entry.index, convert::change_record(entry)))
    }

    /// Returns the membership changes after the entry `index`.
    pub(crate) fn changes_after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.changes.range(index.saturating_add(1)..).map(|(_, change)| change)
    }

    /// Returns the size of the entries after `index`, which is exact if they are few and cached.
    /// The errors of [`Sizes`] would add up over the groups of a `Host`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        match usize::try_from(self.last().saturating_sub(index)) {
            Ok(count) if count <= self.tail.len().min(MAX_SUMMED_ENTRIES) => {
                self.tail.iter().rev().take(count).map(cost).sum()
            }
            _ => self.sizes.between(index, self.last()),
        }
    }

    pub(crate) fn base(&self) -> LogId {
        self.base
    }

    pub(crate) fn last(&self) -> u64 {
        self.tail_start + self.tail.len() as u64 - 1
    }

    pub(crate) fn last_id(&self) -> LogId {
        let index = self.last();
        LogId { term: self.term_of(index).expect("the last entry has a term"), index }
    }

    /// Returns the term of an entry, or `None` if it is before the base or after the end of the
    /// log.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || index > self.last() {
            return None;
        }

        let begun_terms = self.term_starts.partition_point(|start| start.index <= index);
        let start = self.term_starts[..begun_terms].last()?;
        Some(start.term)
    }

    /// Returns the membership changes in `range` and its last entry. The engine needs no others to
    /// process committed entries. Copies of all entries would lower the throughput by a tenth with
    /// 1,024 clients in memory.
    fn committed(&self, range: Range<u64>) -> Vec<Entry> {
        let last = range.end - 1;
        let mut entries: Vec<Entry> =
            self.changes.range(range).map(|(_, change)| change.clone()).collect();
        if entries.last().is_none_or(|entry| entry.index != last) {
            entries.push(self.header(last));
        }
        entries
    }

    /// Returns the entry at `index`, without payload unless it is a membership change.
    fn header(&self, index: u64) -> Entry {
        if let Some(change) = self.changes.get(&index) {
            return change.clone();
        }

        let mut header = Entry::default();
        header.index = index;
        header.term = self.term_of(index).expect("the entry exists");
        header
    }

    /// Returns the first entries of `range` with their payloads, limited by `max_bytes`. Returns
    /// `None` if they must be fetched from the disk.
    fn payloads(&self, range: Range<u64>, max_bytes: u64) -> Option<Vec<Entry>> {
        let size = |entry: &&Entry| cost(entry);
        if range.start >= self.tail_start {
            return Some(take_bytes(self.cached(range), max_bytes, size).cloned().collect());
        }

        let count = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let fetched = self.read_ahead.from(range.start)?.iter().take(count);
        Some(take_bytes(fetched, max_bytes, size).cloned().collect())
    }

    /// Returns entries for the bookkeeping of raft-rs. It needs only terms and membership changes,
    /// which are always in memory.
    fn entries_for_bookkeeping(&self, range: Range<u64>, max_bytes: Option<u64>) -> Vec<Entry> {
        match max_bytes {
            // raft-rs sets a limit only when it collects newly committed entries.
            Some(_) => self.committed(range),
            // raft-rs scans for membership changes, and would ignore those after a gap. So it gets
            // every entry, but without the commands.
            None => range.map(|index| self.header(index)).collect(),
        }
    }

    /// Returns entries with their commands, if they are in memory. Otherwise, queues a disk read
    /// unless too many are pending. raft-rs requests the entries again after that read.
    fn entries_for_follower(
        &self,
        range: Range<u64>,
        max_bytes: u64,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if let Some(entries) = self.payloads(range.clone(), max_bytes) {
            return Ok(entries);
        }

        let mut missed = self.missed.borrow_mut();
        let is_pending = self.fetching.contains(&range.start)
            || missed.iter().any(|fetch| fetch.range.start == range.start);
        if !is_pending && !self.limits.max_fetches.is_full(self.fetching.len() + missed.len()) {
            let (range, max_bytes) =
                plan_read(range.start..self.tail_start, max_bytes, self.max_bytes);
            missed.push(Fetch { range, max_bytes, context });
        }
        Err(StorageError::LogTemporarilyUnavailable.into())
    }
}

impl raft::Storage for LogCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    /// Returns entries of `low..high` to raft-rs, without I/O.
    ///
    /// raft-rs reads entries either to send them to a follower, in which case it can wait for the
    /// disk (`can_async`), or for its own bookkeeping.
    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        assert!(high <= self.last() + 1, "the engine reads existing entries only");
        if low <= self.base.index {
            return Err(StorageError::Compacted.into());
        }

        let max_bytes = max_size.into();
        if context.can_async() {
            self.entries_for_follower(low..high, max_bytes.unwrap_or(u64::MAX), context)
        } else {
            Ok(self.entries_for_bookkeeping(low..high, max_bytes))
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.base.index => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the newest snapshot if its membership contains the receiver.
    ///
    /// The receiver's engine ignores other snapshots. A server that was added after the last
    /// snapshot therefore waits for the next one, which is taken immediately.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let min_index = request_index.max(self.base.index);
        if let Some((_, snapshot)) = &self.snapshot
            && snapshot.get_metadata().index >= min_index
            && has_member(snapshot, RaftId(to))
        {
            return Ok(snapshot.clone());
        }

        self.wants_snapshot.set(true);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

fn has_member(snapshot: &Snapshot, id: RaftId) -> bool {
    let members = snapshot.get_metadata().get_conf_state();
    members.voters.contains(&id.0)
        || members.learners.contains(&id.0)
        || members.voters_outgoing.contains(&id.0)
}

/// Returns the size of an entry for all byte limits: its payload plus a fixed overhead.
fn cost(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}

/// The most entries whose exact sizes [`LogCache::bytes_after`] adds up.
const MAX_SUMMED_ENTRIES: usize = 64;

const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// The part of the cache for entries that nothing has to read: by default 256 KiB for a node, and
/// 16 KiB for each replica of a `Host`. A new leader sends them to followers that lag a little.
const UNNEEDED_PART: u64 = 256;
const MIN_UNNEEDED_BYTES: u64 = 16 << 10;
