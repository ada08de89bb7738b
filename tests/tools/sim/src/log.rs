//! A wrapper around a log store that reports its operations to the checker.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fastrand::Rng;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{Files, Runtime as _};
use kontiki::storage::{
    Entry, LogReader, LogStore, Maintenance, Recovered, StorageError, WriteBatch,
};

use crate::checker::Checker;
use crate::log_files::LogFiles;
use crate::own_id::OwnId;
use crate::plan::Moment;
use crate::wire::Links;

pub(crate) struct WatchedLog {
    pub(crate) inner: Box<dyn LogStore>,
    pub(crate) process: Arc<SimProcess>,
    pub(crate) id: OwnId,
    pub(crate) checker: Checker,
    pub(crate) links: Arc<Links>,
    /// The simulated delays of a store of objects.
    pub(crate) disk_speed: Option<Arc<DiskSpeed>>,
    pub(crate) rng: Rng,
    /// The maximum duration of a read, in microseconds.
    pub(crate) read_us: u64,
    /// Exists if disks become corrupt in this run.
    pub(crate) files: Option<Arc<LogFiles>>,
}

impl WatchedLog {
    /// Waits as long as a disk would need. The store of objects writes atomically before or after
    /// this delay, so a crash during the delay leaves all or nothing.
    async fn pause(&mut self) {
        let Some(disk_speed) = &self.disk_speed else { return };
        while disk_speed.stalled.load(Ordering::Relaxed) {
            self.process.timer(self.process.now() + Duration::from_millis(10)).await;
        }
        let times = disk_speed.times.load(Ordering::Relaxed).max(1);
        let min_us = if disk_speed.is_steady.load(Ordering::Relaxed) { 400 } else { 50 };
        let pause = Duration::from_micros(self.rng.u64(min_us..1_000)) * times;
        self.process.timer(self.process.now() + pause).await;
    }
}

/// The kind of an entry of the library itself, which ends the head of an entry (`docs/formats.md`).
const INTERNAL: u8 = 2;
/// The type of an internal entry that contains commands.
const BATCH: u8 = 9;

pub(crate) fn is_internal(entry: &Entry) -> bool {
    entry.head().last() == Some(&INTERNAL)
}

/// Returns whether an entry contains several commands.
pub(crate) fn is_batch(entry: &Entry) -> bool {
    is_internal(entry) && entry.payload().first() == Some(&BATCH)
}

/// The speed of a disk of objects.
#[derive(Default)]
pub(crate) struct DiskSpeed {
    /// The factor by which the disk is slower than usual. 0 and 1 mean the usual speed.
    pub(crate) times: AtomicU32,
    /// `true` if no write is much quicker than the others.
    pub(crate) is_steady: AtomicBool,
    /// `true` if the disk is stalled.
    pub(crate) stalled: AtomicBool,
}

#[async_trait]
impl LogStore for WatchedLog {
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        let recovered = self.inner.recover().await?;
        recovered.identity.iter().for_each(|identity| self.id.set(identity.node));
        let reader = self.inner.reader();
        let (mut next, end) = (recovered.base.log_id.index + 1, recovered.last.index + 1);
        let mut entries = Vec::new();
        while next < end {
            let more = reader.read(next..end, 1 << 20).await?;
            next += more.len() as u64;
            entries.extend(more);
        }
        let window = self.files.as_ref().map(|files| files.window(self.process.id()));
        if !self.checker.recovered(self.id.get(), &recovered, &entries, window.unwrap_or_default())
        {
            // Guarantees admits that no invariant holds if this server takes part. So that the run
            // can continue, its disk now fails completely.
            let reason = "the disk has failed".to_owned();
            return Err(StorageError::Corrupt {
                location: "the log".to_owned(),
                offset: 0,
                reason,
            });
        }
        Ok(recovered)
    }

    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        let snapshot_started = batch.reset_to.is_some() && !batch.entries.is_empty();
        let snapshot_started =
            snapshot_started || batch.reset_to.as_ref().is_some_and(|b| b.log_id.index > 1);
        let changes = batch.entries.iter().any(Entry::is_change);
        let batches = batch.entries.iter().any(is_batch);
        let internal = batch.entries.iter().any(|entry| is_internal(entry) && !is_batch(entry));
        let synced = batch.sync || self.disk_speed.is_none();
        if snapshot_started && self.links.kill_at_moment(self.process.id(), Moment::Installing) {
            return Err(StorageError::Poisoned);
        }
        batch.identity.iter().for_each(|identity| self.id.set(identity.node));
        self.checker.write_begun(self.id.get(), &batch);
        self.checker.time_write(self.id.get(), None);
        let has_synced = Some(batch.sync);
        let late = self.rng.bool();
        if !late {
            self.pause().await;
        }
        self.inner.write(batch).await?;
        if late {
            self.pause().await;
        }
        if !self.process.is_running() {
            return Err(StorageError::Poisoned);
        }
        self.checker.time_write(self.id.get(), has_synced);
        let watermark = self.files.as_ref().map(|files| files.watermark(self.process.id()));
        self.checker.write_done(self.id.get(), synced, watermark);
        let moments = [
            (snapshot_started, Moment::Installed),
            (changes, Moment::ChangedMembership),
            (batches, Moment::WroteBatch),
            (internal, Moment::WroteInternalEntry),
        ];
        for (_, moment) in moments.into_iter().filter(|(did, _)| *did) {
            self.links.kill_at_moment(self.process.id(), moment);
        }
        Ok(())
    }

    fn reader(&self) -> Arc<dyn LogReader> {
        let inner = self.inner.reader();
        if self.read_us == 0 {
            return inner;
        }
        Arc::new(SlowReader { inner, process: Arc::clone(&self.process), read_us: self.read_us })
    }

    fn is_full(&self) -> bool {
        self.inner.is_full()
    }

    fn directory(&self) -> Option<Arc<dyn Files>> {
        self.inner.directory()
    }

    fn maintenance(&self) -> Option<Maintenance> {
        self.inner.maintenance()
    }
}

/// Reads a log at the speed of a slow disk.
struct SlowReader {
    inner: Arc<dyn LogReader>,
    process: Arc<SimProcess>,
    /// The maximum duration of a read, in microseconds.
    read_us: u64,
}

#[async_trait]
impl LogReader for SlowReader {
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let pause = Duration::from_micros(self.process.random() % self.read_us);
        self.process.timer(self.process.now() + pause).await;
        self.inner.read(indexes, max_bytes).await
    }
}
