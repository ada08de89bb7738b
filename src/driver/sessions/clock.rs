//! Advances the log time, which expires sessions.

use std::time::{Duration, Instant};

use crate::driver::internal_entry::InternalEntry;
use crate::driver::turn::Turn;

/// Decides when the leader appends the next step of the log time.
///
/// The log time is the sum of all steps. It never goes back, and it stands still while there is no
/// leader.
#[derive(Debug, Default)]
pub(crate) struct LogClock {
    /// The interval between two steps, or `None` if there are no sessions.
    step: Option<Duration>,
    /// The time up to which this leader has counted.
    counted: Option<Instant>,
}

impl LogClock {
    /// Advances the log time, which expires sessions.
    pub(crate) fn tick(&mut self, turn: &mut Turn) {
        if turn.core.can_serve()
            && let Some(step) = self.next_step(turn.now)
        {
            turn.append_internal(&InternalEntry::AdvanceTime { step });
        }
    }

    pub(crate) fn set_step(&mut self, step: Option<Duration>) {
        if step.is_none() {
            // The next session starts a new interval.
            self.counted = None;
        }
        self.step = step;
    }

    /// Returns the time until the next step is due, or `None` if there are no sessions.
    pub(crate) fn time_to_step(&self, now: Instant) -> Option<Duration> {
        let elapsed = self.counted.map(|counted| now.saturating_duration_since(counted));
        Some(self.step?.saturating_sub(elapsed.unwrap_or_default()))
    }

    pub(crate) fn handle_leader_change(&mut self) {
        self.counted = None;
    }

    /// Returns the step to append now, if one is due. Call this once per tick of a leader.
    fn next_step(&mut self, now: Instant) -> Option<Duration> {
        let step = self.step?;
        let elapsed = now.saturating_duration_since(*self.counted.get_or_insert(now));
        if elapsed < step {
            return None;
        }
        self.counted = Some(now);
        // The clock may have jumped, for example because the machine was suspended.
        Some(elapsed.min(2 * step))
    }
}

#[cfg(all(test, feature = "runtime-sim"))]
mod tests {
    use super::*;
    use crate::runtime::Runtime as _;

    /// Sessions must not expire because the clock of the leader jumps.
    #[test]
    fn step_is_limited_after_a_clock_jump() {
        let start = crate::runtime::sim::Sim::new(1).process(0).now();
        let mut clock = LogClock::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(clock.next_step(at(100)), None, "there are no sessions");
        clock.set_step(Some(Duration::from_secs(10)));
        assert_eq!(clock.next_step(at(200)), None, "the first step starts here");
        assert_eq!(clock.next_step(at(209)), None);
        assert_eq!(clock.next_step(at(211)), Some(Duration::from_secs(11)));
        assert_eq!(clock.next_step(at(1_000_000)), Some(Duration::from_secs(20)));
        clock.handle_leader_change();
        assert_eq!(clock.next_step(at(2_000_000)), None);
        clock.set_step(None);
        clock.set_step(Some(Duration::from_secs(10)));
        assert_eq!(clock.next_step(at(3_000_000)), None, "there were no sessions");
    }
}
