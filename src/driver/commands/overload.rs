//! Tells a burst from an overload, and decides how long commands may wait for their admission.
//!
//! During a burst, a long queue is useful: it drains, and all commands succeed. During an overload,
//! it only makes each command as slow as its deadline permits, also long after the cause has ended.
//! So the queue may be long until commands are lost in it again and again. Then the server *sheds*
//! load: like CoDel, it refuses what has waited for a short time, until nothing waits that long.

use std::time::{Duration, Instant};

use crate::driver::context::NodeContext;

#[derive(Debug, Default)]
pub(super) struct Overload {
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
    is_published: bool,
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

impl Overload {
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
    pub(super) fn may_refuse(&self, node: &NodeContext) -> bool {
        let Some(since) = self.held_since else { return false };
        self.is_shedding() || since + node.env.config.request_timeout / STANDING_PART <= node.now
    }

    /// Returns how long a command may wait for its admission, if this server sheds load.
    pub(super) fn max_wait(&self, node: &NodeContext) -> Option<Duration> {
        self.is_shedding().then(|| self.job_target(node) / 2)
    }

    /// Returns whether commands were lost since this server last kept up.
    pub(super) fn loses_commands(&self) -> bool {
        self.lossy_jobs > 0
    }

    /// Returns how long a job of the state machine should take.
    pub(super) fn job_target(&self, node: &NodeContext) -> Duration {
        let is_impatient = self.impatient_until.is_some_and(|until| node.now < until);
        let part = if is_impatient { SHORT_JOB_PART } else { JOB_PART };
        node.env.config.request_timeout / part
    }

    /// Records that a command is refused because it has waited for too long.
    pub(super) fn command_late(&mut self, node: &NodeContext) {
        self.has_late_command = true;
        self.command_lost(node);
    }

    /// Records that the overload has cost a command its result.
    pub(super) fn command_lost(&mut self, node: &NodeContext) {
        self.last_loss = Some(node.now);
        node.shared.load.set_refuses_commands(true);
    }

    /// Records the end of a job.
    pub(super) fn job_finished(&mut self, node: &NodeContext, job: JobResult) {
        // Short jobs say little, so several of them count as one. They follow a slow command, or
        // have reached a limit on their size.
        self.sample.served += job.served;
        self.sample.departed += job.departed;
        self.sample.time += job.time;
        if self.sample_ends.is_some_and(|end| node.now < end) {
            return;
        }

        let min_time = self.job_target(node) * 3 / 4;
        self.sample_ends = Some(node.now + min_time);
        let sample = std::mem::take(&mut self.sample);

        // If a link is the bottleneck, commands are held although the state machine idles.
        let was_busy = sample.time >= min_time / 2 || self.may_refuse(node);
        let was_wasted = was_busy && 2 * sample.departed > sample.served;
        let has_late_command = std::mem::take(&mut self.has_late_command);
        if has_late_command || was_wasted {
            self.lossy_jobs = self.lossy_jobs.saturating_add(1);
        }

        if was_wasted {
            self.command_lost(node);
            if self.is_shedding() {
                let duration = IMPATIENT_TIMEOUTS * node.env.config.request_timeout;
                self.impatient_until = Some(node.now + duration);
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

    /// Ends the shedding after a calm period, and shows the overload in the status. The state
    /// machine needs `committed_work` for its backlog.
    pub(super) fn tick(&mut self, node: &NodeContext, committed_work: Duration) {
        let period = node.env.config.request_timeout / CALM_PART;
        if self.last_loss.is_some_and(|at| at + period <= node.now) {
            self.last_loss = None;
            self.lossy_jobs = 0;
            self.has_late_command = false;
            node.shared.load.set_refuses_commands(false);
        }

        let has_backlog = committed_work >= self.job_target(node) / 2
            && !node.shared.with_state(|state| state.is_catching_up || !state.has_joined);
        if has_backlog || self.is_held() {
            self.saturated_since.get_or_insert(node.now);
        } else {
            self.saturated_since = None;
        }
        let is_saturated = self.saturated_since.is_some_and(|since| since + period <= node.now);
        self.publish(node, is_saturated || self.is_shedding());
    }

    /// Returns whether ticks are needed to end the overload.
    pub(super) fn is_busy(&self) -> bool {
        self.is_published || self.last_loss.is_some()
    }

    fn is_shedding(&self) -> bool {
        self.lossy_jobs >= LOSSY_JOBS
    }

    fn publish(&mut self, node: &NodeContext, is_overloaded: bool) {
        if self.is_published == is_overloaded {
            return;
        }
        self.is_published = is_overloaded;
        node.shared.show(|status| status.is_overloaded = is_overloaded);

        if is_overloaded {
            tracing::warn!(
                parent: &node.shared.span,
                "overloaded: commands arrive faster than they are committed and applied; those \
                 that would miss their deadline are rejected"
            );
        } else {
            tracing::info!(parent: &node.shared.span, "no longer overloaded");
        }
    }
}

/// A job should take this part of the request timeout. `docs/guide/overload.md` has the numbers of
/// this file and of `admission.rs`.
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
