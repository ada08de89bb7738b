//! Estimates the time of the log between two of its entries, for reads.

use std::sync::Mutex;
use std::time::Instant;

use crate::common::lock::lock;
use crate::state::time::LogTime;

/// The time of the applied state, and since when this server knows it, if the clock runs.
#[derive(Debug, Default)]
pub(crate) struct TimeEstimate(Mutex<AppliedTime>);

#[derive(Clone, Copy, Debug, Default)]
struct AppliedTime {
    time: LogTime,
    /// `None` while the clock is stopped.
    running_since: Option<Instant>,
}

impl TimeEstimate {
    /// Records the time of the state. The clock runs only while the state has a deadline.
    pub(in crate::driver) fn set(
        &self,
        time: LogTime,
        is_running: bool,
        now: impl FnOnce() -> Instant,
    ) {
        let mut applied = lock(&self.0);
        let was_running = applied.running_since.is_some();
        if applied.time != time || was_running != is_running {
            *applied = AppliedTime { time, running_since: is_running.then(now) };
        }
    }

    /// Returns the time of the state, and adds what has passed since it was applied.
    pub(crate) fn at(&self, now: Instant) -> LogTime {
        let applied = *lock(&self.0);
        match applied.running_since {
            Some(since) => applied.time + now.saturating_duration_since(since),
            None => applied.time,
        }
    }
}
