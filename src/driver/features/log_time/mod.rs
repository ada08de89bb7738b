//! Time in the log. The leader measures durations (`counter.rs`) and appends them, and each server
//! adds them up. The sums never go back, and stand still without a leader.
//!
//! There are two sums. The time of the sessions advances in rare steps. The time of the state is
//! exact at each command, because an entry precedes each proposal. Without that entry, time from
//! before a command would count for its lease. The time of the state runs only while the state has
//! a deadline, so other states do not pay for these entries.

use std::time::{Duration, Instant};

mod counter;

use self::counter::Counter;
use crate::common::version::Version;
use crate::driver::context::NodeContext;
use crate::driver::features::events::AppliedFacts;
use crate::driver::internal_entry::InternalEntry;

/// Decides when the leader appends time.
#[derive(Debug, Default)]
pub(crate) struct LogClock {
    sessions: Counter,
    state: Counter,
    /// The time until the deadline of the state, after the applied entries.
    remaining: Duration,
    /// The position of the last entry of this leader that may call `expire`.
    last_call: Option<u64>,
    /// The time at which the leader warns that the state has a deadline, but no clock yet.
    warn_at: Option<Instant>,
}

impl LogClock {
    /// Schedules when the leader next advances the replicated clocks, after `entries` were applied.
    ///
    /// Replicas must agree on what has expired, so time advances only through log entries. There
    /// are two clocks: `sessions` expires client sessions, and `state` serves the deadlines of the
    /// state machine, such as TTLs.
    pub(crate) fn applied(&mut self, node: &NodeContext, facts: &AppliedFacts) {
        // `plan` sets the interval between the entries that advance a clock.
        self.sessions.plan(facts.time_step);

        // The clock of the state machine runs only while the state machine has a deadline.
        let Some(remaining) = facts.time_to_deadline else {
            self.warn_at = None;
            self.stop_state_time();
            return;
        };

        // Some members may run a release that ignores the entries of this clock. The clock stands
        // still until all are upgraded, and the leader warns if that takes long.
        if node.core.membership().version().kontiki < Version::TIME {
            if self.warn_at.is_none() {
                self.warn_at = Some(node.now + node.env.config.request_timeout);
            }
            self.stop_state_time();
            return;
        }
        self.warn_at = None;

        self.schedule_state_time(node, remaining);
    }

    /// Schedules the entries that advance the state machine's clock to a deadline that is
    /// `remaining` away. It takes several steps, because a leader change loses the time since the
    /// last entry.
    fn schedule_state_time(&mut self, node: &NodeContext, remaining: Duration) {
        let min_interval = MIN_INTERVAL.max(node.env.config.tick);
        let interval = (remaining / STEPS).min(MAX_INTERVAL).max(min_interval);
        self.state.plan(Some(interval));
        self.remaining = remaining;
        if node.core.can_serve() {
            self.state.start(node.now);
        }
    }

    /// Lets a leader append the time that has passed. Call this once per tick.
    pub(crate) fn append_time(&mut self, node: &mut NodeContext, is_uploading: bool) {
        if !node.core.can_serve() {
            return;
        }

        if let Some(step) = self.sessions.take_after(node.now, Duration::MAX) {
            node.append_internal(&InternalEntry::AdvanceTime { step });
        }
        if let Some(entry) = self.state_entry(node, is_uploading) {
            node.append_internal(&entry);
            self.last_call = Some(node.core.last().index);
        }
    }

    /// Returns the entry that advances the time of the state, if it is due.
    fn state_entry(&mut self, node: &NodeContext, is_uploading: bool) -> Option<InternalEntry> {
        if self.warn_at.is_some_and(|warn_at| node.now >= warn_at) {
            self.warn_at = Some(node.now + WARNING_INTERVAL);
            if let Some(reason) = node.core.membership().explain_stopped_clock() {
                tracing::warn!("TTLs do not expire: {reason}");
            }
        }

        // The entry may call `expire`, so it waits until the previous one is applied. It also waits
        // during the upload of a backup, because the state machine may be busy with the check.
        let applied = node.core.applied().index;
        let is_calling = self.last_call.is_some_and(|position| applied < position);
        if is_calling || is_uploading {
            return None;
        }

        let step = self.state.take_after(node.now, self.max_wait(MAX_INTERVAL_AWAKE))?;
        Some(InternalEntry::AdvanceStateTime { step, may_expire: true })
    }

    /// Returns the entry that must precede the commands that this leader has received so far.
    pub(crate) fn before_commands(&mut self, node: &NodeContext) -> Option<InternalEntry> {
        if !self.state.is_counting() {
            return None;
        }

        // Read the clock again, because a command may have arrived after the beginning of the turn.
        let now = node.env.runtime.now();
        let step = self.state.take_after(now, Duration::from_nanos(1))?;
        Some(InternalEntry::AdvanceStateTime { step, may_expire: false })
    }

    /// Returns the time since the last entry, because this leader is about to transfer its
    /// leadership or to shut down. The next leader would not know this time.
    ///
    /// No deadline becomes early: the entry only precedes commands that arrive after this time.
    pub(crate) fn final_entry(&mut self, node: &NodeContext) -> Option<InternalEntry> {
        if node.core.can_propose() { self.before_commands(node) } else { None }
    }

    pub(crate) fn handle_leader_change(&mut self) {
        self.sessions.stop();
        self.state.stop();
        self.last_call = None;
    }

    /// Returns the time until the next entry of a sleeping leader is due, if there is one.
    pub(crate) fn time_to_entry(&self, now: Instant) -> Option<Duration> {
        let sessions = self.sessions.time_to(now, Duration::MAX);
        let state = self.state.time_to(now, self.max_wait(MAX_INTERVAL));
        [sessions, state].into_iter().flatten().min()
    }

    fn stop_state_time(&mut self) {
        self.state.plan(None);
        self.remaining = Duration::ZERO;
    }

    /// Returns the longest time between the last entry for the state and the next one.
    ///
    /// A leader that fails loses the time since its last entry. If each leader failed before its
    /// first entry, the clock would stop for good. A new leader therefore appends the time soon,
    /// and then doubles the pause up to `limit`, so it loses at most half of a longer term.
    fn max_wait(&self, limit: Duration) -> Duration {
        self.state.appended().clamp(FIRST_INTERVAL, limit).min(self.remaining)
    }
}

/// The interval between two entries is this part of the time until the deadline. A new leader does
/// not know the time since the last one, so the deadline is late by as much.
const STEPS: u32 = 10;
/// The minimum of this interval. The documentation of `LogTime` states the numbers here.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum of this interval when a leader begins to count.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum of this interval while the leader is awake.
const MAX_INTERVAL_AWAKE: Duration = Duration::from_secs(60);
/// The maximum of this interval while the group sleeps. Each entry wakes all its replicas.
const MAX_INTERVAL: Duration = Duration::from_secs(3600);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
