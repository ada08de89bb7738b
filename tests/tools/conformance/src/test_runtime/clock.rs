//! A clock that advances only while nothing pauses it, and its timers.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use kontiki::runtime::{Runtime, Timer};

use super::task::Task;
use super::{MAX_SLOWDOWN, MAX_STEP};
use crate::lock;

pub(super) struct Clock {
    /// Provides the real time.
    real: Arc<dyn Runtime>,
    pub(super) speed: Speed,
    started_at: Instant,
    wall_clock_at_start: SystemTime,
    state: Mutex<State>,
}

/// How the clock advances while nothing pauses it.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Speed {
    FastForward,
    Real,
}

struct State {
    now: Instant,
    /// The number of existing [`Pause`] values.
    pauses: usize,
    /// The real time at which the last pause or step ended.
    idle_since: Instant,
    /// Waits for the end of all pauses.
    driver: Option<Waker>,
    /// The number of existing [`Running`] values.
    running_tests: usize,
    /// The pending timers, by deadline and id.
    timers: BTreeMap<TimerKey, Waker>,
    tasks: BTreeMap<u64, Arc<Task>>,
    last_id: u64,
}

/// Orders timers by deadline, and then by the order of their creation.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct TimerKey {
    deadline: Instant,
    id: u64,
}

impl Clock {
    pub(super) fn new(real: Arc<dyn Runtime>, speed: Speed) -> Arc<Self> {
        let now = real.now();
        let state = State {
            now,
            pauses: 0,
            idle_since: now,
            driver: None,
            running_tests: 0,
            timers: BTreeMap::new(),
            tasks: BTreeMap::new(),
            last_id: 0,
        };
        Arc::new(Self {
            started_at: now,
            wall_clock_at_start: real.wall_clock(),
            real,
            speed,
            state: Mutex::new(state),
        })
    }

    pub(super) fn now(&self) -> Instant {
        lock(&self.state).now
    }

    pub(super) fn wall_clock(&self) -> SystemTime {
        self.wall_clock_at_start + (self.now() - self.started_at)
    }

    pub(super) fn timer(self: &Arc<Self>, deadline: Instant) -> ClockTimer {
        let id = lock(&self.state).new_id();
        ClockTimer { clock: Arc::clone(self), key: TimerKey { deadline, id } }
    }

    /// Pauses the clock until the result is dropped.
    pub(super) fn pause(self: &Arc<Self>) -> Pause {
        lock(&self.state).pauses += 1;
        Pause(Arc::clone(self))
    }

    /// Lets the clock advance until the result is dropped.
    pub(super) fn start(&self) -> Running<'_> {
        lock(&self.state).running_tests += 1;
        Running(self)
    }

    /// Registers a task, to cancel it at the end of the test. Returns its id.
    pub(super) fn add_task(&self, task: Arc<Task>) -> u64 {
        let mut state = lock(&self.state);
        let id = state.new_id();
        state.tasks.insert(id, task);
        id
    }

    pub(super) fn remove_task(&self, id: u64) {
        let task = lock(&self.state).tasks.remove(&id);
        drop(task);
    }

    /// Advances the clock by one step whenever all tasks have been waiting for the time of this
    /// step. The real runtime also polls its sockets while it waits for the timer, so data that has
    /// already arrived pauses the clock again.
    pub(super) async fn follow_real_time(&self) {
        if self.speed == Speed::FastForward {
            return;
        }

        loop {
            let end = poll_fn(|cx| lock(&self.state).poll_end_of_step(cx)).await;
            self.real.timer(end).await;

            let real_now = self.real.now();
            let state = lock(&self.state);
            let step = state.next_step();
            if state.pauses == 0 && state.idle_since + step <= real_now {
                self.advance(state, step);
            }
        }
    }

    /// Advances a clock that is always paused, so that a test with a busy loop ends.
    pub(super) async fn prevent_standstill(&self) {
        let mut stuck_for = Duration::ZERO;
        loop {
            let before = self.now();
            self.real.timer(self.real.now() + CHECK_INTERVAL).await;

            let state = lock(&self.state);
            if state.now != before {
                stuck_for = Duration::ZERO;
                continue;
            }

            stuck_for += CHECK_INTERVAL;
            let slowdown = if stuck_for < MAX_STANDSTILL { MAX_SLOWDOWN } else { 1 };
            self.advance(state, CHECK_INTERVAL / slowdown);
        }
    }

    fn advance(&self, mut state: MutexGuard<'_, State>, step: Duration) {
        let due = state.advance(step);
        drop(state);
        for waker in due {
            waker.wake();
        }
        self.end_pause();
    }

    /// Ends one pause. Each runnable task holds a pause, so that the test clock advances only while
    /// all tasks wait.
    ///
    /// After the last pause, a fast-forward clock jumps to the next timer. A clock at real speed
    /// wakes `driver`, the future that advances it in step with the real time.
    fn end_pause(&self) {
        loop {
            let real_now = self.real.now();
            let mut state = lock(&self.state);
            state.pauses -= 1;
            if state.pauses > 0 {
                return;
            }

            // The clock advances only while a test runs.
            let may_jump = self.speed == Speed::FastForward && state.running_tests > 0;
            if may_jump && let Some(time_to_timer) = state.until_next_timer() {
                // `advance` begins another pause, so that no other thread moves the clock before
                // the tasks are woken. The next iteration ends that pause.
                let due_wakers = state.advance(time_to_timer);
                drop(state);
                for waker in due_wakers {
                    waker.wake();
                }
                continue;
            }

            // The clock does not jump, so hand over to the driver.
            state.idle_since = real_now;
            let driver = state.driver.take();
            drop(state);
            if let Some(driver) = driver {
                driver.wake();
            }
            return;
        }
    }
}

impl State {
    /// Returns the wakers of the expired timers, and begins a pause that the caller must end.
    /// Otherwise, another thread could advance the clock again before their tasks have been woken.
    fn advance(&mut self, step: Duration) -> Vec<Waker> {
        self.now += step;
        self.pauses += 1;
        let mut due = Vec::new();
        while let Some(timer) = self.timers.first_entry()
            && timer.key().deadline <= self.now
        {
            due.push(timer.remove());
        }
        due
    }

    /// Waits for the end of all pauses, and returns the real time of the next step.
    fn poll_end_of_step(&mut self, cx: &Context<'_>) -> Poll<Instant> {
        if self.pauses > 0 {
            self.driver = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(self.idle_since + self.next_step())
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn next_step(&self) -> Duration {
        self.until_next_timer().unwrap_or(MAX_STEP).min(MAX_STEP)
    }

    fn until_next_timer(&self) -> Option<Duration> {
        let (next, _) = self.timers.first_key_value()?;
        Some(next.deadline.saturating_duration_since(self.now))
    }
}

/// Pauses the clock while it exists.
pub(super) struct Pause(Arc<Clock>);

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.end_pause();
    }
}

/// A running test. The end of the last one cancels all tasks, whose timers would never complete.
pub(super) struct Running<'a>(&'a Clock);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.running_tests -= 1;
        if state.running_tests == 0 {
            let tasks = std::mem::take(&mut state.tasks);
            drop(state);
            for task in tasks.into_values() {
                task.cancel();
            }
        }
    }
}

pub(super) struct ClockTimer {
    clock: Arc<Clock>,
    key: TimerKey,
}

impl ClockTimer {
    fn unregister(&self) -> Option<Waker> {
        lock(&self.clock.state).timers.remove(&self.key)
    }
}

impl Timer for ClockTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let waker = self.unregister();
        self.key.deadline = deadline;
        // The task that has polled the timer may not poll it again until it is woken.
        if let Some(waker) = waker
            && self.poll(&mut Context::from_waker(&waker)).is_ready()
        {
            waker.wake();
        }
    }
}

impl Future for ClockTimer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.clock.state);
        if self.key.deadline <= state.now {
            return Poll::Ready(());
        }
        let replaced = state.timers.insert(self.key, cx.waker().clone());
        // Dropping the last waker of a task may drop the task with its timers, which need the lock.
        drop(state);
        drop(replaced);
        Poll::Pending
    }
}

impl Drop for ClockTimer {
    fn drop(&mut self) {
        self.unregister();
    }
}

/// The real time between two checks for a standstill.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The real time after which a clock that is always paused runs at the real speed.
const MAX_STANDSTILL: Duration = Duration::from_secs(60);
