//! The state that the writer of a log shares with its nodes, and the task in the background.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::select;

use super::reader::LogFileReader;
use super::recycled::RecycledSegments;
use super::scrub::Scrubber;
use super::segment::Format;
use super::space::Space;
use super::unfinished::UnfinishedSnapshots;
use super::watermark::Watermark;
use crate::common::flag::Flag;
use crate::common::lock::lock;
use crate::runtime::{BoxFuture, Files, Runtime, Timer};
use crate::storage::{Claim, Maintain, Maintenance, Pace, Room, StorageError};

pub(crate) struct LogMaintenance {
    files: Arc<dyn Files>,
    pub(super) watermark: Watermark,
    pub(crate) scrubber: Scrubber,
    pub(super) recycled: Arc<RecycledSegments>,
    /// Unfinished snapshots on the same disk. The log uses their space if the disk is full.
    pub(crate) snapshots: UnfinishedSnapshots,
    space: Mutex<Space>,
    /// Whether the writer has left work for its next call.
    has_backlog: AtomicBool,
    /// Whether the next call of the writer may find files to remove, as the first one may.
    may_remove_files: AtomicBool,
    has_started: AtomicBool,
    stopped: Flag,
    /// Set when a write that waits for space should make another attempt.
    measured: Flag,
    next_node: AtomicU64,
    wakers: Mutex<BTreeMap<u64, Arc<dyn Fn() + Send + Sync>>>,
}

impl LogMaintenance {
    pub(super) fn new(
        files: Arc<dyn Files>,
        format: Format,
        segment_bytes: u64,
        watermark: Watermark,
    ) -> Arc<Self> {
        Arc::new(Self {
            watermark,
            scrubber: Scrubber::new(Arc::clone(&files), format),
            recycled: RecycledSegments::new(Arc::clone(&files), segment_bytes),
            snapshots: UnfinishedSnapshots::default(),
            space: Mutex::new(Space::new(format, segment_bytes)),
            has_backlog: false.into(),
            may_remove_files: true.into(),
            has_started: false.into(),
            stopped: Flag::default(),
            measured: Flag::default(),
            next_node: 0.into(),
            wakers: Mutex::default(),
            files,
        })
    }

    /// Returns the access for the node whose entries `reader` reads. `has_snapshots` states whether
    /// its snapshots are on the same disk.
    pub(crate) fn for_node(
        self: &Arc<Self>,
        reader: Arc<LogFileReader>,
        has_snapshots: bool,
    ) -> Maintenance {
        let id = self.next_node.fetch_add(1, Ordering::Relaxed);
        Maintenance(Arc::new(NodeAccess { log: Arc::clone(self), id, reader, has_snapshots }))
    }

    pub(crate) fn set_backlog(&self, has_backlog: bool) {
        self.has_backlog.store(has_backlog, Ordering::Relaxed);
    }

    pub(super) fn set_may_remove_files(&self, may_remove: bool) {
        self.may_remove_files.store(may_remove, Ordering::Relaxed);
    }

    pub(super) fn space(&self) -> MutexGuard<'_, Space> {
        lock(&self.space)
    }

    /// Returns whether the task runs, and a node calls the writer again if it has a backlog.
    pub(super) fn is_running(&self) -> bool {
        self.has_started.load(Ordering::Relaxed) && !self.stopped.is_set()
    }

    /// Waits until there may be space again. Returns `false` at once if no task measures it.
    pub(super) async fn wait_for_space(&self) -> bool {
        self.measured.take();
        if !self.is_running() {
            return false;
        }
        self.measured.wait().await;
        true
    }

    pub(super) fn should_end_segment(&self) -> bool {
        self.scrubber.is_current_corrupt() || self.space().is_current_too_long()
    }

    /// Fsyncs the watermark and measures the free disk space in the background, until the log is
    /// stopped.
    ///
    /// The watermark is a small file with the number of the last fsynced record, with which
    /// recovery tells corruption from a torn write. Appends update it, and normally leave its fsync
    /// to this task.
    async fn run(&self, runtime: &dyn Runtime) -> Result<(), StorageError> {
        let has_changed = &self.watermark.has_changed;
        let mut pressure = Pressure::default();
        self.measure().await;

        while !self.stopped.is_set() {
            // A full disk is measured more often, because writes may be waiting for space.
            let pause = if self.space().is_full() { WATERMARK_DELAY } else { MEASURE_INTERVAL };
            let mut timer = runtime.timer(runtime.now() + pause);
            self.wait_for_watermark_or_stop(&mut timer).await;

            // Delay the fsync, so that it covers several writes.
            if has_changed.take() {
                timer.as_mut().reset(runtime.now() + WATERMARK_DELAY);
                self.sync_watermark_after(timer).await?;
            }

            // Wake idle nodes to compact their logs, if space has become short or a segment
            // corrupt.
            self.measure().await;
            pressure = self.wake_nodes(pressure);
        }

        if has_changed.take() {
            self.watermark.flush().await?;
        }
        Ok(())
    }

    /// Waits until the watermark has changed, the log is stopped, or `timeout` fires.
    async fn wait_for_watermark_or_stop(&self, timeout: &mut Pin<Box<dyn Timer>>) {
        poll_fn(|cx| {
            let changed = self.watermark.has_changed.poll_set(cx);
            let stopped = self.stopped.poll_set(cx);
            if changed.is_ready() || stopped.is_ready() {
                return Poll::Ready(());
            }
            timeout.as_mut().poll(cx)
        })
        .await;
    }

    /// Fsyncs the watermark after `delay`, unless the log is stopped by then.
    ///
    /// The caller must have cleared `has_changed`. A watermark that is written just too late for
    /// this fsync sets that flag again, and therefore causes another fsync.
    async fn sync_watermark_after(&self, delay: Pin<Box<dyn Timer>>) -> Result<(), StorageError> {
        select(delay, pin!(self.stopped.wait())).await;
        if self.stopped.is_set() {
            // Leave the fsync to the final flush in `run`.
            self.watermark.has_changed.set();
        } else {
            self.watermark.sync().await?;
        }
        Ok(())
    }

    /// Measures the free space, and wakes a write that waits for it.
    async fn measure(&self) {
        self.snapshots.remove_abandoned().await;

        // If the writer measures the disk in the meantime, this result is out of date.
        let measurements = self.space().measurements;
        let free = self.files.free_bytes().await;
        let free_for_snapshots = self.measure_snapshot_volume(free).await;

        let mut space = self.space();
        space.free_for_snapshots = free_for_snapshots;
        if space.measurements == measurements {
            space.free = free;
            space.log.recycled = self.recycled.bytes();
        }
        self.measured.set();
    }

    /// Returns by how much the free space of the snapshots exceeds `log_free`, that of the log.
    ///
    /// On a shared volume, this is zero. Device numbers would not show that: the subvolumes of
    /// btrfs and the datasets of ZFS have different ones, and still share their space.
    async fn measure_snapshot_volume(&self, log_free: Option<u64>) -> u64 {
        let Some(log_free) = log_free else { return 0 };
        let Some(directory) = self.snapshots.directory() else { return 0 };
        let snapshots_free = directory.free_bytes().await.unwrap_or(u64::MAX);
        if snapshots_free <= log_free {
            return 0;
        }

        // A file on a shared volume may have been deleted between the two measurements.
        let Some(log_free_again) = self.files.free_bytes().await else { return 0 };
        snapshots_free.saturating_sub(log_free.max(log_free_again))
    }

    /// Wakes sleeping groups if there is a new reason to compact their logs. Returns the current
    /// reasons.
    fn wake_nodes(&self, before: Pressure) -> Pressure {
        let newest_corrupt = self.scrubber.newest_corrupt();
        let space = self.space();
        let now = Pressure { is_tight: space.is_tight(), is_full: space.is_full(), newest_corrupt };
        drop(space);

        let became_tight = now.is_tight && !before.is_tight;
        let became_full = now.is_full && !before.is_full;
        let has_new_corruption =
            newest_corrupt.is_some() && newest_corrupt != before.newest_corrupt;
        if became_tight || became_full || has_new_corruption {
            let wakers: Vec<_> = lock(&self.wakers).values().cloned().collect();
            for wake in &wakers {
                wake();
            }
        }

        now
    }
}

/// The reasons to compact the log.
#[derive(Clone, Copy, Default)]
struct Pressure {
    is_tight: bool,
    is_full: bool,
    newest_corrupt: Option<u64>,
}

struct NodeAccess {
    log: Arc<LogMaintenance>,
    id: u64,
    reader: Arc<LogFileReader>,
    has_snapshots: bool,
}

#[async_trait]
impl Maintain for NodeAccess {
    fn run(&self, runtime: Arc<dyn Runtime>) -> BoxFuture<'static, Result<(), StorageError>> {
        let log = Arc::clone(&self.log);
        log.has_started.store(true, Ordering::Relaxed);
        Box::pin(async move { log.run(&*runtime).await })
    }

    fn await_watermark(&self) {
        self.log.watermark.await_from_now_on();
    }

    fn stop(&self) {
        // The last writes of a shutdown follow the end of the task.
        self.log.watermark.await_from_now_on();
        self.log.stopped.set();
        self.log.measured.set();
    }

    fn on_pressure(&self, wake: Arc<dyn Fn() + Send + Sync>) {
        lock(&self.log.wakers).insert(self.id, wake);
    }

    fn claim(&self, mut claim: Claim) -> Option<Room> {
        if !self.has_snapshots {
            claim.snapshot_bytes = 0;
            claim.unsaved_bytes = 0;
        }

        let mut space = self.log.space();
        space.set_claim(self.id, Some(claim));
        space.room()
    }

    fn catalog_bytes(&self) -> u64 {
        self.log.space().catalog_bytes()
    }

    fn allocated_bytes(&self) -> u64 {
        self.log.space().allocated_bytes()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.log.space().free
    }

    fn needs_write(&self) -> bool {
        self.log.has_backlog.load(Ordering::Relaxed)
            || self.log.should_end_segment()
            || self.log.space().has_excess()
            || (self.log.may_remove_files.load(Ordering::Relaxed) && self.log.space().is_tight())
    }

    async fn scrub(&self, pace: &Pace) {
        self.log.scrubber.run(pace).await;
        if self.is_corrupt() {
            // The writer of a `Host` must copy the entries of the groups that do not run.
            self.log.set_backlog(true);
        }
    }

    fn note_corruption(&self, error: &StorageError) -> bool {
        let Some(segment) = self.reader.bad_segment(error) else { return false };
        self.log.scrubber.note_corruption(segment, error.clone());
        true
    }

    fn take_findings(&self) -> Vec<StorageError> {
        self.log.scrubber.take_findings()
    }

    fn is_corrupt(&self) -> bool {
        self.log.scrubber.newest_corrupt().is_some()
    }

    fn blocks_healing(&self) -> bool {
        // The log of one group removes its segments in order, so earlier ones count, too.
        self.log.scrubber.newest_corrupt().is_some_and(|corrupt| {
            self.reader.lock().iter().any(|(_, location)| location.segment <= corrupt)
        })
    }
}

impl Drop for NodeAccess {
    fn drop(&mut self) {
        self.log.space().set_claim(self.id, None);
        lock(&self.log.wakers).remove(&self.id);
    }
}

/// The time for which the watermark of a record may lack an fsync. `Config::fsync_watermark` and
/// the guide state this number.
const WATERMARK_DELAY: Duration = Duration::from_millis(100);
/// The time between two measurements of a disk while the log is idle.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
impl LogMaintenance {
    /// Asserts that only this number of idle nodes use the log.
    pub(crate) fn assert_idle_nodes(&self, nodes: usize) {
        self.space().assert_idle_nodes(nodes);
        // The node that runs the maintenance never sleeps, and has no waker.
        assert_eq!(lock(&self.wakers).len(), nodes - 1, "wakers");
        assert!(!self.snapshots.is_any_written(), "an unfinished snapshot remains");
    }
}
