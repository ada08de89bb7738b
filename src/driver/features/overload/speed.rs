//! Estimates how long the state machine needs for a command, and how long entries wait.

use std::time::Duration;

use crate::driver::apply::task::CommandWork;

/// The speed of this server's state machine in its last jobs.
///
/// Commands can differ widely, so there are two estimates. The cautious one limits what enters the
/// log. The hopeful one decides what is refused, so that one slow command fails no others.
#[derive(Debug, Default)]
pub(super) struct Speed {
    /// The time for each command of the last job.
    last: Duration,
    /// Follows a slower job at once, but only halves after a faster one.
    cautious: Duration,
    /// The time for each command of the faster one of the last two jobs.
    hopeful: Duration,
    /// The duration of the shortest possible job, which includes what each call costs.
    shortest_job: Duration,
}

impl Speed {
    /// Records a job. A job cannot be kept below `min_commands`, and should take `target`.
    pub(super) fn record(&mut self, work: CommandWork, min_commands: usize, target: Duration) {
        let time = work.time / saturate(work.count);
        self.hopeful = time.min(self.last);
        self.cautious = time.max(self.cautious.min(target) / 2);
        self.last = time;

        if work.count <= min_commands || work.time < self.shortest_job {
            self.shortest_job = work.time;
        }
    }

    /// Returns how many commands the state machine applies in `time`, by the cautious estimate.
    pub(super) fn commands_in(&self, time: Duration) -> usize {
        let count = time.as_nanos() / self.cautious.as_nanos().max(1);
        usize::try_from(count).unwrap_or(usize::MAX)
    }

    /// Returns how long the state machine needs for `commands`, by the hopeful estimate.
    pub(super) fn time_for(&self, commands: usize) -> Duration {
        self.hopeful.saturating_mul(saturate(commands))
    }

    pub(super) fn shortest_job(&self) -> Duration {
        self.shortest_job
    }
}

/// Measures in ticks how long an entry takes from this server's log to a later step.
#[derive(Debug, Default)]
pub(super) struct Latency {
    /// The position of the entry that is being measured.
    position: u64,
    waited: Duration,
    last_two: [Duration; 2],
}

impl Latency {
    /// Counts a tick. The log ends at `last`, and has passed the step up to `done`.
    pub(super) fn tick(&mut self, tick: Duration, done: u64, last: u64) {
        // A new leader may have shortened the log.
        if done < self.position.min(last) {
            self.waited += tick;
            return;
        }

        let last_two = [self.last_two[1], self.waited];
        *self = Self { position: last, waited: Duration::ZERO, last_two };
    }

    /// Returns the shorter of two consecutive times, because one of them may include an outage. The
    /// unfinished one counts if it confirms a rise.
    pub(super) fn estimate(&self) -> Duration {
        let [earlier, last] = self.last_two;
        last.min(earlier.max(self.waited))
    }

    /// Returns the last time, or the unfinished one if that is longer. It follows a rise at once,
    /// but may include an outage.
    pub(super) fn latest(&self) -> Duration {
        let [_, last] = self.last_two;
        last.max(self.waited)
    }
}

fn saturate(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn record(speed: &mut Speed, count: usize, millis: u64) {
        speed.record(CommandWork { count, time: Duration::from_millis(millis) }, 1, SECOND);
    }

    #[test]
    fn one_slow_job_changes_only_the_cautious_estimate() {
        let mut speed = Speed::default();
        record(&mut speed, 100, 100);
        record(&mut speed, 1, 60_000);
        assert_eq!((speed.commands_in(SECOND), speed.time_for(1_000)), (0, SECOND));

        for expected in [2, 4, 8] {
            record(&mut speed, 1, 1);
            assert_eq!(speed.commands_in(SECOND), expected);
        }
    }

    #[test]
    fn large_job_does_not_raise_the_shortest_one() {
        let mut speed = Speed::default();
        record(&mut speed, 1, 1_000);
        record(&mut speed, 50, 2_000);
        assert_eq!(speed.shortest_job(), SECOND);

        record(&mut speed, 50, 500);
        assert_eq!(speed.shortest_job(), SECOND / 2);
    }
}
