//! The task that writes the changes of all groups.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures::channel::mpsc::UnboundedReceiver;
use futures::{FutureExt as _, StreamExt as _};

use super::format;
use super::key::LogKey;
use super::logs::{GroupLog, LogChange, Logs};
use super::usage::Usage;
use crate::common::codec::Encoder;
use crate::common::error_chain::Chain;
use crate::common::oneshot;
use crate::storage::file::record::{self, Payload};
use crate::storage::file::writer::SegmentWriter;
use crate::storage::{LogReader as _, StorageError, WriteBatch};

/// A change that a caller waits for.
pub(super) struct QueuedChange {
    pub(super) log: Arc<GroupLog>,
    pub(super) change: LogChange,
    pub(super) done: oneshot::Sender<Result<(), StorageError>>,
}

pub(super) struct SharedWriter {
    queue: UnboundedReceiver<QueuedChange>,
    /// Requests that were received, but are not part of a record yet.
    pending: VecDeque<QueuedChange>,
    /// The callers whose changes are in the current record.
    callers: Vec<oneshot::Sender<Result<(), StorageError>>>,
    /// Copies of entries in an older segment. The next record begins with them.
    copies: PendingRecord,
    logs: Arc<Logs>,
    segments: SegmentWriter,
    usage: Usage,
}

/// Changes that are written together, with the offset of the batch of each.
#[derive(Default)]
struct PendingRecord {
    payload: Encoder,
    changes: Vec<(Arc<GroupLog>, LogChange, u64)>,
}

impl SharedWriter {
    pub(super) fn new(
        queue: UnboundedReceiver<QueuedChange>,
        logs: Arc<Logs>,
        segments: SegmentWriter,
        usage: Usage,
    ) -> Self {
        let (pending, callers, copies) = (VecDeque::new(), Vec::new(), PendingRecord::default());
        Self { queue, pending, callers, copies, logs, segments, usage }
    }

    /// Writes until the log is closed, all its handles are dropped, or a write fails.
    pub(super) async fn run(mut self) {
        while self.receive().await {
            if let Err(error) = self.write_pending().await {
                // Before `self` is dropped, which ends all pending calls with this error.
                self.logs.fail(error);
                return;
            }
        }
    }

    /// Waits for a request, and takes all others that have arrived. Returns `false` at the end.
    async fn receive(&mut self) -> bool {
        let Self { queue, pending, .. } = self;
        poll_fn(|cx| {
            while let Poll::Ready(request) = queue.poll_next_unpin(cx) {
                let Some(request) = request else { return Poll::Ready(!pending.is_empty()) };
                pending.push_back(request);
            }
            if pending.is_empty() { Poll::Pending } else { Poll::Ready(true) }
        })
        .await
    }

    async fn write_pending(&mut self) -> Result<(), StorageError> {
        let record = self.next_record();
        let compacts = record.compacts();
        let len = self.write(record).await?;
        if self.segments.should_end_segment() {
            self.begin_segment(0).await?;
        }
        let has_unused = self.release_unused(compacts).await?;
        self.segments.prepare_next(len).await?;
        self.logs.set_full(self.segments.is_full());
        self.callers.drain(..).for_each(|caller| caller.send(Ok(())));
        self.read_copies(len).await;
        // No record may follow that would take the copies along.
        let has_copies = !self.copies.changes.is_empty();
        self.segments.maintenance.set_backlog(has_unused || has_copies);
        Ok(())
    }

    /// Combines copies and pending requests, at most one for each log, because each is checked
    /// against the state before the record. Copies do not change this state.
    fn next_record(&mut self) -> PendingRecord {
        let (mut record, mut keys) = (std::mem::take(&mut self.copies), BTreeSet::new());
        let copied = self.pending.iter().map(|next| match &next.change {
            LogChange::Batch(batch) => size_of::<LogKey>() + record::copied_len(batch),
            LogChange::Copy(_) | LogChange::Removal => 0,
        });
        record.payload.open.reserve(copied.sum::<usize>().min(MAX_RECORD_BYTES as usize));
        record.changes.reserve(self.pending.len());
        while let Some(next) = self.pending.front()
            && record.has_room(&next.change, self.callers.is_empty())
            && keys.insert(next.log.key)
            && let Some(QueuedChange { log, change, done }) = self.pending.pop_front()
        {
            match self.check(&log, &change) {
                Ok(()) => {
                    self.callers.push(done);
                    record.add(log, change);
                }
                Err(error) => done.send(Err(error)),
            }
        }
        record
    }

    /// Checks a change before it is written. An invalid one does not affect the other logs.
    fn check(&self, log: &Arc<GroupLog>, change: &LogChange) -> Result<(), StorageError> {
        if !self.logs.find(log.key).is_some_and(|found| Arc::ptr_eq(&found, log)) {
            // It was removed.
            return Err(StorageError::Poisoned);
        }
        match change {
            LogChange::Batch(batch) => log.check(batch),
            LogChange::Copy(_) | LogChange::Removal => Ok(()),
        }
    }

    /// Writes and applies a record. Returns its length.
    async fn write(&mut self, record: PendingRecord) -> Result<u64, StorageError> {
        if record.changes.is_empty() {
            return Ok(0);
        }
        let payload = Payload::new(record.payload);
        if !self.segments.fits(payload.len()) {
            self.begin_segment(payload.len()).await?;
        }
        let written = self.segments.append(&payload).await?;
        for (log, change, batch_at) in record.changes {
            log.apply(&change, written.payload_at + batch_at, written.segment, &mut self.usage);
            if matches!(change, LogChange::Removal) {
                self.logs.remove(log.key);
            }
        }
        Ok(written.len)
    }

    /// Begins the next segment, or extends the current one if no other one can be created.
    async fn begin_segment(&mut self, payload: usize) -> Result<(), StorageError> {
        let Some(spare) = self.segments.make_room(payload).await? else { return Ok(()) };
        let previous = self.segments.current;
        self.usage.close(previous.number, previous.len, self.segments.sequence);
        let logs = self.logs.all();
        let logs = logs.iter().map(|log| &**log).filter(|log| !log.is_empty());
        let first = format::encode_first(self.usage.ends(), logs);
        self.segments.begin(spare, 0, &first, payload).await?;
        // Otherwise, most of a short segment could consist of its first record.
        self.segments.reserve(3 * first.len() as u64).await
    }

    /// Reads some entries of an older segment if little of it is needed. The next record copies
    /// them to the current segment, so that the older one can be removed.
    ///
    /// New requests wait only for as many reads as the log needs to shrink faster than it grows.
    /// `written` is the length of the last record.
    async fn read_copies(&mut self, written: u64) {
        let Some(from) = self.copied_segment() else { return };
        let min_logs = 1 + written / BYTES_PER_COPIED_LOG;
        let logs: Vec<LogKey> = self.usage.logs_in(from).collect();
        for (count, key) in (0..).zip(logs) {
            // The second part is also true if the log was closed.
            if self.copies.payload.len() >= MAX_COPIED_BYTES
                || count >= min_logs && self.receive().now_or_never().is_some()
            {
                return;
            }
            let Some(log) = self.logs.find(key) else { continue };
            let Some(indexes) = log.entries_in(from) else { continue };
            let entries = match log.read(indexes, MAX_COPIED_BYTES as u64).await {
                Ok(entries) => entries,
                // The next attempt may succeed.
                Err(error) if error.is_out_of_files() => return,
                Err(error) => {
                    self.segments.maintenance.note_corruption(from, &error);
                    let (log, error) = (log.key, Chain(&error));
                    tracing::warn!(%log, %error, "a segment of the log cannot be removed");
                    self.usage.set_unreadable(from, log);
                    continue;
                }
            };
            self.copies.add(log, LogChange::Copy(WriteBatch { entries, ..WriteBatch::default() }));
        }
    }

    /// Returns the older segment whose entries are copied next, if there is space for them.
    fn copied_segment(&self) -> Option<u64> {
        // A group that does not run takes no snapshot. Its entries would keep a corrupt segment,
        // and no group of the host could start again.
        let mut corrupt = self.segments.maintenance.corrupt_segments().into_iter();
        let corrupt = corrupt.find(|number| self.usage.logs_in(*number).next().is_some());
        match self.segments.tight_space() {
            // Half of the remaining space is for new entries.
            Some(left) => {
                let mut candidates = corrupt.into_iter().chain(self.usage.any_half_unused());
                candidates.find(|from| 2 * self.usage.live_bytes(*from) <= left)
            }
            None => corrupt.or_else(|| {
                let from = self.usage.mostly_unused(self.segments.segment_bytes);
                from.filter(|_| self.segments.has_space(MAX_COPIED_BYTES))
            }),
        }
    }

    /// [Releases](SegmentWriter::release) the segments without entries.
    pub(super) async fn release_unused(&mut self, compacts: bool) -> Result<bool, StorageError> {
        let unused = self.usage.take_unused();
        unused.iter().for_each(|segment| self.logs.segments.release(segment.number));
        self.segments.release(unused, compacts).await
    }
}

impl PendingRecord {
    fn add(&mut self, log: Arc<GroupLog>, change: LogChange) {
        // An empty batch only waits for the earlier ones.
        if !matches!(&change, LogChange::Batch(batch) if batch.is_empty()) {
            let batch_at = format::put(&mut self.payload, log.key, &change);
            self.changes.push((log, change, batch_at));
        }
    }

    /// Returns whether a change removes the first entries of a log, or all of them.
    fn compacts(&self) -> bool {
        self.changes.iter().any(|(_, change, _)| match change {
            LogChange::Batch(batch) => batch.compact_to.is_some() || batch.reset_to.is_some(),
            LogChange::Copy(_) => false,
            LogChange::Removal => true,
        })
    }

    /// Returns whether a change fits. The first one of a caller may be of any possible length.
    fn has_room(&self, change: &LogChange, is_first: bool) -> bool {
        let max = if is_first { u64::from(u32::MAX) } else { MAX_RECORD_BYTES };
        let len = match change {
            LogChange::Batch(batch) | LogChange::Copy(batch) => record::max_len(batch),
            LogChange::Removal => 0,
        };
        self.payload.len() as u64 + len <= max
    }
}

/// The maximum length of a record with changes of several groups, so that small changes do not wait
/// long for large ones.
const MAX_RECORD_BYTES: u64 = 8 << 20;
/// The approximate number of bytes that are copied at once. New changes wait for them.
const MAX_COPIED_BYTES: usize = 1 << 20;
/// Entries of one more log are copied for each of these bytes that were written, even if new
/// changes wait. With the usual length of a segment, this keeps up with a thousand logs.
const BYTES_PER_COPIED_LOG: u64 = 64 << 10;
