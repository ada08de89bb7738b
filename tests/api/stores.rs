//! A log and a snapshot store in memory, with faults that a test switches on.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::io::AsyncReadExt as _;
use futures::stream::{self, TryStreamExt as _};
use kontiki::LogId;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::{
    Entry, LogReader, LogStore, MemoryLogStore, MemorySnapshotStore, Recovered, SnapshotMeta,
    SnapshotSink, SnapshotStore, StorageError, WriteBatch,
};

/// The faults of the logs of a cluster. Each field has the number of the affected server, or 0.
#[derive(Default)]
pub(crate) struct LogFaults {
    /// Reads wait.
    pub(crate) blocked: AtomicU64,
    /// The disk writes 10 MB per second.
    pub(crate) slow: AtomicU64,
    /// Writes wait.
    pub(crate) stalled: AtomicU64,
}

/// The log of each server in a cluster.
#[derive(Clone)]
pub(crate) struct FaultyLog {
    pub(crate) log: MemoryLogStore,
    pub(crate) server: u64,
    pub(crate) faults: Arc<LogFaults>,
    pub(crate) runtime: Arc<dyn Runtime>,
}

impl FaultyLog {
    fn has(&self, fault: &AtomicU64) -> bool {
        fault.load(Ordering::SeqCst) == self.server
    }

    async fn pause(&self, time: Duration) {
        self.runtime.timer(self.runtime.now() + time).await;
    }
}

#[async_trait]
impl LogStore for FaultyLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        self.log.recover().await
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        if self.has(&self.faults.slow) {
            let bytes: usize = batch.entries.iter().map(Entry::encoded_len).sum();
            self.pause(Duration::from_nanos(100 * bytes as u64)).await;
        }
        while self.has(&self.faults.stalled) {
            self.pause(Duration::from_millis(10)).await;
        }
        self.log.write(batch).await
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        Arc::new(self.clone())
    }
}

#[async_trait]
impl LogReader for FaultyLog {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        while self.has(&self.faults.blocked) {
            self.pause(Duration::from_millis(1)).await;
        }
        self.log.read(indexes, max_bytes).await
    }
}

/// Snapshots on a disk that can fail.
#[derive(Debug)]
pub(crate) struct FaultySnapshots {
    pub(crate) store: MemorySnapshotStore,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// The next read fails at [`BREAK_AT`].
    pub(crate) breaks: Arc<AtomicBool>,
    /// Only the first half of this snapshot can be read.
    pub(crate) damaged: Option<LogId>,
    /// No snapshot can be created.
    pub(crate) is_full: AtomicBool,
    /// A snapshot takes half a second to open.
    pub(crate) is_slow: bool,
}

impl FaultySnapshots {
    /// Returns an empty store without faults.
    pub(crate) fn new(runtime: &Arc<dyn Runtime>) -> Self {
        Self {
            store: MemorySnapshotStore::new(),
            runtime: Arc::clone(runtime),
            breaks: Arc::default(),
            damaged: None,
            is_full: AtomicBool::new(false),
            is_slow: false,
        }
    }
}

#[async_trait]
impl SnapshotStore for FaultySnapshots {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        if self.is_full.load(Ordering::SeqCst) {
            let full = io::Error::from(io::ErrorKind::StorageFull);
            return Err(StorageError::io("creating a snapshot")(full));
        }
        self.store.create(meta).await
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.store.list().await
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        if self.is_slow {
            self.runtime.timer(self.runtime.now() + Duration::from_millis(500)).await;
        }
        let reader = self.store.open(meta, from).await?;
        if self.damaged == Some(meta.log_id) {
            let damage = io::Error::new(io::ErrorKind::InvalidData, "damaged");
            let rest = stream::iter([Err::<Vec<u8>, _>(damage)]).into_async_read();
            return Ok(Box::pin(reader.take(meta.size_bytes / 2).chain(rest)));
        }
        if from > 0 {
            return Ok(reader);
        }
        let rest = self.store.open(meta, BREAK_AT).await?;
        let breaks = Arc::clone(&self.breaks);
        let middle = stream::once(async move {
            match breaks.swap(false, Ordering::SeqCst) {
                true => Err(io::Error::other("the disk has failed")),
                false => Ok(Vec::<u8>::new()),
            }
        });
        let middle = Box::pin(middle).into_async_read();
        Ok(Box::pin(reader.take(BREAK_AT).chain(middle).chain(rest)))
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.store.remove(meta).await
    }
}

/// The number of bytes that a read returns before it fails.
const BREAK_AT: u64 = 200_000;
