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
/// Large writes are split. The clients of the first one then send their next commands while the
/// disk is busy with the second one.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// Writes before `next`, which accept no further entries.
    full: VecDeque<WriteJob>,
    next: WriteJob,
    /// The size of the entries in `next`.
    next_bytes: u64,
    /// Whether `next` must be executed.
    pending: bool,
    /// A commit index that does not justify a separate write. It is included in the next write.
    /// Losing it is safe, because a restarted server learns it again.
    deferred_hard_state: Option<HardState>,
    /// The highest index ever submitted for writing.
    last_submitted: u64,
    /// The number of the last write that the driver has taken.
    last_taken: u64,
    limits: Arc<Limits>,
}

impl Writes {
    pub(super) fn new(last: u64, limits: Arc<Limits>) -> Self {
        Self { last_submitted: last, limits, ..Self::default() }
    }

    /// Adds the entries and the hard state of the `Ready` with this number to the next write.
    /// Returns whether the entries replace some that were submitted earlier.
    pub(super) fn add(
        &mut self,
        number: u64,
        entries: Vec<Entry>,
        state: Option<HardState>,
    ) -> bool {
        // Begin another write if the entries would make this one too large.
        let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        let can_split = bytes > 0 && self.next_bytes > 0;
        if can_split && self.limits.max_write_bytes.is_exceeded(self.next_bytes + bytes) {
            let job = self.complete_next();
            self.full.push_back(job);
        }

        self.next_bytes += bytes;
        self.next.number = number;
        self.pending = true;
        if let Some(state) = state {
            self.next.batch.hard_state = Some(state);
            self.deferred_hard_state = None;
        }

        self.add_entries(entries)
    }

    /// Makes the next write end with an fsync.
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
            self.next.then_send.retain(|queued| {
                let same_peer_and_term =
                    queued.to == outgoing.to && queued.message.term == outgoing.message.term;
                !(same_peer_and_term && is_ack(&queued.message))
            });
        }

        // At the limit, drop the oldest message. Raft tolerates lost messages.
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

    /// Replaces the log by the snapshot at `position`, which `base` describes.
    pub(super) fn install(
        &mut self,
        number: u64,
        position: LogId,
        base: Base,
        state: Option<HardState>,
    ) {
        // Of the batch that was collected so far, only the newest hard state is still needed.
        let deferred = self.deferred_hard_state.take();
        let hard_state = state.or(deferred).or(self.next.batch.hard_state);

        self.last_submitted = base.log_id.index;
        self.next.number = number;
        self.next.installs = Some(position);
        self.next.batch =
            WriteBatch { reset_to: Some(base), hard_state, sync: true, ..WriteBatch::default() };
        self.pending = true;
    }

    /// Schedules a write of the last hard state, for a clean shutdown.
    pub(super) fn flush(&mut self) {
        if self.deferred_hard_state.is_some() {
            self.pending = true;
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        self.pending
    }

    pub(super) fn last_taken(&self) -> u64 {
        self.last_taken
    }

    /// Returns the oldest write that has not begun.
    pub(super) fn take(&mut self) -> Option<WriteJob> {
        let job = match self.full.pop_front() {
            Some(job) => job,
            None if self.pending => {
                self.pending = false;
                self.complete_next()
            }
            None => return None,
        };

        self.last_taken = self.last_taken.max(job.number);
        Some(job)
    }

    /// Adds entries to the next write. Returns whether they replace some that were submitted.
    fn add_entries(&mut self, entries: Vec<Entry>) -> bool {
        let Some(first) = entries.first() else { return false };
        let first_index = first.log_id().index;
        let replaces = first_index <= self.last_submitted;
        if replaces {
            self.discard_from(first_index);
        }

        self.last_submitted = first_index + entries.len() as u64 - 1;
        self.next.batch.sync = true;
        if self.next.batch.entries.is_empty() {
            // Reuse the allocation.
            self.next.batch.entries = entries;
        } else {
            self.next.batch.entries.extend(entries);
        }
        replaces
    }

    /// Removes the entries from `index` on from the writes that have not begun.
    fn discard_from(&mut self, index: u64) {
        for job in self.full.iter_mut().chain([&mut self.next]) {
            job.batch.entries.retain(|entry| entry.log_id().index < index);
            // Entries that never become durable must not be acknowledged.
            job.then_send.retain(|Outgoing { message, .. }| {
                !is_ack(message) || message.log_id.index < index
            });
        }
    }

    /// Returns the write that was being collected, and begins an empty one.
    fn complete_next(&mut self) -> WriteJob {
        self.next_bytes = 0;
        let mut job = std::mem::take(&mut self.next);

        // A deferred hard state is newer than the one in the batch. The entries may depend on it,
        // so both must be in one atomic write (W2).
        if let Some(state) = self.deferred_hard_state.take() {
            job.batch.hard_state = Some(state);
        }
        job
    }
}

fn is_ack(message: &RaftMessage) -> bool {
    message.kind == RaftKind::AppendResponse && !message.reject
}
