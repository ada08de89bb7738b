//! The state of all logs. The stores read it, and only the task in `writer.rs` changes it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use async_trait::async_trait;

use super::key::LogKey;
use super::usage::Usage;
use crate::common::lock::lock;
use crate::common::tree::CollectTree as _;
use crate::storage::file::index::{EntryLocation, Index};
use crate::storage::file::maintenance::LogMaintenance;
use crate::storage::file::metadata::Metadata;
use crate::storage::file::reader::{LogFileReader, OpenSegments, read_each};
use crate::storage::file::record;
use crate::storage::{Entry, HardState, LogReader, Recovered, StorageError, WriteBatch};

pub(super) struct Logs {
    pub(super) segments: Arc<OpenSegments>,
    pub(super) maintenance: Arc<LogMaintenance>,
    by_key: Mutex<BTreeMap<LogKey, Arc<GroupLog>>>,
    is_full: AtomicBool,
    /// The error that has made the log unusable.
    failure: OnceLock<StorageError>,
}

impl Logs {
    pub(super) fn new(
        segments: Arc<OpenSegments>,
        maintenance: Arc<LogMaintenance>,
        states: impl IntoIterator<Item = (LogKey, LogState)>,
    ) -> Self {
        let log = |(key, state)| (key, GroupLog::new(key, state, Arc::clone(&segments)));
        let by_key = Mutex::new(states.into_iter().map(log).collect_tree());
        Self {
            segments,
            maintenance,
            by_key,
            is_full: AtomicBool::new(false),
            failure: OnceLock::new(),
        }
    }

    /// Returns the log with this key. Creates an empty one if there is none.
    pub(super) fn open(&self, key: LogKey) -> Arc<GroupLog> {
        let mut logs = lock(&self.by_key);
        let new = || GroupLog::new(key, LogState::default(), Arc::clone(&self.segments));
        Arc::clone(logs.entry(key).or_insert_with(new))
    }

    pub(super) fn find(&self, key: LogKey) -> Option<Arc<GroupLog>> {
        lock(&self.by_key).get(&key).cloned()
    }

    pub(super) fn remove(&self, key: LogKey) {
        lock(&self.by_key).remove(&key);
    }

    /// Returns all logs, sorted by key.
    pub(super) fn all(&self) -> Vec<Arc<GroupLog>> {
        lock(&self.by_key).values().cloned().collect()
    }

    pub(super) fn keys(&self) -> Vec<LogKey> {
        self.all().iter().filter(|log| !log.is_empty()).map(|log| log.key).collect()
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Returns the error for all further calls.
    pub(super) fn failure(&self) -> StorageError {
        self.failure.get().cloned().unwrap_or(StorageError::Poisoned)
    }

    pub(super) fn fail(&self, error: StorageError) {
        // The first error is the cause.
        let _ = self.failure.set(error);
    }
}

/// The log of one group.
pub(super) struct GroupLog {
    pub(super) key: LogKey,
    metadata: Mutex<Metadata>,
    pub(super) reader: Arc<LogFileReader>,
}

/// A change that is written to the log of one group.
pub(super) enum LogChange {
    Batch(WriteBatch),
    /// Copies of entries from an older segment.
    Copy(WriteBatch),
    Removal,
}

/// The content of a log, without the entries themselves.
#[derive(Default)]
pub(super) struct LogState {
    pub(super) metadata: Metadata,
    pub(super) index: Index,
}

impl GroupLog {
    fn new(key: LogKey, state: LogState, segments: Arc<OpenSegments>) -> Arc<Self> {
        let LogState { metadata, index } = state;
        let reader = Arc::new(LogFileReader::new(segments, index));
        Arc::new(Self { key, metadata: Mutex::new(metadata), reader })
    }

    pub(super) fn hard_state(&self) -> HardState {
        lock(&self.metadata).hard_state
    }

    /// Updates the in-memory state of one group's log, after `change` was written at the offset
    /// `batch_at` of `segment`. All groups share the segment files, so `usage` counts the bytes
    /// that each group still needs in each segment.
    pub(super) fn apply(&self, change: &LogChange, batch_at: u64, segment: u64, usage: &mut Usage) {
        self.update_locations(change, batch_at, segment, usage);

        let mut metadata = lock(&self.metadata);
        match change {
            LogChange::Batch(batch) => metadata.apply(batch),
            LogChange::Copy(_) => {}
            LogChange::Removal => *metadata = Metadata::default(),
        }
    }

    /// Updates where this group's entries are stored, after `change` was written at the offset
    /// `batch_at` of `segment`. Keeps `usage`, the bytes that each group needs in each segment
    /// file, in step.
    fn update_locations(&self, change: &LogChange, batch_at: u64, segment: u64, usage: &mut Usage) {
        let mut locations = self.reader.lock();
        match change {
            LogChange::Batch(batch) => {
                // Subtract the entries that the batch removes, and add those that it appends.
                for location in locations.removed_by(batch) {
                    usage.remove(self.key, location);
                }
                locations.apply(batch, batch_at, segment);
                let bytes = batch.entries.iter().map(|entry| record::entry_len(entry) as u64);
                usage.add(self.key, segment, bytes.sum());

                // An idle log needs no memory for its former entries.
                locations.shrink();
            }
            LogChange::Copy(copied_batch) => {
                // The entries stay the same, but have moved to this segment.
                for (offset, entry) in record::entry_offsets(copied_batch, batch_at) {
                    if let Some(location) = locations.location_mut(entry.log_id.index) {
                        usage.remove(self.key, location);
                        *location = EntryLocation::new(entry, segment, offset);
                        usage.add(self.key, segment, u64::from(location.len));
                    }
                }
            }
            LogChange::Removal => {
                // The whole log of the group is removed.
                for (_, location) in locations.iter() {
                    usage.remove(self.key, location);
                }
                *locations = Index::default();
            }
        }
    }

    pub(super) async fn recover(&self) -> Result<Recovered, StorageError> {
        let (mut recovered, changes) = self.read_state(|metadata, index| index.recovered(metadata));
        recovered.changes = read_each(self, changes).await?;
        Ok(recovered)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.read_state(|metadata, index| {
            *metadata == Metadata::default() && index.last() == index.base()
        })
    }

    pub(super) fn read_state<T>(&self, read: impl FnOnce(&Metadata, &Index) -> T) -> T {
        read(&lock(&self.metadata), &self.reader.lock())
    }

    /// Returns the first consecutive entries in a segment.
    pub(super) fn entries_in(&self, segment: u64) -> Option<Range<u64>> {
        let index = self.reader.lock();
        let mut entries = index.iter().skip_while(|(_, location)| location.segment != segment);
        let (first, _) = entries.next()?;
        let others = entries.take_while(|(_, location)| location.segment == segment).count();
        Some(first..first + 1 + others as u64)
    }
}

#[async_trait]
impl LogReader for GroupLog {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let segments = &self.reader.segments;
        loop {
            let released = segments.released();
            let read = self.reader.read(indexes.clone(), max_bytes).await;

            // Retry if the entries were copied to another segment during the read.
            let has_moved =
                matches!(read, Err(StorageError::Compacted { first }) if first <= indexes.start);
            if has_moved {
                continue;
            }

            // Also retry if a segment was released. Once it is recycled, it may contain an entry of
            // another log with the same position.
            if segments.released() == released {
                return read;
            }
        }
    }
}
