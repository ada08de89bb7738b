//! In-memory stores for tests and benchmarks. They can simulate a crash, but lose all data when the
//! process ends.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AllowStdIo, Cursor};

use super::{
    Base, Entry, HardState, Identity, LogReader, LogStore, Recovered, SnapshotMeta, SnapshotSink,
    SnapshotStore, StorageError, WriteBatch, take_bytes,
};
use crate::common::id::LogId;
use crate::common::lock::lock;
use crate::runtime::ByteReader;

/// A log in memory, for tests and benchmarks. **All data is lost when the process ends.**
///
/// Clones share the same data. To simulate a restart, give one clone to a node, keep another one,
/// call [`crash`](Self::crash) on it, and give the result to a new node.
#[derive(Clone, Default)]
pub struct MemoryLogStore {
    disk: Arc<Mutex<MemoryDisk>>,
    /// The number of simulated crashes before this handle was created. Older handles return errors.
    generation: u64,
}

#[derive(Default)]
struct MemoryDisk {
    log: MemoryLog,
    generation: u64,
    /// `None` if a crash would lose no data.
    unsynced: Option<Unsynced>,
    fail_next: bool,
    failed: bool,
}

/// The batches since the last sync, and what they have replaced.
#[derive(Default)]
struct Unsynced {
    batches: Vec<WriteBatch>,
    hard_state: HardState,
    /// Copied only if a batch changes more than the hard state. Most only store a commit.
    log: Option<MemoryLog>,
}

#[derive(Clone, Default)]
struct MemoryLog {
    identity: Option<Identity>,
    base: Base,
    entries: VecDeque<Entry>,
    hard_state: HardState,
}

impl MemoryLogStore {
    /// Creates an empty log.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a crash of the server. Of the batches written since the last sync, the first
    /// `keep` are kept. All existing handles return errors from now on. Use the returned handle
    /// instead.
    #[must_use]
    pub fn crash(&self, keep: usize) -> Self {
        let mut disk = lock(&self.disk);
        if let Some(Unsynced { batches, hard_state, log }) = disk.unsynced.take() {
            // Return to the state of the last sync, and repeat the batches that survive.
            if let Some(log) = log {
                disk.log = log;
            }
            disk.log.hard_state = hard_state;
            for batch in batches.into_iter().take(keep) {
                disk.log.write(batch);
            }
        }

        disk.generation += 1;
        disk.failed = false;
        disk.fail_next = false;
        let generation = disk.generation;
        Self { disk: Arc::clone(&self.disk), generation }
    }

    /// Returns the number of batches that a crash could lose.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        lock(&self.disk).unsynced.as_ref().map_or(0, |unsynced| unsynced.batches.len())
    }

    /// Makes the next write and all later ones fail, because a write failure is final.
    pub fn fail_next_write(&self) {
        lock(&self.disk).fail_next = true;
    }

    fn lock_usable(&self) -> Result<MutexGuard<'_, MemoryDisk>, StorageError> {
        let disk = lock(&self.disk);
        let usable = disk.generation == self.generation && !disk.failed;
        if usable { Ok(disk) } else { Err(StorageError::Poisoned) }
    }
}

impl fmt::Debug for MemoryLogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryLogStore")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl LogStore for MemoryLogStore {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        Ok(self.lock_usable()?.log.recovered())
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        let mut disk = self.lock_usable()?;
        if disk.fail_next {
            disk.fail_next = false;
            disk.failed = true;
            return Err(StorageError::io("writing to memory")(io::Error::other("injected")));
        }

        let last = disk.log.entries.back().map_or(disk.log.base.log_id, |entry| entry.log_id);
        if let Err(error) = batch.check(disk.log.base.log_id.index, last.index) {
            disk.failed = true;
            return Err(error);
        }

        if batch.sync {
            disk.unsynced = None;
        } else {
            disk.add_unsynced(&batch);
        }
        disk.log.write(batch);
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(self.clone())
    }

    fn is_in_memory(&self) -> bool {
        true
    }
}

#[async_trait]
impl LogReader for MemoryLogStore {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        // Reads continue after a failed write. Their error could overtake that of the write, and
        // the node would then stop without naming the cause.
        let disk = lock(&self.disk);
        if disk.generation != self.generation {
            return Err(StorageError::Poisoned);
        }
        disk.log.read(indexes, max_bytes)
    }
}

impl MemoryDisk {
    /// Remembers a batch that a crash may lose, and what it is about to replace.
    fn add_unsynced(&mut self, batch: &WriteBatch) {
        let hard_state = self.log.hard_state;
        let unsynced = self.unsynced.get_or_insert(Unsynced { hard_state, ..Unsynced::default() });
        if batch.changes_log() && unsynced.log.is_none() {
            unsynced.log = Some(self.log.clone());
        }
        unsynced.batches.push(batch.clone());
    }
}

impl MemoryLog {
    fn write(&mut self, batch: WriteBatch) {
        self.identity = batch.identity.or(self.identity);
        if let Some(base) = batch.reset_to {
            self.entries.clear();
            self.base = base;
        }
        if let Some(base) = batch.compact_to {
            self.entries.drain(..self.position(base.log_id.index + 1));
            self.base = base;
        }

        if let Some(first) = batch.entries.first() {
            self.entries.truncate(self.position(first.log_id.index));
        }
        self.entries.extend(batch.entries);
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
    }

    fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let first = self.base.log_id.index + 1;
        if indexes.start < first {
            return Err(StorageError::Compacted { first });
        }

        let count =
            usize::try_from(indexes.end.saturating_sub(indexes.start)).unwrap_or(usize::MAX);
        let entries = self.entries.iter().skip(self.position(indexes.start)).take(count);
        Ok(take_bytes(entries, max_bytes, |entry| entry.encoded_len() as u64).cloned().collect())
    }

    fn recovered(&self) -> Recovered {
        let mut terms: Vec<LogId> = self.entries.iter().map(Entry::log_id).collect();
        terms.dedup_by_key(|log_id| log_id.term);
        Recovered {
            identity: self.identity,
            base: self.base.clone(),
            hard_state: self.hard_state,
            last: self.entries.back().map_or(self.base.log_id, |entry| entry.log_id),
            terms,
            changes: self.entries.iter().filter(|entry| entry.is_change()).cloned().collect(),
            bytes: self.entries.iter().map(|entry| entry.encoded_len() as u64).sum(),
            dropped_bytes: 0,
        }
    }

    fn position(&self, index: u64) -> usize {
        let offset = index.saturating_sub(self.base.log_id.index + 1);
        usize::try_from(offset).unwrap_or(usize::MAX).min(self.entries.len())
    }
}

/// Snapshots in memory. **All data is lost when the process ends.** Clones share the same data.
#[derive(Clone, Debug, Default)]
pub struct MemorySnapshotStore {
    snapshots: Arc<Mutex<BTreeMap<LogId, (SnapshotMeta, Bytes)>>>,
}

impl MemorySnapshotStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

#[async_trait]
impl SnapshotStore for MemorySnapshotStore {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        Ok(Box::new(AllowStdIo::new(MemorySink { store: self.clone(), meta, bytes: Vec::new() })))
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        Ok(lock(&self.snapshots).values().rev().map(|(meta, _)| meta.clone()).collect())
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        let snapshots = lock(&self.snapshots);
        let Some((_, bytes)) = snapshots.get(&meta.log_id) else {
            let missing = io::Error::from(io::ErrorKind::NotFound);
            return Err(StorageError::io("opening a snapshot")(missing));
        };
        let from = usize::try_from(from).unwrap_or(usize::MAX).min(bytes.len());
        Ok(Box::pin(Cursor::new(bytes.slice(from..))))
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        lock(&self.snapshots).remove(&meta.log_id);
        Ok(())
    }
}

struct MemorySink {
    store: MemorySnapshotStore,
    meta: SnapshotMeta,
    bytes: Vec<u8>,
}

impl io::Write for MemorySink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[async_trait]
impl SnapshotSink for AllowStdIo<MemorySink> {
    async fn commit(self: Box<Self>) -> Result<SnapshotMeta, StorageError> {
        let MemorySink { store, meta, bytes } = self.into_inner();
        let meta = SnapshotMeta { size_bytes: bytes.len() as u64, ..meta };
        lock(&store.snapshots).insert(meta.log_id, (meta.clone(), bytes.into()));
        Ok(meta)
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::*;

    fn batch(first: u64, count: u64, sync: bool) -> WriteBatch {
        let entries = (first..first + count)
            .map(|index| Entry::application(LogId { term: 1, index }, b"12345"))
            .collect();
        WriteBatch { entries, sync, ..WriteBatch::default() }
    }

    /// P55.
    #[test]
    fn crash_keeps_synced_data_and_whole_batches() {
        let mut store = MemoryLogStore::new();
        block_on(store.write(batch(1, 3, true))).unwrap();
        block_on(store.write(batch(3, 4, false))).unwrap();
        block_on(store.write(batch(7, 1, false))).unwrap();
        assert_eq!(store.unsynced(), 2);
        let mut after = store.crash(1);
        assert!(matches!(block_on(store.write(batch(8, 1, true))), Err(StorageError::Poisoned)));
        assert_eq!(block_on(after.recover()).unwrap().last.index, 6);
        let mut after = after.crash(0);
        assert_eq!(block_on(after.recover()).unwrap().last.index, 6, "nothing more to lose");
    }

    #[test]
    fn failed_write_is_final() {
        let mut store = MemoryLogStore::new();
        store.fail_next_write();
        assert!(block_on(store.write(batch(1, 1, true))).is_err());
        assert!(matches!(block_on(store.write(batch(1, 1, true))), Err(StorageError::Poisoned)));
    }

    #[test]
    fn reads_do_not_hide_the_cause_of_a_failed_write() {
        let mut store = MemoryLogStore::new();
        block_on(store.write(batch(1, 3, true))).unwrap();
        store.fail_next_write();
        block_on(store.write(batch(4, 1, true))).unwrap_err();

        assert_eq!(block_on(store.read(1..4, u64::MAX)).unwrap().len(), 3);
    }

    /// P55.
    #[test]
    fn replacing_a_snapshot_keeps_open_readers_valid() {
        use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let store = MemorySnapshotStore::new();
        let log_id = LogId { term: 1, index: 9 };
        let write = |bytes: &'static [u8]| async {
            let meta = SnapshotMeta { log_id, system: Bytes::new(), size_bytes: 0 };
            let mut sink = store.create(meta).await.unwrap();
            sink.write_all(bytes).await.unwrap();
            sink.commit().await.unwrap()
        };
        let read = |mut reader: ByteReader| async move {
            let mut read = Vec::new();
            reader.read_to_end(&mut read).await.unwrap();
            read
        };
        block_on(async {
            let old = write(b"old").await;
            let reader = store.open(&old, 0).await.unwrap();
            let new = write(b"newer").await;
            let newer = store.open(&new, 0).await.unwrap();
            store.remove(&new).await.unwrap();
            assert_eq!(
                (&read(reader).await[..], &read(newer).await[..]),
                (&b"old"[..], &b"newer"[..])
            );
        });
    }
}
