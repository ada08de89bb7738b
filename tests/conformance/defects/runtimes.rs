//! Defective runtimes.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxFuture, Runtime, Timer};
use kontiki_conformance::{self as conformance, Fixture, RuntimeFixture, Violation};

use super::assert_fails;
use crate::transports::run_in;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    RandomIsConstant,
    BlockingWorkIsLazy,
    ClockGoesBackwards,
    StopsAfterPanic,
    DropsTasks,
    BlockingFutureIsEarly,
    DistantTimersExpire,
    LimitsTasks,
    TimersAreEarly,
    IgnoresResets,
    TimerKeepsFirstWaker,
    LosesWakeups,
    TimersNeverWake,
    RequiresItsThread,
    IgnoresResetWhenCompleted,
    IgnoresEarlierResets,
    ExpiredTimersArePending,
    SpawnRunsTasks,
}

#[derive(Debug)]
struct DefectiveRuntime {
    defect: Defect,
    /// The number of calls of `now` or `spawn`.
    count: AtomicU64,
    panicked: Arc<AtomicBool>,
    thread: ThreadId,
    inner: Arc<dyn Runtime>,
}

impl DefectiveRuntime {
    fn new(defect: Defect, inner: Arc<dyn Runtime>) -> Arc<Self> {
        let (count, panicked) = (AtomicU64::new(0), Arc::default());
        Arc::new(Self { defect, count, panicked, thread: std::thread::current().id(), inner })
    }
}

impl Runtime for DefectiveRuntime {
    fn spawn(&self, mut task: BoxFuture<'static>) {
        match self.defect {
            Defect::DropsTasks => {}
            Defect::LimitsTasks if self.count.fetch_add(1, Ordering::SeqCst) >= 500 => {}
            Defect::LosesWakeups => self.inner.spawn(Box::pin(LosesWakeups(task))),
            Defect::RequiresItsThread if std::thread::current().id() != self.thread => {}
            Defect::SpawnRunsTasks => {
                let poll = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                if poll.is_pending() {
                    self.inner.spawn(task);
                }
            }
            _ => self.inner.spawn(task),
        }
    }

    fn now(&self) -> Instant {
        let back = match self.defect {
            Defect::ClockGoesBackwards => self.count.fetch_add(1, Ordering::SeqCst) % 7,
            _ => 0,
        };
        self.inner.now() - Duration::from_millis(back)
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        let now = self.inner.now();
        let at = match self.defect {
            Defect::DistantTimersExpire if deadline > now + 2 * DAY => now,
            Defect::TimersAreEarly => deadline - Duration::from_micros(500),
            Defect::ExpiredTimersArePending if deadline <= now => now + DAY,
            _ => deadline,
        };
        let (defect, timer) = (self.defect, self.inner.timer(at));
        Box::pin(DefectiveTimer { defect, timer, deadline: at, polled: false, ended: false })
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        match self.defect {
            Defect::BlockingWorkIsLazy => Box::pin(async move { work() }),
            Defect::StopsAfterPanic if self.panicked.load(Ordering::SeqCst) => Box::pin(async {}),
            Defect::StopsAfterPanic => {
                let panicked = Arc::clone(&self.panicked);
                self.inner.spawn_blocking(Box::new(move || {
                    let done = catch_unwind(AssertUnwindSafe(work));
                    panicked.fetch_or(done.is_err(), Ordering::SeqCst);
                }))
            }
            Defect::BlockingFutureIsEarly => {
                drop(self.inner.spawn_blocking(work));
                Box::pin(async {})
            }
            _ => self.inner.spawn_blocking(work),
        }
    }

    fn random(&self) -> u64 {
        if self.defect == Defect::RandomIsConstant { 4 } else { self.inner.random() }
    }
}

struct DefectiveTimer {
    defect: Defect,
    timer: Pin<Box<dyn Timer>>,
    deadline: Instant,
    polled: bool,
    ended: bool,
}

impl Timer for DefectiveTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let ignores = match self.defect {
            Defect::IgnoresResets => true,
            Defect::IgnoresResetWhenCompleted => self.ended,
            Defect::IgnoresEarlierResets => deadline < self.deadline,
            _ => false,
        };
        if !ignores {
            self.deadline = deadline;
            self.timer.as_mut().reset(deadline);
        }
    }
}

impl Future for DefectiveTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let first = !std::mem::replace(&mut self.polled, true);
        let waker_filter = match self.defect {
            // Checks the deadline, but does not register the new waker.
            Defect::TimerKeepsFirstWaker => !first,
            Defect::TimersNeverWake => true,
            _ => false,
        };
        let mut noop = Context::from_waker(Waker::noop());
        let poll = self.timer.as_mut().poll(if waker_filter { &mut noop } else { cx });
        self.ended |= poll.is_ready();
        poll
    }
}

/// A task that ignores wakeups while it runs.
struct LosesWakeups(BoxFuture<'static>);

struct FilteredWaker {
    running: AtomicBool,
    waker: Waker,
}

impl Wake for FilteredWaker {
    fn wake(self: Arc<Self>) {
        if !self.running.load(Ordering::SeqCst) {
            self.waker.wake_by_ref();
        }
    }
}

impl Future for LosesWakeups {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let waker_filter =
            Arc::new(FilteredWaker { running: AtomicBool::new(true), waker: cx.waker().clone() });
        let waker = Waker::from(Arc::clone(&waker_filter));
        let poll = self.0.as_mut().poll(&mut Context::from_waker(&waker));
        waker_filter.running.store(false, Ordering::SeqCst);
        poll
    }
}

#[test]
fn each_defect_fails_the_matching_case() {
    for (defect, name, text) in [
        (Defect::RandomIsConstant, "random_numbers_differ", "bits"),
        (Defect::BlockingWorkIsLazy, "blocking_work_runs_if_future_is_dropped", "failed"),
        (Defect::ClockGoesBackwards, "clock_is_monotonic", "went backwards by"),
        (Defect::DropsTasks, "spawned_task_runs", "dropped before it ran"),
        (Defect::TimersAreEarly, "timer_is_never_early", "too early"),
        (Defect::IgnoresResets, "pending_timer_can_be_postponed", "too early"),
        (Defect::SpawnRunsTasks, "spawn_does_not_run_the_task", "inside `spawn`"),
    ] {
        let cases = conformance::runtime::CASES;
        assert_fails(
            cases,
            || Arc::new(SimulatedFixture(Sim::new(1), defect)) as Arc<dyn RuntimeFixture>,
            &[(name, text)],
        );
    }
}

/// Uses virtual time, because some cases wait for their timeout, and a busy machine would hide
/// that a timer is early.
struct SimulatedFixture(Sim, Defect);

impl Fixture for SimulatedFixture {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        run_in(&self.0, case)
    }
}

impl RuntimeFixture for SimulatedFixture {
    fn runtime(&self) -> Arc<dyn Runtime> {
        DefectiveRuntime::new(self.1, self.0.process(1))
    }
}

#[test]
fn each_blocking_defect_fails_the_matching_case() {
    for (defect, name, text) in [
        (Defect::StopsAfterPanic, "blocking_panic_is_isolated", "before the work"),
        (Defect::BlockingFutureIsEarly, "blocking_future_waits_for_the_work", "before the"),
        (Defect::DistantTimersExpire, "timer_supports_distant_deadlines", "300 years too early"),
        (Defect::LimitsTasks, "many_tasks_run_concurrently", "were dropped before their end"),
        (Defect::TimerKeepsFirstWaker, "timer_wakes_the_last_poller", "timeout after"),
        (Defect::LosesWakeups, "wakeups_are_not_lost", "timeout after"),
        (Defect::TimersNeverWake, "timer_wakes_its_task", ""),
        (
            Defect::RequiresItsThread,
            "methods_work_on_foreign_threads",
            "on a foreign thread was dropped",
        ),
        (Defect::IgnoresResetWhenCompleted, "completed_timer_can_be_reset", "too early"),
        (Defect::IgnoresEarlierResets, "pending_timer_can_be_advanced", "timeout after"),
        (Defect::ExpiredTimersArePending, "expired_timer_completes_immediately", "timeout after"),
    ] {
        let fixture = || Arc::new(SimulatedFixture(Sim::new(1), defect)) as Arc<dyn RuntimeFixture>;
        assert_fails(conformance::runtime::CASES, fixture, &[(name, text)]);
    }
}

const DAY: Duration = Duration::from_secs(86_400);
