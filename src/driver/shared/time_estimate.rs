//! Estimates the time of the log between two of its entries, for reads.

use std::sync::Mutex;
use std::time::Instant;

use crate::common::lock::lock;
use crate::state::time::LogTime;

/// The time of the applied state, and since when this server knows it, if the clock runs.
#[derive(Debug, Default)]
pub(crate) struct TimeEstimate(Mutex<(LogTime, Option<Instant>)>);

impl TimeEstimate {
    /// Records the time of the state. The clock runs only while the state has a deadline.
    pub(in crate::driver) fn set(
        &self,
        time: LogTime,
        is_running: bool,
        now: impl FnOnce() -> Instant,
    ) {
        let mut known = lock(&self.0);
        if (known.0, known.1.is_some()) != (time, is_running) {
            *known = (time, is_running.then(now));
        }
    }

    /// Returns the time of the state, and adds what has passed since it was applied.
    pub(crate) fn at(&self, now: Instant) -> LogTime {
        let (time, since) = *lock(&self.0);
        since.map_or(time, |since| time + now.saturating_duration_since(since))
    }
}
