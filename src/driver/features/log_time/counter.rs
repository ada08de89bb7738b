//! Measures the time between two entries of a leader.

use std::time::{Duration, Instant};

/// Counts time on the monotonic clock of this server.
#[derive(Debug, Default)]
pub(super) struct Counter {
    /// The planned interval between two entries, or `None` if nothing waits for the time.
    interval: Option<Duration>,
    /// The time up to which this leader has counted.
    counted: Option<Instant>,
    /// The sum of the steps since this leader has begun to count.
    appended: Duration,
}

impl Counter {
    /// Sets the interval between two entries. With `None`, stops counting.
    pub(super) fn plan(&mut self, interval: Option<Duration>) {
        if interval.is_none() {
            self.stop();
        }
        self.interval = interval;
    }

    /// Drops the time since the last entry.
    pub(super) fn stop(&mut self) {
        self.counted = None;
        self.appended = Duration::ZERO;
    }

    /// Begins to count, unless the counter runs already.
    pub(super) fn start(&mut self, now: Instant) {
        self.counted.get_or_insert(now);
    }

    /// Returns the step to append now, if the interval or the time `after` has passed.
    pub(super) fn take_after(&mut self, now: Instant, after: Duration) -> Option<Duration> {
        let interval = self.interval?;
        self.start(now);
        let elapsed = self.elapsed(now);
        if elapsed < interval.min(after) {
            return None;
        }

        self.counted = Some(now);
        // The clock may have jumped, for example because the machine was suspended.
        let step = elapsed.min(2 * interval);
        self.appended = self.appended.saturating_add(step);
        Some(step)
    }

    /// Returns the time until [`take_after`](Self::take_after) returns a step.
    pub(super) fn time_to(&self, now: Instant, after: Duration) -> Option<Duration> {
        let wait = self.interval?.min(after);
        Some(wait.saturating_sub(self.elapsed(now)))
    }

    /// Returns the time that this leader has appended since it has begun to count.
    pub(super) fn appended(&self) -> Duration {
        self.appended
    }

    pub(super) fn is_counting(&self) -> bool {
        self.counted.is_some()
    }

    /// Returns the time that has passed, but is not appended yet.
    fn elapsed(&self, now: Instant) -> Duration {
        match self.counted {
            Some(counted) => now.saturating_duration_since(counted),
            None => Duration::ZERO,
        }
    }
}

#[cfg(all(test, feature = "runtime-sim"))]
mod tests {
    use super::*;
    use crate::runtime::Runtime as _;

    /// Sessions and leases must not expire because the clock of the leader jumps.
    #[test]
    fn step_is_limited_after_a_clock_jump() {
        let start = crate::runtime::sim::Sim::new(1).process(0).now();
        let mut clock = Counter::default();
        let step = |clock: &mut Counter, seconds| {
            clock.take_after(start + Duration::from_secs(seconds), Duration::MAX)
        };
        assert_eq!(step(&mut clock, 100), None, "there are no sessions");
        clock.plan(Some(Duration::from_secs(10)));
        assert_eq!(step(&mut clock, 200), None, "the first step starts here");
        assert_eq!(step(&mut clock, 209), None);
        assert_eq!(step(&mut clock, 211), Some(Duration::from_secs(11)));
        assert_eq!(step(&mut clock, 1_000_000), Some(Duration::from_secs(20)));
        clock.stop();
        assert_eq!(step(&mut clock, 2_000_000), None);
        clock.plan(None);
        clock.plan(Some(Duration::from_secs(10)));
        assert_eq!(step(&mut clock, 3_000_000), None, "there were no sessions");
    }
}
