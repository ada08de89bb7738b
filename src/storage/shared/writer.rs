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
        Self {
            queue,
            pending: VecDeque::new(),
            callers: Vec::new(),
            copies: PendingRecord::default(),
            logs,
            segments,
            usage,
        }
    }

    /// Writes until the log is closed, all its handles are dropped, or a write fails.
    pub(super) async fn run(mut self) {
        while self.receive().await {
            if let Err(error) = self.write_pending().await {
                // Dropping `self` ends all pending calls, so their error must be stored first.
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

    /// Writes one record with the pending changes, maintains the segments, and responds to the
    /// callers.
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

        for caller in self.callers.drain(..) {
            caller.send(Ok(()));
        }

        self.read_copies(len).await;
        // The copies wait for the next record. None may follow, so the backlog requests a write.
        let has_copies = !self.copies.changes.is_empty();
        self.segments.maintenance.set_backlog(has_unused || has_copies);
        Ok(())
    }

    /// Combines as many pending writes of different Raft groups as fit into one record, so that
    /// they share an fsync. Rejects invalid requests at once.
    fn next_record(&mut self) -> PendingRecord {
        // Begin with the entries that are being copied out of an old segment to free it.
        let mut record = std::mem::take(&mut self.copies);
        record.reserve_for(&self.pending);

        let mut included_logs = BTreeSet::new();
        while let Some(next) = self.pending.front() {
            // The first request may exceed the usual size limit of a record.
            let is_first_in_record = self.callers.is_empty();
            if !record.has_room(&next.change, is_first_in_record) {
                break;
            }

            // Take at most one request for each group's log. A request is validated against the log
            // as it is before this record, which would be wrong for a second request.
            let is_first_for_group = included_logs.insert(next.log.key);
            if !is_first_for_group {
                break;
            }

            let QueuedChange { log, change, done } =
                self.pending.pop_front().expect("the queue has a first request");
            match self.check(&log, &change) {
                Ok(()) => {
                    // The caller gets its response after the record is written.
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
        if !self.logs.find(log.key).is_some_and(|current| Arc::ptr_eq(&current, log)) {
            // The log was removed.
            return Err(StorageError::Poisoned);
        }
        match change {
            LogChange::Batch(batch) => log.reader.lock().check(batch),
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

        // Without this room, most of a short segment could consist of its first record.
        self.segments.reserve(3 * first.len() as u64).await
    }

    /// Does one step of garbage collection in the segment files that the logs of all groups share.
    /// Reads live entries of a mostly unused or corrupt segment into `self.copies`. The next record
    /// writes them again, so that the old segment can eventually be removed.
    ///
    /// The reads delay new requests, but must keep up with the writes. So the minimum number of
    /// groups to visit grows with `written_bytes`, the length of the last record.
    async fn read_copies(&mut self, written_bytes: u64) {
        let Some(segment) = self.segment_to_evacuate() else { return };
        let min_groups = 1 + written_bytes / BYTES_PER_COPIED_LOG;

        for (visited_groups, key) in (0..).zip(self.usage.logs_in(segment)) {
            if self.copies.payload.len() >= MAX_COPIED_BYTES {
                return;
            }

            // After the minimum, poll the request queue without waiting. Stop if it has a request,
            // which `receive` keeps in `self.pending`, or if it is closed.
            if visited_groups >= min_groups {
                let is_interrupted = self.receive().now_or_never().is_some();
                if is_interrupted {
                    return;
                }
            }

            let Some(log) = self.logs.find(key) else { continue };
            let Some(indexes) = log.entries_in(segment) else { continue };
            match log.read(indexes, MAX_COPIED_BYTES as u64).await {
                Ok(entries) => {
                    let batch = WriteBatch { entries, ..WriteBatch::default() };
                    self.copies.add(log, LogChange::Copy(batch));
                }
                // A lack of file descriptors is temporary, so retry after the next write.
                Err(error) if error.is_out_of_files() => return,
                Err(error) => self.give_up_copying(segment, key, &error),
            }
        }
    }

    /// Stops copying the entries of the log `key` out of `segment`, after reading them has failed.
    /// The entries of other logs may still be readable.
    fn give_up_copying(&mut self, segment: u64, key: LogKey, error: &StorageError) {
        self.segments.maintenance.scrubber.note_corruption(segment, error.clone());
        let error = Chain(error);
        tracing::warn!(log = %key, %error, "a segment of the log cannot be removed");
        self.usage.set_unreadable(segment, key);
    }

    /// Returns the older segment whose entries are copied next, if there is space for them.
    fn segment_to_evacuate(&self) -> Option<u64> {
        // A corrupt segment comes first. A group that does not run takes no snapshot. Its entries
        // would keep that segment, and no group of the `Host` could start again.
        let all_corrupt = self.segments.maintenance.scrubber.corrupt_segments();
        let corrupt =
            all_corrupt.into_iter().find(|number| !self.usage.logs_in(*number).is_empty());

        // If space is tight, half of what remains is for new entries.
        if let Some(remaining) = self.segments.tight_space() {
            let mut candidates = [corrupt, self.usage.any_half_unused()].into_iter().flatten();
            return candidates.find(|number| 2 * self.usage.live_bytes(*number) <= remaining);
        }
        if corrupt.is_some() {
            return corrupt;
        }

        let sparse = self.usage.mostly_unused(self.segments.segment_bytes)?;
        self.segments.has_space(MAX_COPIED_BYTES).then_some(sparse)
    }

    /// [Releases](SegmentWriter::release) the segments without entries.
    pub(super) async fn release_unused(&mut self, compacts: bool) -> Result<bool, StorageError> {
        let unused = self.usage.take_unused();
        for segment in &unused {
            self.logs.segments.release(segment.number);
        }
        self.segments.release(unused, compacts).await
    }
}

impl PendingRecord {
    /// Allocates the memory for these requests at once.
    fn reserve_for(&mut self, requests: &VecDeque<QueuedChange>) {
        let lengths = requests.iter().map(|request| match &request.change {
            LogChange::Batch(batch) => size_of::<LogKey>() + record::copied_len(batch),
            LogChange::Copy(_) | LogChange::Removal => 0,
        });
        let total_len: usize = lengths.sum();

        self.payload.open.reserve(total_len.min(MAX_RECORD_BYTES as usize));
        self.changes.reserve(requests.len());
    }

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
