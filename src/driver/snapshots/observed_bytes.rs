//! Tracks when a number of bytes has last changed, to detect stalled transfers and idle logs.

use std::time::Instant;

/// The last observed value of a byte counter.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObservedBytes {
    bytes: u64,
    changed_at: Instant,
}

impl ObservedBytes {
    pub(super) fn new(bytes: u64, now: Instant) -> Self {
        Self { bytes, changed_at: now }
    }

    /// Records the current value of the counter.
    pub(super) fn update(&mut self, bytes: u64, now: Instant) {
        if bytes != self.bytes {
            *self = Self::new(bytes, now);
        }
    }

    /// Returns the time at which the current value was first observed.
    pub(super) fn changed_at(&self) -> Instant {
        self.changed_at
    }
}
