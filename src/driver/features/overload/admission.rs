//! Admits only as many commands to the log as the state machine applies well before their deadline.
//!
//! A command in the log must be applied, however late. Outside of the log, it can still be refused.
//! Commands therefore wait at the server of their caller, which alone knows whether the caller is
//! still there. `shedding.rs` decides when they are refused.
//!
//! While the state machine applies one *job*, each server passes on its share of the next one. This
//! is its *window*. The state machine never idles, and a command spends at most two jobs in the
//! log. The leader also limits the whole backlog, because its followers may be faster.
//! `slow_start.rs` adds a limit for other bottlenecks.

use std::time::{Duration, Instant};

use super::measurements::{LogProgress, Measurements};
use super::slow_start::SlowStart;
use super::speed::{Latency, Speed};
use crate::driver::apply::task::CommandWork;

pub(super) struct Admission {
    speed: Speed,
    commit_time: Latency,
    time_until_applied: Latency,
    job: Option<Job>,
    /// The number of commands of all servers in the last job.
    last_job_commands: usize,
    last_job_ended: Option<Instant>,
    /// The number of own commands that may be on their way to the next job.
    window: usize,
    /// The number of unapplied commands above which nothing is admitted.
    max_backlog: usize,
    slow_start: SlowStart,
    /// When this leader may append again, while it lets a slightly slower member catch up.
    paced_until: Option<Instant>,
}

/// The entries that the state machine is applying.
#[derive(Clone, Copy)]
struct Job {
    /// From then on, the job takes so much longer than planned that the estimates mean nothing.
    overdue_at: Instant,
    /// The position of its last entry.
    last: u64,
    own_commands: usize,
}

impl Admission {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            speed: Speed::default(),
            commit_time: Latency::default(),
            time_until_applied: Latency::default(),
            job: None,
            last_job_commands: 0,
            last_job_ended: None,
            window: usize::MAX,
            max_backlog: usize::MAX,
            slow_start: SlowStart::new(now),
            paced_until: None,
        }
    }

    /// Returns how many commands of its callers this server may pass on now, if the next one has
    /// `next_bytes`. `on_their_way` counts those that it has passed on, and that are not part of a
    /// job yet.
    pub(super) fn room(
        &self,
        current: &Measurements,
        next_bytes: usize,
        on_their_way: usize,
    ) -> usize {
        let is_job_overdue = self.job.is_some_and(|job| job.overdue_at <= current.now);
        if is_job_overdue || self.is_closed(current) {
            return 0;
        }

        let max_unapplied = self.slow_start.limit(current, next_bytes);
        let max_on_their_way = max_unapplied.saturating_sub(self.own_in_job());
        max_on_their_way.min(self.window).saturating_sub(on_their_way)
    }

    /// Returns whether no command may enter the log, not even a forwarded one.
    pub(super) fn is_closed(&self, current: &Measurements) -> bool {
        let is_paused = self.paced_until.is_some_and(|until| current.now < until);
        current.backlog > self.max_backlog || is_paused
    }

    /// Records that this leader has appended commands.
    pub(super) fn appended(&mut self, current: &Measurements, commands: usize) {
        let Some(until) = &mut self.paced_until else { return };

        // The end of a pause is noticed up to a tick late. That time must not be lost.
        let last_tick = current.now.checked_sub(current.tick).unwrap_or(current.now);
        let time = self.speed.time_for(commands).min(max_backlog_time(current));
        *until = (*until).max(last_tick) + time + time / PAUSE_PART;
    }

    pub(super) fn job_started(&mut self, current: &Measurements, last: u64, own_commands: usize) {
        self.job =
            Some(Job { overdue_at: current.now + max_job_time(current), last, own_commands });
    }

    /// Returns the number of own commands that the state machine is applying.
    pub(super) fn own_in_job(&self) -> usize {
        self.job.map_or(0, |job| job.own_commands)
    }

    /// Returns the position of the last entry that the state machine is applying.
    pub(super) fn job_end(&self) -> Option<u64> {
        self.job.map(|job| job.last)
    }

    pub(super) fn job_cancelled(&mut self) {
        self.job = None;
    }

    /// Adapts the limits to a finished job, so that the next ones take `target`. Returns the number
    /// of commands that those may have, unless this job had none.
    pub(super) fn job_finished(
        &mut self,
        current: &Measurements,
        work: CommandWork,
        on_their_way: usize,
        servers: usize,
        target: Duration,
    ) -> Option<usize> {
        let own_commands = self.job.take().map_or(0, |job| job.own_commands);

        // The leader's commands fill the same links as those of its followers, so it holds them
        // back as a follower would. An outage in this measurement lowers the limit only briefly.
        let min_delay = FOLLOWER_CROSSINGS * self.commit_time.latest();
        let period = MAX_LATENCY_JOBS * target;
        self.slow_start.record_applied(current.now, own_commands, period, min_delay);
        if work.count == 0 {
            return None;
        }

        self.speed.record(work, servers, target);
        self.last_job_commands = work.count;
        self.last_job_ended = Some(current.now);
        self.slow_start.record_concurrency(current, own_commands + on_their_way);

        let job_commands = self.next_job_size(current, work, target);
        self.window = self.next_window(current, job_commands, own_commands, servers);
        self.max_backlog = self.next_max_backlog(current, job_commands, servers);
        Some(job_commands)
    }

    pub(super) fn tick(&mut self, current: &Measurements, log: &LogProgress, on_their_way: usize) {
        let tick = current.tick;
        self.commit_time.tick(tick, log.commit, log.last);
        self.time_until_applied.tick(tick, log.applied, log.last);
        self.slow_start.tick(tick, self.job.is_none(), self.own_in_job() + on_their_way);

        // No two machines are equally fast, so the lag of the slower one would grow for as long as
        // an overload lasts. The leader therefore slows down a little. A much slower member falls
        // behind anyway, and then no longer counts.
        if self.has_straggler(current, log) {
            self.paced_until.get_or_insert(current.now);
        } else {
            self.paced_until = None;
        }
    }

    /// Returns the time that a waiting command needs before its deadline: that of some jobs, and a
    /// reserve for its commit. The current job has `running` commands.
    pub(super) fn margin(
        &self,
        current: &Measurements,
        running: usize,
        loses_commands: bool,
    ) -> Duration {
        let waiting = current.backlog.saturating_sub(running);
        let job_commands = self.last_job_commands.max(running).max(waiting);

        // A command normally waits for two jobs. If it waits longer, the log or a link is the
        // bottleneck. That delay counts fully, because it grows faster than it can be measured.
        let apply_time = self.speed.time_for(job_commands);
        let delay = self.delay(current);
        // Each measurement can miss a part of the delay, so the whole latency is a lower bound.
        let latency = self.time_until_applied.estimate().max(self.slow_start.latency());
        let job_time = apply_time.saturating_add(delay).max(latency / 2);
        let timeout = current.request_timeout;

        // If commands are being lost anyway, there is no reason to risk an unknown outcome.
        let jobs = if loses_commands { 5 } else { 3 };
        let margin = job_time.min(timeout) * jobs + timeout / RESERVE_PART;

        // A command that is slower than its timeout must still get into the log.
        let is_log_slow = delay > apply_time || self.slow_start.latency() > 4 * apply_time;
        let max_margin = if is_log_slow || loses_commands { timeout * 3 / 4 } else { timeout / 2 };
        margin.min(max_margin)
    }

    /// Returns the time that the state machine needs for the committed `commands`. One command of
    /// each server is no backlog, however slow it is.
    pub(super) fn committed_work(&self, commands: usize, servers: usize) -> Duration {
        if commands > servers { self.speed.time_for(commands) } else { Duration::ZERO }
    }

    pub(super) fn time_for(&self, commands: usize) -> Duration {
        self.speed.time_for(commands)
    }

    /// Returns whether commands are still being applied, however few.
    pub(super) fn has_recent_job(&self, current: &Measurements) -> bool {
        self.last_job_ended.is_some_and(|ended| current.now < ended + max_job_time(current))
    }

    /// Returns the limit for the error of a refused command.
    pub(super) fn limit(&self, current: &Measurements, next_bytes: usize) -> usize {
        self.window.min(self.slow_start.limit(current, next_bytes))
    }

    /// Returns how long an admitted command waits for anything but the state machine.
    fn delay(&self, current: &Measurements) -> Duration {
        // A state machine that is almost as slow as a link is rarely idle, and hides the delay.
        // The time until a commit still shows it.
        let crossings = if current.is_leader { 1 } else { FOLLOWER_CROSSINGS };
        self.slow_start.delay().max(crossings * self.commit_time.estimate())
    }

    /// Returns how many commands the jobs after `last` should have.
    fn next_job_size(&self, current: &Measurements, last: CommandWork, target: Duration) -> usize {
        // If each call of the state machine or each commit is slow, shorter jobs would only lower
        // the throughput.
        let overhead = self.speed.shortest_job().max(self.commit_time.estimate());
        let job_time = target.max(2 * overhead).min(max_job_time(current));

        // Only a second command can show that most of the time was the overhead of the call.
        let min_commands = if last.time < job_time { 2 } else { 1 };
        self.speed.commands_in(job_time).max(min_commands)
    }

    /// Returns this server's share of `job_commands`. It had `own_commands` in the last job.
    fn next_window(
        &self,
        current: &Measurements,
        job_commands: usize,
        own_commands: usize,
        servers: usize,
    ) -> usize {
        // A server keeps its part of the last job, and gets at least an equal share. If all servers
        // are busy, their parts soon become equal.
        let last_job = self.last_job_commands;
        let last_part = job_commands.saturating_mul(own_commands.min(last_job)) / last_job;
        let window = last_part.max(job_commands.div_ceil(servers));

        // A server that lags has fewer and longer jobs than the others, so it needs a larger window
        // for a similar share. It stays below an equal one, or no job would ever become shorter.
        let fair_part = last_job.min(self.speed.commands_in(max_backlog_time(current))) / servers;
        if own_commands < fair_part * 7 / 8 { window.max(fair_part * 3 / 4) } else { window }
    }

    fn next_max_backlog(
        &self,
        current: &Measurements,
        job_commands: usize,
        servers: usize,
    ) -> usize {
        let leader_backlog = self.speed.commands_in(max_backlog_time(current));
        if current.is_leader {
            return leader_backlog;
        }

        // A follower has a higher limit, so that its commands still reach the leader's queue, where
        // the servers take turns.
        leader_backlog.saturating_add(job_commands.max(servers))
    }

    fn has_straggler(&self, current: &Measurements, log: &LogProgress) -> bool {
        // An equally fast member seems to lag by its current job, and by the age of its report.
        let usual_lag = max_job_time(current) + log.report_age;
        log.slowest_lag.is_some_and(|commands| self.speed.time_for(commands) > usual_lag)
    }
}

fn max_job_time(current: &Measurements) -> Duration {
    current.request_timeout / MAX_JOB_PART
}

fn max_backlog_time(current: &Measurements) -> Duration {
    2 * max_job_time(current)
}

/// No job is planned to take longer than this part of the request timeout.
const MAX_JOB_PART: u32 = 8;
/// A waiting command needs this part of the request timeout in addition to the time of its jobs.
pub(super) const RESERVE_PART: u32 = 20;
/// Whatever the bottleneck, an admitted command should take no longer than this many jobs.
const MAX_LATENCY_JOBS: u32 = 4;
/// A follower's command waits twice in a full link from the leader: as an entry, and as the news of
/// its commit. The follower's time until a commit measures only the second wait.
const FOLLOWER_CROSSINGS: u32 = 2;
/// A leader that waits for a slower member lets its own state machine idle for this part of the
/// time that it works.
const PAUSE_PART: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SERVERS: usize = 3;

    /// Returns an admission that has seen one job of its own commands.
    fn after_job(current: &Measurements, count: usize, time: Duration) -> Admission {
        let mut admission = Admission::new(current.now);
        admission.job_started(current, 1, count);
        admission.job_finished(current, CommandWork { count, time }, 0, SERVERS, SECOND);
        admission
    }

    #[test]
    fn window_follows_the_speed_of_the_state_machine() {
        let current = Measurements::idle();
        for (millis_per_command, window) in [(20, 50), (100, 10), (500, 2), (5_000, 1)] {
            let admission = after_job(&current, 4, Duration::from_millis(4 * millis_per_command));
            assert_eq!(admission.room(&current, 1, 0), window, "{millis_per_command} ms");
            assert_eq!(admission.room(&current, 1, window), 0);
        }
    }

    #[test]
    fn burst_begins_smaller_for_large_commands() {
        let current = Measurements::idle();
        let admission = Admission::new(current.now);
        for (bytes, room) in [(10, 64), (64 << 10, 16), (1 << 20, 4)] {
            assert_eq!(admission.room(&current, bytes, 0), room, "{bytes} bytes");
        }
    }

    #[test]
    fn follower_accepts_a_larger_backlog_than_the_leader() {
        for (is_leader, backlog, is_closed) in
            [(true, 40, false), (true, 41, true), (false, 50, false), (false, 51, true)]
        {
            let current = Measurements { is_leader, backlog, ..Measurements::idle() };
            let admission = after_job(&current, 10, SECOND);
            assert_eq!(admission.is_closed(&current), is_closed, "{is_leader}, {backlog}");
        }
    }

    #[test]
    fn overdue_job_admits_nothing() {
        let start = Measurements::idle();
        let mut admission = Admission::new(start.now);
        admission.job_started(&start, 1, 0);
        for (elapsed, room) in [(SECOND, 64), (2 * SECOND, 0)] {
            let current = Measurements { now: start.now + elapsed, ..start };
            assert_eq!(admission.room(&current, 1, 0), room);
        }
    }
}
