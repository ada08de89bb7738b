//! Tasks and blocking work that pause the clock until they have run.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};

use futures::channel::oneshot;
use kontiki::runtime::{BoxFuture, Runtime};

use super::clock::{Clock, Pause, Speed};
use crate::lock;

/// A future that pauses the clock from each wakeup to the end of the following poll. Its output is
/// `None` if it was cancelled.
pub(super) struct Tracked<F: ?Sized> {
    // This field is dropped first, because dropping the future may wake other tasks.
    future: Pin<Box<F>>,
    registration: Registration,
}

struct Registration {
    clock: Arc<Clock>,
    id: u64,
    task: Arc<Task>,
}

/// The waker of a [`Tracked`] future.
pub(super) struct Task {
    clock: Weak<Clock>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Set if the task must be polled.
    woken: Option<Pause>,
    /// The waker of the executor.
    waker: Option<Waker>,
    has_ended: bool,
}

impl<F: Future + ?Sized> Tracked<F> {
    pub(super) fn new(clock: &Arc<Clock>, future: Pin<Box<F>>) -> Self {
        let state = Mutex::new(State { woken: Some(clock.pause()), ..State::default() });
        let task = Arc::new(Task { clock: Arc::downgrade(clock), state });
        let id = clock.add_task(Arc::clone(&task));
        Self { future, registration: Registration { clock: Arc::clone(clock), id, task } }
    }
}

impl<F: Future + ?Sized> Future for Tracked<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let task = Arc::clone(&self.registration.task);
        let mut state = lock(&task.state);
        if state.has_ended {
            return Poll::Ready(None);
        }
        state.waker = Some(cx.waker().clone());

        // The driver of the clock shares its waker with the test. If each of its wakeups polled the
        // test, the clock would never be idle.
        let Some(_pause) = state.woken.take() else { return Poll::Pending };
        drop(state);

        let _work = DeferredWork::begin();
        let waker = Waker::from(task);
        let poll = self.future.as_mut().poll(&mut Context::from_waker(&waker));
        if poll.is_ready() {
            // Keeps the clock paused until the future has been dropped.
            waker.wake();
        }
        poll.map(Some)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.clock.remove_task(self.id);
        drop(self.task.end());
    }
}

impl Task {
    pub(super) fn cancel(self: Arc<Self>) {
        let previous = self.end();
        if let Some(waker) = previous.waker {
            waker.wake();
        }
    }

    /// Returns the previous state, which must be dropped without the lock.
    fn end(&self) -> State {
        std::mem::replace(&mut *lock(&self.state), State { has_ended: true, ..State::default() })
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        let Some(clock) = self.clock.upgrade() else { return };
        let mut state = lock(&self.state);
        if state.has_ended || state.woken.is_some() {
            return;
        }

        state.woken = Some(clock.pause());
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Starts blocking work, and pauses the clock until it has run.
pub(super) fn spawn_blocking(
    clock: &Arc<Clock>,
    executor: &dyn Runtime,
    work: Work,
) -> BoxFuture<'static> {
    let pause = clock.pause();
    let (sender, ended) = oneshot::channel::<()>();
    let work: Work = Box::new(move || {
        // Locals are dropped in reverse order, also after a panic. So the sender wakes the waiting
        // task before the clock can advance again.
        let _pause = pause;
        let _sender = sender;
        work();
    });

    // With a fast-forward clock, the work runs on this thread after the current poll. `push` gives
    // the work back if this thread is not polling a task.
    let work = match clock.speed {
        Speed::FastForward => DeferredWork::push(work),
        Speed::Real => Some(work),
    };
    if let Some(work) = work {
        drop(executor.spawn_blocking(work));
    }

    Box::pin(async move {
        let _ = ended.await;
    })
}

type Work = Box<dyn FnOnce() + Send>;

/// Collects the blocking work of a poll, and runs it on the same thread when it is dropped.
///
/// A node that sees blocking work on another thread starts its own threads for snapshots. They do
/// not pause the clock, which would jump past all timeouts while they run.
struct DeferredWork {
    /// The work of an enclosing poll.
    outer: Option<Vec<Work>>,
}

impl DeferredWork {
    fn begin() -> Self {
        Self { outer: DEFERRED.replace(Some(Vec::new())) }
    }

    /// Returns the work if this thread is not polling a task.
    fn push(work: Work) -> Option<Work> {
        DEFERRED.with_borrow_mut(|deferred| {
            let Some(deferred) = deferred else { return Some(work) };
            deferred.push(work);
            None
        })
    }
}

impl Drop for DeferredWork {
    fn drop(&mut self) {
        let deferred = DEFERRED.replace(self.outer.take());
        for work in deferred.unwrap_or_default() {
            // A panic must not end the task that has started the work.
            let _ = catch_unwind(AssertUnwindSafe(work));
        }
    }
}

thread_local! {
    /// The blocking work of the task that this thread polls.
    static DEFERRED: RefCell<Option<Vec<Work>>> = const { RefCell::new(None) };
}
