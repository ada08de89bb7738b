//! Collects all changes during a log write into the next write (group commit).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::core::output::Outgoing;
use crate::storage::{Base, Entry, HardState, WriteBatch};
use crate::transport::{RaftKind, RaftMessage};

/// A log write, and the messages that must wait for it.
#[derive(Debug, Default)]
pub(crate) struct WriteJob {
    /// The number to pass to [`handle_persisted`](super::Engine::handle_persisted) after the write.
    pub(crate) number: u64,
    pub(crate) batch: WriteBatch,
    /// W4: messages to send after the write is durable and was reported.
    pub(crate) then_send: Vec<Outgoing>,
    /// The position of the snapshot that this write installs.
    pub(crate) installs: Option<LogId>,
}

/// Collects the next write while the previous one is in progress.
///
/// Long writes are split. The clients of the first one then send their next commands while the disk
/// is busy with the second one.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// Writes before `next`, which accept no further entries.
    full: VecDeque<WriteJob>,
    next: WriteJob,
    /// The size of the entries in `next`.
    next_bytes: u64,
    pending: bool,
    /// A commit index that does not justify a separate write. It is included in the next write.
    /// Losing it is safe, because a restarted server learns it again.
    deferred_hard_state: Option<HardState>,
    /// The highest index ever submitted for writing.
    last_submitted: u64,
    /// The number of the last write that the driver has taken.
    pub(super) last_taken: u64,
    limits: Arc<Limits>,
}

impl Writes {
    pub(super) fn new(last: u64, limits: Arc<Limits>) -> Self {
        Self { last_submitted: last, limits, ..Self::default() }
    }

    /// Adds entries and a hard state. Returns whether the entries replace some that were submitted
    /// earlier.
    pub(super) fn add(
        &mut self,
        number: u64,
        entries: Vec<Entry>,
        state: Option<HardState>,
    ) -> bool {
        let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        if bytes > 0
            && self.next_bytes > 0
            && self.limits.max_write_bytes.is_exceeded(self.next_bytes + bytes)
        {
            let full = self.complete_next();
            self.full.push_back(full);
        }
        self.next_bytes += bytes;
        self.next.number = number;
        self.pending = true;
        if let Some(state) = state {
            self.next.batch.hard_state = Some(state);
            self.deferred_hard_state = None;
        }
        let Some(first) = entries.first().map(|entry| entry.log_id().index) else {
            return false;
        };
        self.next.batch.sync = true;
        let replaces = first <= self.last_submitted;
        if replaces {
            // Entries that never become durable must not be acknowledged.
            let is_valid = |message: &RaftMessage| !is_ack(message) || message.log_id.index < first;
            for job in self.full.iter_mut().chain([&mut self.next]) {
                job.batch.entries.retain(|entry| entry.log_id().index < first);
                job.then_send.retain(|outgoing| is_valid(&outgoing.message));
            }
        }
        self.last_submitted = first + entries.len() as u64 - 1;
        match self.next.batch.entries.is_empty() {
            true => self.next.batch.entries = entries,
            false => self.next.batch.entries.extend(entries),
        }
        replaces
    }

    pub(super) fn must_sync(&mut self) {
        self.next.batch.sync = true;
    }

    pub(super) fn defer_hard_state(&mut self, state: HardState) {
        self.deferred_hard_state = Some(state);
    }

    /// Adds a message to send after everything submitted so far is durable. Acknowledgements are
    /// cumulative, so a newer one replaces an older one to the same peer.
    pub(super) fn then_send(&mut self, outgoing: Outgoing) {
        if is_ack(&outgoing.message) {
            self.next.then_send.retain(|old| {
                let same = old.to == outgoing.to && old.message.term == outgoing.message.term;
                !(same && is_ack(&old.message))
            });
        }
        if self.limits.max_messages_per_write.is_full(self.next.then_send.len()) {
            self.next.then_send.remove(0);
        }
        self.next.then_send.push(outgoing);
        self.pending = true;
    }

    pub(super) fn compact(&mut self, base: Base) {
        self.next.batch.compact_to = Some(base);
        self.pending = true;
    }

    /// Replaces the log by the snapshot at the position `at`, which `base` describes.
    pub(super) fn install(&mut self, number: u64, at: LogId, base: Base, state: Option<HardState>) {
        let (last, deferred) = (base.log_id.index, self.deferred_hard_state.take());
        self.next.number = number;
        self.next.installs = Some(at);
        self.next.batch = WriteBatch {
            reset_to: Some(base),
            hard_state: state.or(deferred).or(self.next.batch.hard_state),
            sync: true,
            ..WriteBatch::default()
        };
        self.last_submitted = last;
        self.pending = true;
    }

    /// Schedules a write of the last hard state, for a clean shutdown.
    pub(super) fn flush(&mut self) {
        self.pending |= self.deferred_hard_state.is_some();
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending
    }

    pub(super) fn take(&mut self) -> Option<WriteJob> {
        let job = match self.full.pop_front() {
            Some(job) => job,
            None => std::mem::take(&mut self.pending).then(|| self.complete_next())?,
        };
        self.last_taken = self.last_taken.max(job.number);
        Some(job)
    }

    fn complete_next(&mut self) -> WriteJob {
        self.next_bytes = 0;
        let mut job = std::mem::take(&mut self.next);
        // W2: this state is newer than that in the batch, and the entries may depend on it.
        job.batch.hard_state = self.deferred_hard_state.take().or(job.batch.hard_state);
        job
    }
}

fn is_ack(message: &RaftMessage) -> bool {
    message.kind == RaftKind::AppendResponse && !message.reject
}
