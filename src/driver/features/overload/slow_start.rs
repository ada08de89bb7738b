//! Limits the unapplied commands of this server by what the cluster has recently done for it.
//!
//! The speed of the state machine is not enough to go by. The commands of a sudden burst may be far
//! slower than those that were measured, and the bottleneck may be a link or a disk. So a burst
//! begins small, and grows only as its commands are applied, like TCP's slow start.

use std::time::{Duration, Instant};

use super::measurements::Measurements;
use super::speed::Latency;

pub(super) struct SlowStart {
    /// A multiple of the recent number of unapplied commands.
    max_commands: usize,
    /// `max_commands` returns to [`BURST_COMMANDS`] unless it is needed again before this time.
    valid_until: Instant,
    /// The applied commands of the last periods. The current period comes first.
    periods: [usize; 4],
    period_ends: Instant,
    /// The most commands that were recently applied in the time of one period.
    per_period: usize,
    total_applied: u64,
    delay: Latency,
    latency: Latency,
}

impl SlowStart {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            max_commands: UNMEASURED_COMMANDS,
            valid_until: now,
            periods: [0; 4],
            period_ends: now,
            per_period: 0,
            total_applied: 0,
            delay: Latency::default(),
            latency: Latency::default(),
        }
    }

    /// Records that the state machine has been measured while `unapplied` own commands existed.
    pub(super) fn record_concurrency(&mut self, current: &Measurements, unapplied: usize) {
        let max_commands = (GROWTH * unapplied).max(BURST_COMMANDS);
        if max_commands >= self.max_commands || self.valid_until <= current.now {
            self.max_commands = max_commands;
            self.valid_until = current.now + current.request_timeout;
        }
    }

    /// Counts applied own commands. If no more are unapplied than one `period` completes, each of
    /// them takes at most that time (Little's law).
    ///
    /// `min_delay` is a part of the delay that is known even if the state machine is never idle.
    pub(super) fn record_applied(
        &mut self,
        now: Instant,
        commands: usize,
        period: Duration,
        min_delay: Duration,
    ) {
        if self.period_ends <= now {
            // Periods without any job have passed, too.
            let mut ended = self.period_ends;
            for _ in 0..self.periods.len() {
                if ended <= now {
                    self.periods.rotate_right(1);
                    self.periods[0] = 0;
                }
                ended += period;
            }
            self.period_ends = now + period;
        }
        self.periods[0] += commands;
        self.total_applied += commands as u64;

        // Commands that have travelled for several periods may all arrive in the same one. The
        // delay counts twice, because the commands of followers cross a full link twice.
        let most = self.periods.into_iter().max().unwrap_or(0);
        let delay = self.delay().max(min_delay);
        let travel_time = (2 * delay).max(period);
        let per_period = most as u128 * period.as_nanos() / travel_time.as_nanos().max(1);
        self.per_period = usize::try_from(per_period).unwrap_or(most);
    }

    /// Counts a tick. `is_idle` states whether the state machine is without work.
    pub(super) fn tick(&mut self, tick: Duration, is_idle: bool, unapplied: usize) {
        let total_admitted = self.total_applied + unapplied as u64;
        let idle_time = if is_idle { tick } else { Duration::ZERO };
        self.delay.tick(idle_time, self.total_applied, total_admitted);
        self.latency.tick(tick, self.total_applied, total_admitted);
    }

    /// Returns how many own commands may be unapplied, if the next one has this size.
    pub(super) fn limit(&self, current: &Measurements, command_bytes: usize) -> usize {
        // The links can be trusted to carry one append message in time.
        let per_append = current.max_append_bytes / command_bytes.max(1) as u64;
        let per_append = usize::try_from(per_append).unwrap_or(usize::MAX);
        let burst = per_append.clamp(MIN_BURST_COMMANDS, BURST_COMMANDS);

        let proven = if current.now < self.valid_until { self.per_period } else { 0 };
        self.max_commands.min(burst + proven)
    }

    /// Returns how long the state machine is idle while an admitted command is on its way.
    pub(super) fn delay(&self) -> Duration {
        self.delay.estimate()
    }

    /// Returns the whole time from the admission of a command until it is applied.
    pub(super) fn latency(&self) -> Duration {
        self.latency.estimate()
    }
}

/// The own commands that a server admits before it has applied any command.
const UNMEASURED_COMMANDS: usize = 64;
/// The own commands with which a burst begins.
const BURST_COMMANDS: usize = 128;
/// Replaces [`BURST_COMMANDS`] for the largest commands. Each server has this many, and all share
/// the leader's links.
const MIN_BURST_COMMANDS: usize = 4;
/// The largest factor by which a burst grows with each job.
const GROWTH: usize = 4;
