//! Clocks of simulated processes. Each clock may run fast or slow, and its wall clock may jump.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::trace::TraceEvent;
use super::{Sim, TimerKey};
use crate::runtime::Timer;

#[derive(Default)]
pub(super) struct Clocks(BTreeMap<u64, ProcessClock>);

/// Converts between the virtual time of the simulation and the local time of a process.
#[derive(Clone, Copy, Default)]
pub(super) struct ProcessClock {
    /// The virtual time at which the current rate was set.
    virtual_since: Duration,
    /// The local time at that moment.
    local_since: Duration,
    drift_ppm: i32,
    /// The error of the wall clock in milliseconds.
    wall_offset_ms: i64,
}

impl Clocks {
    pub(super) fn of(&self, process: u64) -> ProcessClock {
        self.0.get(&process).copied().unwrap_or_default()
    }

    fn change(&mut self, process: u64, now: Duration, change: impl FnOnce(&mut ProcessClock)) {
        let clock = self.0.entry(process).or_default();
        clock.local_since = clock.local(now);
        clock.virtual_since = now;
        change(clock);
    }
}

impl ProcessClock {
    pub(super) fn local(&self, now: Duration) -> Duration {
        let passed = now.saturating_sub(self.virtual_since);
        self.local_since + scaled(passed, 1_000_000 + i64::from(self.drift_ppm), 1_000_000)
    }

    /// Returns the first virtual time at which this clock shows `local`.
    fn virtual_time(&self, local: Duration) -> Duration {
        let ahead = local.saturating_sub(self.local_since);
        let rate = 1_000_000 + i64::from(self.drift_ppm);
        let mut at = self.virtual_since + scaled(ahead, 1_000_000, rate);
        // A rounding error must not make a timer complete early.
        while self.local(at) < local {
            at += Duration::from_nanos(1);
        }
        at
    }

    pub(super) fn wall(&self, correct: Duration) -> Duration {
        let offset = Duration::from_millis(self.wall_offset_ms.unsigned_abs());
        if self.wall_offset_ms < 0 { correct.saturating_sub(offset) } else { correct + offset }
    }
}

fn scaled(time: Duration, by: i64, of: i64) -> Duration {
    if by == of {
        return time;
    }
    let nanos = time.as_nanos() * u128::from(by.unsigned_abs()) / u128::from(of.unsigned_abs());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

impl Sim {
    /// Makes the clock and the timers of a process run faster by this many millionths, or slower if
    /// `ppm` is negative. The clock never goes back.
    ///
    /// # Panics
    ///
    /// Panics if `ppm` is below -900,000.
    pub fn set_drift(&self, process: u64, ppm: i32) {
        assert!(ppm >= -900_000, "a clock cannot stop or go back");
        let mut state = self.lock();
        let now = state.now;
        state.trace.event(TraceEvent::Drift, &[process, u64::from(ppm.unsigned_abs())]);
        state.clocks.change(process, now, |clock| clock.drift_ppm = ppm);
    }

    /// Sets the wall clock of a process ahead by this many milliseconds, or back if `ahead_ms` is
    /// negative. Timers are not affected.
    pub fn set_wall_clock(&self, process: u64, ahead_ms: i64) {
        let mut state = self.lock();
        let now = state.now;
        state.trace.event(TraceEvent::WallClock, &[process, ahead_ms.unsigned_abs()]);
        state.clocks.change(process, now, |clock| clock.wall_offset_ms = ahead_ms);
    }
}

/// A timer that uses the clock of its process.
pub(super) struct SimTimer {
    sim: Sim,
    process: u64,
    number: u64,
    /// In the local time of the process, since the start of the simulation.
    deadline: Duration,
    /// The key of the scheduled wakeup, if a waker is registered.
    key: Option<TimerKey>,
}

impl SimTimer {
    pub(super) fn new(sim: Sim, process: u64, deadline: Instant) -> Self {
        let mut state = sim.lock();
        let number = state.number();
        let deadline = deadline.saturating_duration_since(state.epoch);
        drop(state);
        Self { sim, process, number, deadline, key: None }
    }
}

impl Timer for SimTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let this = &mut *self;
        let mut state = this.sim.lock();
        this.deadline = deadline.saturating_duration_since(state.epoch);

        let Some(old_key) = this.key.take() else { return };
        // Move the registered waker to the new deadline.
        if let Some(waker) = state.timers.remove(&old_key) {
            let at = state.clocks.of(this.process).virtual_time(this.deadline);
            let key = (at, this.number);
            state.timers.insert(key, waker);
            this.key = Some(key);
        }
    }
}

impl Future for SimTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let mut state = this.sim.lock();
        let clock = state.clocks.of(this.process);

        // The deadline refers to the clock of the process, which may differ from the virtual time
        // of the simulation. `state.timers` is keyed by virtual time and unique timer number.
        if clock.local(state.now) >= this.deadline {
            let old_waker = this.key.take().and_then(|key| state.timers.remove(&key));
            // Dropping a waker can run arbitrary code, so release the lock first.
            drop(state);
            drop(old_waker);
            return Poll::Ready(());
        }

        // Most polls are caused by other events of the task, and find its waker already registered.
        let due_at = clock.virtual_time(this.deadline);
        let key = (due_at, this.number);
        if state.timers.get(&key).is_some_and(|waker| waker.will_wake(cx.waker())) {
            return Poll::Pending;
        }

        // Replace the earlier registration, if there is one.
        let old_waker = this.key.and_then(|old_key| state.timers.remove(&old_key));
        state.timers.insert(key, cx.waker().clone());
        this.key = Some(key);

        // As above, release the lock before dropping a waker.
        drop(state);
        drop(old_waker);
        Poll::Pending
    }
}

impl Drop for SimTimer {
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let waker = self.sim.lock().timers.remove(&key);
        drop(waker);
    }
}
