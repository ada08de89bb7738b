//! The timer of the event loop.

use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};

use crate::runtime::{Runtime, Timer};

/// Wakes the event loop for each tick.
pub(super) struct Clock {
    /// `None` while the clock is stopped.
    timer: Option<Pin<Box<dyn Timer>>>,
    next_tick: Instant,
    interval: Duration,
    /// The timer will wake the event loop. Polling it again in each turn would only cost time.
    is_armed: bool,
}

impl Clock {
    pub(super) fn new(runtime: &dyn Runtime, now: Instant, interval: Duration) -> Self {
        let next_tick = now + interval;
        Self { timer: Some(runtime.timer(next_tick)), next_tick, interval, is_armed: false }
    }

    /// Stops the clock until it is started again. If there is a `pause`, one more tick follows
    /// after it.
    pub(super) fn stop(&mut self, runtime: &dyn Runtime, now: Instant, pause: Option<Duration>) {
        // The settings may contain times that are too long for the clock.
        let last_tick = pause.and_then(|pause| now.checked_add(pause));
        self.timer = last_tick.map(|deadline| runtime.timer(deadline));
        self.next_tick = last_tick.unwrap_or(now);
        self.is_armed = false;
    }

    /// Starts a stopped clock.
    pub(super) fn start(&mut self, runtime: &dyn Runtime, now: Instant) {
        *self = Self::new(runtime, now, self.interval);
    }

    /// Handles a wake-up of the event loop, which the timer may have caused.
    pub(super) fn handle_wake(&mut self) {
        self.is_armed = false;
    }

    /// Returns whether a tick is due, and schedules the next one.
    pub(super) fn poll_tick(&mut self, now: Instant, cx: &mut Context<'_>) -> bool {
        let Some(timer) = &mut self.timer else { return false };

        // The clock decides, not the timer: a timer may report late on a busy runtime.
        if now < self.next_tick {
            if !self.is_armed {
                self.is_armed = timer.as_mut().poll(cx).is_pending();
            }
            if self.is_armed {
                return false;
            }
        }
        self.is_armed = false;

        // Missed ticks count as one. After a long pause, this server processes pending messages
        // before it starts an election.
        self.next_tick += self.interval;
        if self.next_tick <= now {
            self.next_tick = now + self.interval;
        }
        timer.as_mut().reset(self.next_tick);
        true
    }
}
