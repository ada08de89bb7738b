//! Decides how many connections a server accepts before other tasks run.

use super::connections::Admitted;

/// Counts the connections that were accepted since the accepting task has last yielded.
///
/// On a busy server, each yield waits for hundreds of tasks. With one connection for each yield,
/// the queue of the listener would overflow, and clients and probes would get no response at all.
#[derive(Default)]
pub(super) struct AcceptBatch {
    accepted: usize,
    beyond_limits: usize,
}

impl AcceptBatch {
    /// Counts a connection. `None` means that it was rejected.
    pub(super) fn add(&mut self, admitted: Option<Admitted>) {
        self.accepted += 1;
        if admitted.is_some_and(|admitted| admitted.is_reserved || admitted.evicted.is_some()) {
            self.beyond_limits += 1;
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.accepted >= MAX_ACCEPTED || self.beyond_limits >= MAX_BEYOND_LIMITS
    }
}

/// Enough to empty the queue of a listener in a few turns.
const MAX_ACCEPTED: usize = 128;
/// Half of the default reserve, so that the connections of one batch do not replace each other. It
/// also limits the evicted connections, which keep their descriptors until their tasks run.
const MAX_BEYOND_LIMITS: usize = 32;
