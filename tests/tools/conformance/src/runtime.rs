//! Tests for [`Runtime`]: tasks, time, randomness and blocking work.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::channel::oneshot;
use kontiki::runtime::Runtime;

use super::{
    CASE_TIMEOUT, CaseResult, Fixture, PASSED, Required as _, Violation, lock, not_applicable,
    with_timeout,
};

/// Creates the runtime under test.
pub trait RuntimeFixture: Fixture {
    /// Returns the runtime. Each call may return the same or a different instance.
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Returns whether a panic in blocking work propagates to the thread that drives the runtime,
    /// as in the simulated runtime. Defaults to `false`.
    fn propagates_panics(&self) -> bool {
        false
    }
}

suite! {
    ($)
    /// Creates a test for each requirement of [`Runtime`](kontiki::runtime::Runtime). Takes an
    /// expression that returns a [`RuntimeFixture`](crate::RuntimeFixture).
    runtime_tests, runtime, RuntimeFixture;

    self {
        /// A spawned task runs to completion and is then dropped.
        spawned_task_runs,
        /// `spawn` returns immediately and does not run the task itself.
        spawn_does_not_run_the_task,
        /// All methods can be called from threads that do not belong to the runtime.
        methods_work_on_foreign_threads,
        /// A task can be woken from any thread, also while it runs.
        wakeups_are_not_lost,
        /// 1,000 tasks run concurrently and can wake each other.
        many_tasks_run_concurrently,
        /// Tasks that are always ready do not prevent other tasks from running.
        busy_tasks_do_not_starve_others,
        /// The clock never goes backwards, not even between threads.
        clock_is_monotonic,
        /// A timer never completes before its deadline.
        timer_is_never_early,
        /// A timer whose deadline has passed completes immediately.
        expired_timer_completes_immediately,
        /// A deadline can be centuries in the future.
        timer_supports_distant_deadlines,
        /// A timer wakes its task even if nothing else does.
        timer_wakes_its_task,
        /// A timer wakes the task that polled it last.
        timer_wakes_the_last_poller,
        /// A pending timer can be reset to a later deadline and does not complete before it.
        pending_timer_can_be_postponed,
        /// A pending timer can be reset to an earlier deadline and wakes its task at that time.
        pending_timer_can_be_advanced,
        /// A completed timer can be reset and then behaves like a new timer.
        completed_timer_can_be_reset,
        /// The future of `spawn_blocking` completes only after the work has finished.
        blocking_future_waits_for_the_work,
        /// Blocking work runs even if its future is dropped, but never inside the call to
        /// `spawn_blocking`.
        blocking_work_runs_if_future_is_dropped,
        /// A panic in blocking work does not stop the process, other tasks or other work.
        blocking_panic_is_isolated,
        /// Random numbers cover all of `u64` and do not repeat.
        random_numbers_differ,
    }
}

async fn execute(
    fixture: Arc<dyn RuntimeFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    with_timeout(&*fixture.runtime(), CASE_TIMEOUT, "the end of the case", case).await?
}

async fn spawned_task_runs(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    check_spawn(&*fixture.runtime()).await
}

async fn check_spawn(runtime: &dyn Runtime) -> CaseResult {
    let (held, dropped) = oneshot::channel::<()>();
    let (sender, receiver) = oneshot::channel();
    runtime.spawn(Box::pin(async move {
        let _held = held;
        // The receiver still exists, because the case owns it.
        let _ = sender.send(7);
    }));

    let received = receiver.await;
    ensure!(received == Ok(7), "the task was dropped before it ran");
    // Completes when the task is dropped.
    let _ = dropped.await;
    PASSED
}

async fn spawn_does_not_run_the_task(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let inside = CallDetector::default();
    let (sender, receiver) = oneshot::channel();
    let task = inside.clone();
    inside.during(|| {
        runtime.spawn(Box::pin(async move {
            let _ = sender.send(task.is_here());
        }));
    });
    ensure!(receiver.await == Ok(false), "the task ran inside `spawn`");
    PASSED
}

/// Checks that tasks, timers and blocking work can be created on any thread.
async fn methods_work_on_foreign_threads(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let foreign_handle = Arc::clone(&runtime);
    let (task_sender, task_done) = oneshot::channel();
    let (work_sender, work_done) = oneshot::channel();

    // Call the methods on a thread that does not belong to the runtime.
    let delay = Duration::from_millis(2);
    let before = runtime.now();
    let (foreign_now, timer, blocking) = on_a_foreign_thread(move || {
        foreign_handle.spawn(Box::pin(async move {
            let _ = task_sender.send(());
        }));
        let blocking = foreign_handle.spawn_blocking(Box::new(move || {
            let _ = work_sender.send(());
        }));
        // Check only that these two calls do not panic.
        let _ = (foreign_handle.random(), foreign_handle.wall_clock());
        let foreign_now = foreign_handle.now();
        (foreign_now, foreign_handle.timer(foreign_now + delay), blocking)
    })?;

    // The results must work on this thread.
    ensure!(
        foreign_now >= before,
        "the clock of the foreign thread is {:?} behind",
        before - foreign_now
    );
    timer.await;
    ensure!(runtime.now() >= foreign_now + delay, "a timer of a foreign thread completed early");
    blocking.await;
    ensure!(work_done.await.is_ok(), "blocking work of a foreign thread did not run");
    ensure!(task_done.await.is_ok(), "a task spawned on a foreign thread was dropped");
    PASSED
}

/// Checks that a task is polled again after each of 1,000 wakeups, by itself or by another thread.
async fn wakeups_are_not_lost(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let (done_sender, done) = oneshot::channel();
    let mut wakeups_left = 1_000;
    let (waker_sender, mut wakers) = futures::channel::mpsc::unbounded::<Waker>();

    runtime.spawn(Box::pin(
        poll_fn(move |cx| {
            if wakeups_left == 0 {
                return Poll::Ready(());
            }
            wakeups_left -= 1;

            // Another thread uses every tenth waker, possibly while this function still runs.
            if wakeups_left % 10 == 0 {
                let sent = waker_sender.unbounded_send(cx.waker().clone());
                if sent.is_ok() {
                    return Poll::Pending;
                }
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .map(move |()| {
            let _ = done_sender.send(());
        }),
    ));

    // The loop ends when the task drops `waker_sender`. A lost wakeup makes the case time out.
    while let Some(waker) = futures::StreamExt::next(&mut wakers).await {
        on_a_foreign_thread(move || waker.wake())?;
    }
    ensure!(done.await.is_ok(), "a pending task was dropped");
    PASSED
}

async fn many_tasks_run_concurrently(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let (first, mut last) = oneshot::channel();
    for _ in 0..1_000 {
        let (sender, receiver) = oneshot::channel();
        let previous = std::mem::replace(&mut last, receiver);
        runtime.spawn(Box::pin(async move {
            // Each task waits for the previous one, so a lost task breaks the chain.
            if let Ok(number) = previous.await {
                let _ = sender.send(number + 1);
            }
        }));
    }

    let _ = first.send(0);
    let count = last.await;
    ensure!(count == Ok(1_000), "some of 1,000 tasks were dropped before their end");
    PASSED
}

/// Checks that tasks which are always ready do not prevent another task from running.
async fn busy_tasks_do_not_starve_others(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let stop = Arc::new(AtomicBool::new(false));
    let busy_tasks = 8;
    let ended = Arc::new(AtomicUsize::new(0));
    let (done_sender, done) = oneshot::channel();
    let done_sender = Arc::new(Mutex::new(Some(done_sender)));

    // The busy tasks wake themselves until they are stopped. The last one to end reports it.
    for _ in 0..busy_tasks {
        let stop = Arc::clone(&stop);
        let ended = Arc::clone(&ended);
        let done_sender = Arc::clone(&done_sender);
        runtime.spawn(Box::pin(poll_fn(move |cx| {
            if !stop.load(Ordering::SeqCst) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let ended_tasks = ended.fetch_add(1, Ordering::SeqCst) + 1;
            if ended_tasks == busy_tasks
                && let Some(done_sender) = lock(&done_sender).take()
            {
                let _ = done_sender.send(());
            }
            Poll::Ready(())
        })));
    }

    // Another task needs ten turns among the busy tasks before it stops them.
    let mut turns = 0;
    runtime.spawn(Box::pin(poll_fn(move |cx| {
        turns += 1;
        if turns < 10 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        stop.store(true, Ordering::SeqCst);
        Poll::Ready(())
    })));

    // If that task starves, the busy tasks never end, and this wait does not return.
    ensure!(done.await.is_ok(), "a task was dropped before its end");
    PASSED
}

async fn clock_is_monotonic(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let latest = Arc::new(Mutex::new(runtime.now()));
    let mut handles = Vec::new();
    for _ in 0..4 {
        let runtime = Arc::clone(&runtime);
        let latest = Arc::clone(&latest);
        handles.push(spawn_foreign_thread(move || check_clock(&*runtime, &latest)));
    }
    for handle in handles {
        let backward_step = handle.join().ok().required("`now` panicked on a foreign thread")?;
        ensure!(backward_step.is_zero(), "the clock went backwards by {backward_step:?}");
    }

    // The clock must also advance.
    let before = runtime.now();
    runtime.timer(before + Duration::from_millis(5)).await;
    let passed = runtime.now().saturating_duration_since(before);
    ensure!(
        passed >= Duration::from_millis(5),
        "the clock advanced by {passed:?} during a timer of 5 ms"
    );
    PASSED
}

/// Returns the largest backward step of the clock between two calls of `now`, on any thread.
fn check_clock(runtime: &dyn Runtime, latest: &Mutex<Instant>) -> Duration {
    let mut back = Duration::ZERO;
    for _ in 0..2_000 {
        let mut latest = lock(latest);
        let now = runtime.now();
        back = back.max(latest.saturating_duration_since(now));
        *latest = now;
    }
    back
}

async fn timer_is_never_early(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    for micros in [1, 300, 999, 1_000, 1_001, 2_500, 10_700] {
        let wait = Duration::from_micros(micros);
        let deadline = runtime.now() + wait;
        runtime.timer(deadline).await;
        let left = deadline.saturating_duration_since(runtime.now());
        ensure!(left.is_zero(), "a timer of {wait:?} completed {left:?} too early");
    }
    PASSED
}

async fn expired_timer_completes_immediately(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let past = runtime.now();
    runtime.timer(past).await;
    runtime.timer(past + Duration::from_millis(1)).await;

    let began = runtime.now();
    runtime.timer(past).await;
    let mut moved = runtime.timer(began + DAY);
    moved.as_mut().reset(past);
    moved.await;
    check_prompt(&*runtime, began, "an expired timer")
}

async fn timer_supports_distant_deadlines(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let began = runtime.now();
    let mut timer = runtime.timer(began + 365 * 300 * DAY);
    ensure!(timer.as_mut().now_or_never().is_none(), "a timer completed 300 years too early");
    timer.as_mut().reset(began + 365 * 200 * DAY);
    ensure!(timer.as_mut().now_or_never().is_none(), "a timer completed 200 years too early");
    timer.as_mut().reset(began + Duration::from_millis(1));
    timer.await;
    check_prompt(&*runtime, began, "a timer that was reset from 200 years to 1 ms")
}

async fn timer_wakes_its_task(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let began = runtime.now();
    let mut ends = Vec::new();
    for millis in [3, 1, 2, 0, 3] {
        let (sender, receiver) = oneshot::channel();
        let task_runtime = Arc::clone(&runtime);
        let deadline = began + Duration::from_millis(millis);
        runtime.spawn(Box::pin(async move {
            task_runtime.timer(deadline).await;
            let _ = sender.send(task_runtime.now() >= deadline);
        }));
        ends.push(receiver);
    }

    for end in ends {
        let is_on_time = end.await.required("waiting for a timer in a task")?;
        ensure!(is_on_time, "a timer in a task completed early");
    }
    check_prompt(&*runtime, began, "a timer in a task")
}

/// Checks that a timer which moves to another task wakes that task, and not its first waker.
async fn timer_wakes_the_last_poller(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let began = runtime.now();
    let mut wait = Duration::from_millis(50);

    // Poll a timer once with a waker that does nothing.
    let timer = loop {
        let deadline = runtime.now() + wait;
        let mut timer = runtime.timer(deadline);
        if timer.as_mut().now_or_never().is_none() {
            break timer;
        }
        // On a busy machine, the deadline may have passed before the first poll.
        ensure!(runtime.now() >= deadline, "a timer of {wait:?} completed immediately");
        wait *= 2;
    };

    let (sender, receiver) = oneshot::channel();
    runtime.spawn(Box::pin(async move {
        timer.await;
        let _ = sender.send(());
    }));
    ensure!(receiver.await.is_ok(), "a task was dropped while it waited for a timer");
    check_prompt(&*runtime, began, "a timer that moved to another task")
}

async fn pending_timer_can_be_postponed(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let now = runtime.now();
    let early = now + Duration::from_millis(1);
    let late = now + Duration::from_millis(20);
    let mut timer = runtime.timer(early);
    // The first poll registers a waker.
    let _ = timer.as_mut().now_or_never();
    timer.as_mut().reset(late);
    timer.await;
    let left = late.saturating_duration_since(runtime.now());
    ensure!(left.is_zero(), "a timer reset from 1 ms to 20 ms completed {left:?} too early");
    PASSED
}

async fn pending_timer_can_be_advanced(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let now = runtime.now();
    let early = now + Duration::from_millis(1);
    let mut timer = runtime.timer(now + DAY);

    let mut is_reset = false;
    poll_fn(|cx| {
        let poll = timer.as_mut().poll(cx);
        // The timer must use the waker of this poll after the reset.
        if !is_reset {
            is_reset = true;
            timer.as_mut().reset(early);
        }
        poll
    })
    .await;

    let left = early.saturating_duration_since(runtime.now());
    ensure!(left.is_zero(), "a timer reset to 1 ms completed {left:?} too early");
    check_prompt(&*runtime, now, "a timer that was reset from one day to 1 ms")
}

async fn completed_timer_can_be_reset(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let began = runtime.now();
    let mut timer = runtime.timer(began);
    timer.as_mut().await;
    for millis in 1..=3 {
        let deadline = runtime.now() + Duration::from_millis(millis);
        timer.as_mut().reset(deadline);
        timer.as_mut().await;
        let left = deadline.saturating_duration_since(runtime.now());
        ensure!(left.is_zero(), "a timer that was reset completed {left:?} too early");
    }
    check_prompt(&*runtime, began, "a timer that was reset")
}

async fn blocking_future_waits_for_the_work(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    check_blocking(&*fixture.runtime()).await
}

async fn check_blocking(runtime: &dyn Runtime) -> CaseResult {
    for _ in 0..100 {
        let done = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&done);
        runtime.spawn_blocking(Box::new(move || flag.store(true, Ordering::SeqCst))).await;
        ensure!(done.load(Ordering::SeqCst), "the future completed before the work");
    }
    PASSED
}

async fn blocking_work_runs_if_future_is_dropped(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let inside = CallDetector::default();
    let (sender, receiver) = oneshot::channel();
    let work = inside.clone();
    inside.during(|| {
        drop(runtime.spawn_blocking(Box::new(move || {
            let _ = sender.send(work.is_here());
        })));
    });
    let ran_inside = receiver.await.required("blocking work whose future was dropped")?;
    ensure!(!ran_inside, "the work ran inside `spawn_blocking`");
    PASSED
}

async fn blocking_panic_is_isolated(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    if fixture.propagates_panics() {
        return not_applicable("panics propagate to the thread that drives the runtime");
    }
    let runtime = fixture.runtime();
    for _ in 0..20 {
        drop(
            runtime.spawn_blocking(Box::new(|| panic!("intentional panic of a conformance test"))),
        );
    }
    // Uses the same instance of the runtime.
    check_blocking(&*runtime).await?;
    check_spawn(&*runtime).await
}

async fn random_numbers_differ(fixture: Arc<dyn RuntimeFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    let mut numbers: Vec<u64> = (0..256).map(|_| runtime.random()).collect();
    let ever_set = numbers.iter().fold(0, |bits, number| bits | number);
    let always_set = numbers.iter().fold(u64::MAX, |bits, number| bits & number);
    ensure!(ever_set == u64::MAX, "bits {:#x} are not set in any of 256 numbers", !ever_set);
    ensure!(always_set == 0, "bits {always_set:#x} are set in all of 256 numbers");

    numbers.sort_unstable();
    numbers.dedup();
    ensure!(numbers.len() == 256, "only {} of 256 numbers are distinct", numbers.len());
    PASSED
}

/// Detects whether code runs inside a call, on the thread of the caller.
#[derive(Clone, Default)]
struct CallDetector(Arc<Mutex<Option<thread::ThreadId>>>);

impl CallDetector {
    fn during(&self, call: impl FnOnce()) {
        *lock(&self.0) = Some(thread::current().id());
        call();
        *lock(&self.0) = None;
    }

    fn is_here(&self) -> bool {
        *lock(&self.0) == Some(thread::current().id())
    }
}

/// Fails if an operation took almost until the timeout of the case, which wakes all its futures.
fn check_prompt(runtime: &dyn Runtime, began: Instant, what: &str) -> CaseResult {
    let took = runtime.now().saturating_duration_since(began);
    ensure!(took < CASE_TIMEOUT / 2, "{what} took {took:?}");
    PASSED
}

fn on_a_foreign_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Violation> {
    let done = spawn_foreign_thread(work).join();
    done.ok().required("panic on a thread that does not belong to the runtime")
}

#[expect(clippy::disallowed_methods, reason = "the test requires a thread without a runtime")]
fn spawn_foreign_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> thread::JoinHandle<T> {
    thread::spawn(work)
}

const DAY: Duration = Duration::from_secs(86_400);
