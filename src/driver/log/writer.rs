//! Writes to the log store, one batch at a time.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::disk_state::DiskState;
use super::reader::TimedReader;
use crate::core::WriteJob;
use crate::runtime::{BoxFuture, Runtime};
use crate::storage::{LogReader, LogStore, Maintain, StorageError, WriteBatch};

type LogBox = Box<dyn LogStore>;

/// Owns the log store and runs its writes as part of the event loop.
///
/// While a write is pending, the core merges all further changes into the next one.
pub(crate) struct LogWriter {
    state: StoreState,
    /// The write in progress.
    write: Write,
    /// `true` if the store had little space after the last write.
    is_full: bool,
    /// After a failed write, the store must get no further one (W6 in `src/core/engine`).
    has_failed: bool,
    /// The time at which the store last checked whether it has space again.
    space_checked_at: Option<Instant>,
    /// The timing of the current write.
    current: Option<DiskOperation>,
    /// Whether the current write includes an fsync.
    is_synced: bool,
    /// The duration of the last write with an fsync, beyond the time for its size.
    last_sync: Duration,
    /// The earliest time for the next warning about a slow disk.
    pub(super) next_warning: Option<Instant>,
    pub(super) reader: Arc<TimedReader>,
    /// The beginning of the stalled write that the status shows.
    pub(super) reported_stall: Option<Instant>,
    pub(super) maintenance: Option<RunningMaintenance>,
}

/// Ends the background task of the log when it is dropped, also after a panic of the event loop.
pub(super) struct RunningMaintenance(pub(super) Arc<dyn Maintain>);

impl Drop for RunningMaintenance {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// The timing of a pending write or read.
#[derive(Clone, Copy)]
pub(super) struct DiskOperation {
    pub(super) began: Instant,
    /// The time that a slow disk may need for the size of the operation.
    transfer_time: Duration,
}

impl DiskOperation {
    /// Creates an operation that gets no additional time for its size.
    fn new(began: Instant) -> Self {
        Self { began, transfer_time: Duration::ZERO }
    }

    /// Returns how long the operation has taken so far, beyond the time for its size.
    pub(super) fn delay(self, now: Instant) -> Duration {
        now.saturating_duration_since(self.began).saturating_sub(self.transfer_time)
    }
}

/// What is written.
#[expect(clippy::large_enum_variant, reason = "there is one value, which lives with its writer")]
pub(crate) enum Write {
    /// The first state of a server.
    Initialization,
    Job(WriteJob),
    /// Nothing. The store only manages its space and its files.
    SpaceCheck,
}

enum StoreState {
    Idle(LogBox),
    Writing(BoxFuture<'static, (LogBox, Result<(), StorageError>)>),
    /// The write has ended, and the event loop has not taken its result yet.
    Written(LogBox, Result<(), StorageError>),
    /// A temporary value while the state changes.
    Taken,
}

impl LogWriter {
    pub(crate) fn new(log: LogBox, runtime: Arc<dyn Runtime>) -> Self {
        Self {
            reader: Arc::new(TimedReader::new(log.reader(), runtime)),
            state: StoreState::Idle(log),
            write: Write::Initialization,
            is_full: false,
            has_failed: false,
            space_checked_at: None,
            current: None,
            is_synced: false,
            last_sync: Duration::ZERO,
            next_warning: None,
            reported_stall: None,
            maintenance: None,
        }
    }

    /// Starts to write a job of the core. The writer must be idle.
    pub(crate) fn write(&mut self, mut job: WriteJob, now: Instant) {
        let bytes: usize = job.batch.entries.iter().map(|entry| entry.data.len()).sum();
        let transfer_time = Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND);
        self.current = Some(DiskOperation { began: now, transfer_time });

        let batch = std::mem::take(&mut job.batch);
        self.start(Write::Job(job), batch);
    }

    /// Starts to write the first state of this server. The writer must be idle.
    pub(crate) fn initialize(&mut self, batch: WriteBatch) {
        self.start(Write::Initialization, batch);
    }

    /// Starts an empty write if the idle store needs one: a full store then checks whether it has
    /// space again, and any store finishes the maintenance that it only does during writes.
    pub(crate) fn check_space(&mut self, now: Instant) {
        if !self.is_idle() {
            return;
        }

        let is_check_due = self
            .space_checked_at
            .is_none_or(|checked| now.saturating_duration_since(checked) >= SPACE_CHECK_INTERVAL);
        if (self.is_full && is_check_due) || self.maintenance_needs_write() {
            self.space_checked_at = Some(now);
            self.current = Some(DiskOperation::new(now));
            self.start(Write::SpaceCheck, WriteBatch::default());
        }
    }

    /// Returns whether the store has space only for a few more writes.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Lets the current write make progress. [`poll`](Self::poll) returns its result.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_>) {
        if let StoreState::Writing(write) = &mut self.state
            && let Poll::Ready((log, result)) = write.as_mut().poll(cx)
        {
            self.state = StoreState::Written(log, result);
        }
    }

    /// Returns the write that has finished.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Write, StorageError>> {
        self.advance(cx);
        let (log, result) = match std::mem::replace(&mut self.state, StoreState::Taken) {
            StoreState::Written(log, result) => (log, result),
            unfinished => {
                self.state = unfinished;
                return Poll::Pending;
            }
        };

        self.is_full = log.is_full();
        self.state = StoreState::Idle(log);
        if let Err(error) = result {
            self.has_failed = true;
            return Poll::Ready(Err(error));
        }

        let write = std::mem::replace(&mut self.write, Write::Initialization);
        Poll::Ready(Ok(write))
    }

    /// Returns the beginning of the current write, if it is a job of the core.
    pub(crate) fn write_began(&self) -> Option<Instant> {
        match self.write {
            Write::Job(_) => self.current.map(|write| write.began),
            Write::Initialization | Write::SpaceCheck => None,
        }
    }

    /// Measures the write that has just finished. Returns `None` if it had no fsync.
    pub(super) fn take_sync_time(&mut self, now: Instant) -> Option<Duration> {
        let write = self.current.take()?;
        if !self.is_synced {
            return None;
        }

        self.last_sync = write.delay(now);
        Some(self.last_sync)
    }

    /// Returns the pending write or read with the longest delay.
    pub(super) fn slowest_operation(&self, now: Instant) -> Option<DiskOperation> {
        let read = self.reader.oldest_read().map(DiskOperation::new);
        [self.current, read].into_iter().flatten().max_by_key(|operation| operation.delay(now))
    }

    pub(crate) fn disk_state(&self, now: Instant) -> DiskState {
        let pending = self.slowest_operation(now).map(|operation| operation.delay(now));
        DiskState { last_sync: self.last_sync, pending, is_writing: !self.is_idle() }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.state, StoreState::Idle(_))
    }

    pub(crate) fn reader(&self) -> Arc<dyn LogReader> {
        Arc::clone(&self.reader) as _
    }

    fn maintenance_needs_write(&self) -> bool {
        self.maintenance.as_ref().is_some_and(|running| running.0.needs_write())
    }

    fn start(&mut self, write: Write, batch: WriteBatch) {
        self.write = write;
        self.is_synced = batch.sync;

        // The future owns the store during the write, and returns it with the result.
        let StoreState::Idle(mut log) = std::mem::replace(&mut self.state, StoreState::Taken)
        else {
            unreachable!("a write starts only while the writer is idle");
        };
        self.state = StoreState::Writing(Box::pin(async move {
            let result = log.write(batch).await;
            (log, result)
        }));
    }
}

/// The time between two checks whether a full store has space again.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The throughput of a slow disk. The first write to a new segment also fills it with zeros.
const MIN_BYTES_PER_SECOND: f64 = 16e6;

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures::FutureExt as _;

    use super::*;
    use crate::runtime::sim::Sim;
    use crate::storage::{HardState, MemoryLogStore};

    /// W4: the event loop reports a write to the core before it sends messages.
    #[test]
    fn write_is_pending_until_its_result_is_taken() {
        let mut store = MemoryLogStore::new();
        let mut writer = LogWriter::new(Box::new(store.clone()), Sim::new(1).process(1));
        let cx = &mut Context::from_waker(Waker::noop());
        let hard_state = HardState::new(7, None, 0);
        writer.initialize(WriteBatch { hard_state: Some(hard_state), ..WriteBatch::default() });
        writer.advance(cx);
        let recovered = store.recover().now_or_never().unwrap().unwrap();
        assert_eq!(recovered.hard_state, hard_state, "the write has not begun");
        assert!(!writer.is_idle());
        assert!(matches!(writer.poll(cx), Poll::Ready(Ok(Write::Initialization))));
        assert!(writer.is_idle() && writer.poll(cx).is_pending());
    }
}
