//! Tracks which writes are durable, and what has to wait for them.

use crate::storage::HardState;

/// The durability barriers.
///
/// The engine numbers its outputs (`Ready`) from 1, and their writes become durable in this order.
/// A barrier is the number of the `Ready` that must be durable before some action is safe.
#[derive(Default)]
pub(super) struct Barriers {
    /// The newest `Ready` whose write is durable.
    durable: u64,
    /// The hard state with the term and the vote that were last submitted for writing.
    submitted: HardState,
    /// The newest `Ready` that changed the term or the vote. Messages wait for it (W1).
    vote: u64,
    /// The newest `Ready` that replaced entries submitted earlier. No further entry counts as
    /// stored until it is durable (W3).
    truncation: u64,
    /// The `Ready` that must be durable before this node reports the current membership.
    membership: u64,
    /// The `Ready` that must be durable before entries after the beginning of batches are applied.
    /// Otherwise, a restarted server could not interpret the position in a state on disk.
    batches_start: u64,
}

impl Barriers {
    pub(super) fn new(recovered: HardState) -> Self {
        Self { submitted: recovered, ..Self::default() }
    }

    /// Records that the `Ready` with this number and all earlier ones are durable.
    pub(super) fn mark_durable(&mut self, number: u64) {
        self.durable = self.durable.max(number);
    }

    /// Records the hard state of a `Ready`, which is a barrier if it changes the term or the vote.
    pub(super) fn note_hard_state(&mut self, number: u64, state: HardState) {
        if state.term != self.submitted.term || state.vote != self.submitted.vote {
            self.submitted = state;
            self.vote = number;
        }
    }

    pub(super) fn note_truncation(&mut self, number: u64) {
        self.truncation = number;
    }

    pub(super) fn note_membership(&mut self, number: u64) {
        self.membership = number;
    }

    pub(super) fn note_batches_start(&mut self, number: u64) {
        self.batches_start = number;
    }

    /// Lifts the barriers that concern entries, because a snapshot has replaced the log.
    pub(super) fn note_log_reset(&mut self) {
        self.truncation = 0;
        self.batches_start = 0;
    }

    /// Returns the number of the newest `Ready` whose write is durable.
    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    pub(super) fn is_vote_durable(&self) -> bool {
        self.vote <= self.durable
    }

    pub(super) fn is_truncation_durable(&self) -> bool {
        self.truncation <= self.durable
    }

    pub(super) fn is_membership_durable(&self) -> bool {
        self.membership <= self.durable
    }

    pub(super) fn is_batches_start_durable(&self) -> bool {
        self.batches_start <= self.durable
    }
}
