//! Time in the log. The leader measures durations (`counter.rs`) and appends them, and each server
//! adds them up. The sums never go back, and stand still without a leader.
//!
//! There are two sums. That of the sessions advances in rare steps. That of the state is exact at
//! each command, because an entry precedes each proposal. Otherwise, time from before a command
//! would count for its lease. It runs only while the state has a deadline, so other states do not
//! pay for these entries.

use std::time::{Duration, Instant};

mod counter;

use self::counter::Counter;
use super::context::NodeContext;
use super::internal_entry::InternalEntry;
use super::messages::AppliedEntries;
use crate::common::version::Version;

/// Decides when the leader appends time.
#[derive(Debug, Default)]
pub(super) struct LogClock {
    sessions: Counter,
    state: Counter,
    /// The time until the deadline of the state, after the applied entries.
    remaining: Duration,
    /// The position of the last entry of this leader that may call the state.
    last_call: u64,
    /// The time at which the leader warns that the state has a deadline, but no clock yet.
    warn_at: Option<Instant>,
}

impl LogClock {
    /// Plans the next entries.
    pub(super) fn applied(&mut self, node: &NodeContext, entries: &AppliedEntries) {
        self.sessions.plan(entries.time_step);
        // An older server would ignore the entries.
        let is_active = || node.core.membership().version().kontiki >= Version::TIME;
        let remaining = entries.time_to_deadline.filter(|_| is_active());
        let is_waiting = entries.time_to_deadline.is_some() && remaining.is_none();
        let first_warning = || node.now + node.env.config.request_timeout;
        self.warn_at = is_waiting.then(|| self.warn_at.unwrap_or_else(first_warning));
        let min = MIN_INTERVAL.max(node.env.config.tick);
        self.state.plan(remaining.map(|remaining| (remaining / STEPS).min(MAX_ASLEEP).max(min)));
        self.remaining = remaining.unwrap_or_default();
        if remaining.is_some() && node.core.can_serve() {
            self.state.elapsed(node.now);
        }
    }

    /// Returns the entry that advances the time of the sessions, if it is due.
    pub(super) fn session_entry(&mut self, node: &NodeContext) -> Option<InternalEntry> {
        let step = self.sessions.take_after(node.now, Duration::MAX)?;
        Some(InternalEntry::AdvanceTime { step })
    }

    /// Returns the entry that advances the time of the state, if it is due. While a backup is
    /// uploaded, the state machine may be busy with its check.
    pub(super) fn state_entry(
        &mut self,
        node: &NodeContext,
        is_uploading: bool,
    ) -> Option<InternalEntry> {
        if self.warn_at.is_some_and(|at| node.now >= at) {
            self.warn_at = Some(node.now + WARNING_INTERVAL);
            tracing::warn!(
                "nothing expires until all members have announced version 3 of kontiki's data"
            );
        }
        let is_calling = node.core.applied().index < self.last_call;
        if is_calling || is_uploading {
            return None;
        }
        let step = self.state.take_after(node.now, self.max_wait(MAX_AWAKE))?;
        Some(InternalEntry::AdvanceStateTime { step, may_expire: true })
    }

    /// Records the position of the last [`state_entry`](Self::state_entry) in the log.
    pub(super) fn state_entry_appended(&mut self, position: u64) {
        self.last_call = position;
    }

    /// Returns the entry that must precede the commands that this leader has received so far.
    pub(super) fn before_commands(&mut self, node: &NodeContext) -> Option<InternalEntry> {
        // A command may have arrived after the beginning of the turn.
        let now = self.state.is_counting().then(|| node.env.runtime.now())?;
        let step = self.state.take_after(now, Duration::from_nanos(1))?;
        Some(InternalEntry::AdvanceStateTime { step, may_expire: false })
    }

    /// Returns the time since the last entry, because this leader is about to transfer its
    /// leadership or to shut down. The next leader would not know this time.
    ///
    /// No deadline becomes early: the entry only precedes commands that arrive after this time.
    pub(super) fn final_entry(&mut self, node: &NodeContext) -> Option<InternalEntry> {
        if node.core.can_propose() { self.before_commands(node) } else { None }
    }

    pub(super) fn handle_leader_change(&mut self) {
        self.sessions.stop();
        self.state.stop();
        self.last_call = 0;
    }

    /// Returns the time until the next entry of a sleeping leader is due, if there is one.
    pub(super) fn time_to_entry(&self, now: Instant) -> Option<Duration> {
        let sessions = self.sessions.time_to(now, Duration::MAX);
        sessions.into_iter().chain(self.state.time_to(now, self.max_wait(MAX_ASLEEP))).min()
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
/// The minimum of this interval. `docs/guide/time.md` contains this number and the others here.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum of this interval when a leader begins to count.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum of this interval while the leader is awake.
const MAX_AWAKE: Duration = Duration::from_secs(60);
/// The maximum of this interval while the group sleeps. Each entry wakes all its replicas.
const MAX_ASLEEP: Duration = Duration::from_secs(3600);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
