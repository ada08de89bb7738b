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

    /// Writes a batch either before or after the delay of the disk, so that a crash during the
    /// delay may or may not lose it.
    async fn write_with_delay(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        let pauses_afterwards = self.rng.bool();
        if !pauses_afterwards {
            self.pause().await;
        }
        self.inner.write(batch).await?;
        if pauses_afterwards {
            self.pause().await;
        }
        Ok(())
    }

    /// Tells the checker that a write has completed, and whether it is durable.
    fn report_write_done(&self, requests_sync: bool) {
        // Only the store in memory has a `disk_speed`. The file store fsyncs every write.
        let has_files = self.disk_speed.is_none();
        let is_durable = requests_sync || has_files;
        self.checker.stop_write_timer(self.id.get(), requests_sync);
        // The watermark, the last fsynced record, limits what corruption can silently remove.
        let watermark = self.files.as_ref().map(|files| files.watermark(self.process.id()));
        self.checker.write_done(self.id.get(), is_durable, watermark);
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
    /// Recovers the log, and lets the checker compare it with what was written before.
    async fn recover(&mut self) -> Result<Recovered, StorageError> {
        let recovered = self.inner.recover().await?;
        // The wrappers of this server learn its node id from the log.
        if let Some(identity) = &recovered.identity {
            self.id.set(identity.node);
        }

        let reader = self.inner.reader();
        let entries = read_all_entries(&*reader, &recovered).await?;

        // Injected corruption at the end of the log can look like a torn write. The checker must
        // know which acknowledged writes the recovery may therefore have dropped.
        let losable_writes = self.files.as_ref().map(|files| files.window(self.process.id()));
        let may_start = self.checker.recovered(
            self.id.get(),
            &recovered,
            &entries,
            losable_writes.unwrap_or_default(),
        );
        if !may_start {
            // Corruption has silently removed acknowledged writes, which is a documented exception
            // to the guarantees. Fail the start, so that the invariants still hold for the run.
            let reason = "the disk has failed".to_owned();
            return Err(StorageError::Corrupt {
                location: "the log".to_owned(),
                offset: 0,
                reason,
            });
        }
        Ok(recovered)
    }

    /// Writes a batch, and reports its beginning and its end to the checker.
    ///
    /// The fault plan can kill a server at a `Moment`, such as just before it installs a snapshot,
    /// or just after it has written a membership change. A write that is cut short by a kill
    /// returns `Poisoned`.
    async fn write(&mut self, batch: WriteBatch) -> Result<(), StorageError> {
        let server = self.process.id();
        if installs_snapshot(&batch) {
            let was_killed = self.links.kill_at_moment(server, Moment::Installing);
            if was_killed {
                return Err(StorageError::Poisoned);
            }
        }

        if let Some(identity) = &batch.identity {
            self.id.set(identity.node);
        }
        self.checker.write_begun(self.id.get(), &batch);
        self.checker.start_write_timer(self.id.get());
        if let Some(state) = &batch.hard_state {
            self.checker.term_written(state.term());
        }
        let moments = moments_after(&batch);
        let requests_sync = batch.sync;

        self.write_with_delay(batch).await?;

        // A server that was killed meanwhile must not report the write as complete.
        if !self.process.is_running() {
            return Err(StorageError::Poisoned);
        }

        self.report_write_done(requests_sync);

        // Each call kills the server only if the fault plan has chosen that moment.
        for moment in moments {
            self.links.kill_at_moment(server, moment);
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

fn installs_snapshot(batch: &WriteBatch) -> bool {
    let Some(base) = &batch.reset_to else { return false };
    base.log_id.index > 1 || !batch.entries.is_empty()
}

/// Reads all entries of a recovered log.
async fn read_all_entries(
    reader: &dyn LogReader,
    recovered: &Recovered,
) -> Result<Vec<Entry>, StorageError> {
    let mut next = recovered.base.log_id.index + 1;
    let end = recovered.last.index + 1;
    let mut entries = Vec::new();
    while next < end {
        let max_bytes = 1 << 20;
        let more = reader.read(next..end, max_bytes).await?;
        next += more.len() as u64;
        entries.extend(more);
    }
    Ok(entries)
}

/// Returns the moments for planned faults that a server reaches by writing this batch.
fn moments_after(batch: &WriteBatch) -> impl Iterator<Item = Moment> + use<> {
    let entries = &batch.entries;
    let has_internal_entry = entries.iter().any(|entry| is_internal(entry) && !is_batch(entry));
    let moments = [
        installs_snapshot(batch).then_some(Moment::Installed),
        entries.iter().any(Entry::is_change).then_some(Moment::ChangedMembership),
        entries.iter().any(is_batch).then_some(Moment::WroteBatch),
        has_internal_entry.then_some(Moment::WroteInternalEntry),
    ];
    moments.into_iter().flatten()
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
