//! Tells subscriptions that a disaster recovery has skipped positions
//! (`src/driver/features/skip_ahead`).
//!
//! The state machine does not see the skip. A subscriber from before it may have seen commands that
//! the recovery has lost, so it must read the state again.

use std::sync::{Mutex, Weak};

use crate::common::lock::lock;

pub(crate) trait SkipListener: Send + Sync {
    /// Handles a recovery that has skipped the positions up to `last`. Calls may be reordered.
    fn handle_skip(&self, last: u64);
}

#[derive(Debug, Default)]
pub(crate) struct SkippedPositions(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// The last skipped position that this node has applied since its start, or 0.
    last: u64,
    /// The position of the snapshot or checkpoint with which this node has started.
    start: u64,
    /// One for each source of events, not for each subscriber.
    listeners: Vec<Weak<dyn SkipListener>>,
}

impl SkippedPositions {
    /// Informs `listener` of later skips, and returns the last position that was skipped so far.
    #[cfg(feature = "typed")]
    pub(crate) fn listen(&self, listener: Weak<dyn SkipListener>) -> u64 {
        let mut known = lock(&self.0);
        known.listeners.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&listener));
        known.listeners.push(listener);
        known.last
    }

    /// Returns the position before which this node would not have seen a skip.
    #[cfg(feature = "typed")]
    pub(crate) fn start(&self) -> u64 {
        lock(&self.0).start
    }

    pub(crate) fn set_start(&self, position: u64) {
        lock(&self.0).start = position;
    }

    /// Records a skipped position. Call this before any later command is applied.
    pub(crate) fn record(&self, position: u64) {
        let mut known = lock(&self.0);
        known.last = position;
        let listeners = known.listeners.clone();
        drop(known);

        for listener in listeners.iter().filter_map(Weak::upgrade) {
            listener.handle_skip(position);
        }
    }
}
