//! Tells a burst from an overload, and decides how long commands may wait for their admission.
//!
//! During a burst, a long queue is useful: it drains, and all commands succeed. During an overload,
//! it only makes each command as slow as its deadline permits, also long after the cause has ended.
//! So the queue may be long until commands are lost in it again and again. Then the server *sheds*
//! load: like CoDel, it refuses what has waited for a short time, until nothing waits that long.

use std::time::{Duration, Instant};

use super::measurements::Measurements;

#[derive(Debug, Default)]
pub(super) struct Shedding {
    /// Since when commands have waited for their admission without a break.
    held_since: Option<Instant>,
    /// Since when this server has had more work than it can do, also from other servers.
    saturated_since: Option<Instant>,
    /// Whether a command has run out of time in the queue during the current job.
    has_late_command: bool,
    /// The number of jobs with lost commands since this server last kept up.
    lossy_jobs: u32,
    /// The sum of the jobs that are not judged yet, and the earliest time for that.
    sample: JobResult,
    sample_ends: Option<Instant>,
    /// The last time at which a command was refused, or applied after its caller had left.
    last_loss: Option<Instant>,
    /// Until when jobs are short, because callers have left before their commands were applied.
    impatient_until: Option<Instant>,
}

/// What a job has done for the callers of this server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JobResult {
    pub(super) served: usize,
    /// How many of them had left.
    pub(super) departed: usize,
    /// The time of the state machine, also for the commands of other servers.
    pub(super) time: Duration,
}

impl Shedding {
    /// Records whether commands are left in the queue because they were not admitted.
    pub(super) fn set_held(&mut self, is_held: bool, now: Instant) {
        if is_held {
            self.held_since.get_or_insert(now);
        } else {
            self.held_since = None;
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.held_since.is_some()
    }

    /// Returns whether the queue may lose commands before their deadline. A short wait is normal,
    /// and must not cancel the commands of an application that never awaits them.
    pub(super) fn may_refuse(&self, current: &Measurements) -> bool {
        let Some(since) = self.held_since else { return false };
        self.is_shedding() || since + current.request_timeout / STANDING_PART <= current.now
    }

    /// Returns how long a command may wait for its admission, if this server sheds load.
    pub(super) fn max_wait(&self, current: &Measurements) -> Option<Duration> {
        self.is_shedding().then(|| self.job_target(current) / 2)
    }

    /// Returns whether commands were lost since this server last kept up.
    pub(super) fn loses_commands(&self) -> bool {
        self.lossy_jobs > 0
    }

    /// Returns how long a job of the state machine should take.
    pub(super) fn job_target(&self, current: &Measurements) -> Duration {
        let is_impatient = self.impatient_until.is_some_and(|until| current.now < until);
        let part = if is_impatient { SHORT_JOB_PART } else { JOB_PART };
        current.request_timeout / part
    }

    /// Records that a command is refused because it has waited for too long.
    pub(super) fn command_late(&mut self, current: &Measurements) {
        self.has_late_command = true;
        self.command_lost(current);
    }

    /// Records that the overload has cost a command its result.
    pub(super) fn command_lost(&mut self, current: &Measurements) {
        self.last_loss = Some(current.now);
    }

    /// Records the end of a job.
    pub(super) fn job_finished(&mut self, current: &Measurements, job: JobResult) {
        // Short jobs say little, so several of them count as one. They follow a slow command, or
        // have reached a limit on their size.
        self.sample.served += job.served;
        self.sample.departed += job.departed;
        self.sample.time += job.time;
        if self.sample_ends.is_some_and(|end| current.now < end) {
            return;
        }

        let min_time = self.job_target(current) * 3 / 4;
        self.sample_ends = Some(current.now + min_time);
        let sample = std::mem::take(&mut self.sample);

        // If a link is the bottleneck, commands are held although the state machine idles.
        let was_busy = sample.time >= min_time / 2 || self.may_refuse(current);
        let was_wasted = was_busy && 2 * sample.departed > sample.served;
        let has_late_command = std::mem::take(&mut self.has_late_command);
        if has_late_command || was_wasted {
            self.lossy_jobs = self.lossy_jobs.saturating_add(1);
        }

        if was_wasted {
            self.command_lost(current);
            if self.is_shedding() {
                let duration = IMPATIENT_TIMEOUTS * current.request_timeout;
                self.impatient_until = Some(current.now + duration);
            }
        }
    }

    pub(super) fn begin_shedding(&mut self) {
        self.lossy_jobs = self.lossy_jobs.max(LOSSY_JOBS);
    }

    /// Ends the shedding, because no work is left. The next burst may wait again.
    pub(super) fn drained(&mut self) {
        self.lossy_jobs = 0;
    }

    /// Ends the shedding after a calm period, and returns whether this server is overloaded. The
    /// state machine needs `committed_work` for its backlog.
    pub(super) fn tick(&mut self, current: &Measurements, committed_work: Duration) -> bool {
        let period = current.request_timeout / CALM_PART;
        if self.last_loss.is_some_and(|at| at + period <= current.now) {
            self.last_loss = None;
            self.lossy_jobs = 0;
            self.has_late_command = false;
        }

        let has_backlog = committed_work >= self.job_target(current) / 2;
        if has_backlog || self.is_held() {
            self.saturated_since.get_or_insert(current.now);
        } else {
            self.saturated_since = None;
        }
        let is_saturated = self.saturated_since.is_some_and(|since| since + period <= current.now);
        is_saturated || self.is_shedding()
    }

    /// Returns whether a command was lost, and no calm period has passed since.
    pub(super) fn has_recent_loss(&self) -> bool {
        self.last_loss.is_some()
    }

    fn is_shedding(&self) -> bool {
        self.lossy_jobs >= LOSSY_JOBS
    }
}

/// A job should take this part of the request timeout. The comment of `mod.rs` has the times that
/// follow from the numbers of this file and of `admission.rs`.
const JOB_PART: u32 = 16;
/// Replaces [`JOB_PART`] if callers do not wait that long. Such jobs are less efficient.
const SHORT_JOB_PART: u32 = 64;
/// The request timeouts after which longer jobs are tried again.
const IMPATIENT_TIMEOUTS: u32 = 3;
/// A queue may lose commands when it has existed for this part of the request timeout.
const STANDING_PART: u32 = 20;
/// The shedding ends after this part of the request timeout without a loss.
const CALM_PART: u32 = 5;
/// The number of jobs with losses after which the shedding begins. A single event can affect
/// three jobs, for example if many callers leave at once.
const LOSSY_JOBS: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn after(start: &Measurements, seconds: u32) -> Measurements {
        Measurements { now: start.now + seconds * SECOND, ..*start }
    }

    #[test]
    fn shedding_begins_after_repeated_losses_and_ends_after_calm() {
        let start = Measurements::idle();
        for (lossy_jobs, departed, sheds) in [(3, 6, false), (4, 6, true), (9, 5, false)] {
            let mut shedding = Shedding::default();
            for job in 0..lossy_jobs {
                let result = JobResult { served: 10, departed, time: SECOND };
                shedding.job_finished(&after(&start, job), result);
            }

            let end = after(&start, lossy_jobs);
            assert_eq!(shedding.tick(&end, Duration::ZERO), sheds, "{lossy_jobs}, {departed}");
            assert!(!shedding.tick(&after(&end, 4), Duration::ZERO));
        }
    }

    #[test]
    fn only_a_standing_queue_loses_commands() {
        let start = Measurements::idle();
        let mut shedding = Shedding::default();
        shedding.set_held(true, start.now);
        assert!(!shedding.may_refuse(&start));
        assert!(shedding.may_refuse(&after(&start, 1)));
    }
}
