//! Stops tasks and waits for their end.
//!
//! Wakers are called and removed without the lock. If an executor has ended, a waker may drop its
//! task, which then needs the lock to unregister. `event-listener` wakes under its lock, and would
//! deadlock.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use kontiki::runtime::Runtime;

use crate::lock;

/// A flag that stops tasks, and a counter of the tasks that are still running. Clones share the
/// same state.
#[derive(Clone, Default)]
pub(crate) struct Signal {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_set: bool,
    running: usize,
    /// The wakers of waiting tasks, by number. Each one is removed when its task stops waiting.
    watchers: BTreeMap<u64, Waker>,
    /// The number of the newest watcher.
    last_number: u64,
}

impl State {
    /// Registers a task. Copies its waker only if it is new, because tasks register at each poll.
    fn watch(&mut self, number: u64, waker: &Waker) {
        if let Some(registered) = self.watchers.get_mut(&number) {
            registered.clone_from(waker);
        } else {
            self.watchers.insert(number, waker.clone());
        }
    }
}

impl Signal {
    pub(crate) fn set(&self) {
        lock(&self.state).is_set = true;
        self.wake();
    }

    /// Counts a task as running until the returned value is dropped.
    pub(crate) fn enter(&self) -> Running {
        lock(&self.state).running += 1;
        Running(self.clone())
    }

    /// Runs `task` until it is done or the signal is set. Returns `None` in the second case.
    pub(crate) async fn until<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        let watching = self.watching();
        let mut task = Box::pin(task);
        let output = poll_fn(|cx| {
            let mut state = lock(&self.state);
            if state.is_set {
                return Poll::Ready(None);
            }
            state.watch(watching.number, cx.waker());
            drop(state);

            task.as_mut().poll(cx).map(Some)
        })
        .await;

        drop(task);
        drop(watching);
        output
    }

    /// Waits until all tasks that have called [`enter`](Self::enter) have ended.
    pub(crate) async fn all_ended(&self) {
        let watching = self.watching();
        poll_fn(|cx| {
            let mut state = lock(&self.state);
            if state.running == 0 {
                return Poll::Ready(());
            }
            state.watch(watching.number, cx.waker());
            Poll::Pending
        })
        .await;
    }

    fn watching(&self) -> Watching<'_> {
        let mut state = lock(&self.state);
        state.last_number += 1;
        Watching { signal: self, number: state.last_number }
    }

    fn wake(&self) {
        let watchers = std::mem::take(&mut lock(&self.state).watchers);
        for waker in watchers.into_values() {
            waker.wake();
        }
    }
}

/// Removes the waker of a task when the task stops waiting.
struct Watching<'a> {
    signal: &'a Signal,
    number: u64,
}

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        let waker = lock(&self.signal.state).watchers.remove(&self.number);
        // Drop it after releasing the lock: it may hold the last reference to its task.
        drop(waker);
    }
}

/// A task that counts as running until this value is dropped.
pub(crate) struct Running(Signal);

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.running -= 1;
        let is_last = state.running == 0;
        drop(state);

        if is_last {
            self.0.wake();
        }
    }
}

/// Runs `task` for at most `limit`. Returns `None` if the task takes longer.
pub(crate) async fn timeout<T>(
    runtime: &Arc<dyn Runtime>,
    limit: Duration,
    task: impl Future<Output = T>,
) -> Option<T> {
    let mut task = pin!(task);
    // Create the timer only when the task has to wait. Most writes end at once.
    let mut timer = None;
    poll_fn(|cx| {
        if let Poll::Ready(output) = task.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }
        let timer = timer.get_or_insert_with(|| runtime.timer(runtime.now() + limit));
        timer.as_mut().poll(cx).map(|()| None)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake};

    use kontiki::runtime::BoxFuture;
    use smol::block_on;

    use super::*;

    /// Returns `Pending` once, so that the signal registers a waker.
    async fn once_pending() {
        let mut first = true;
        poll_fn(|cx| {
            if std::mem::take(&mut first) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Ready(())
        })
        .await;
    }

    /// A task whose executor has ended, so that only its wakers own it.
    struct Orphan(Mutex<BoxFuture<'static>>);

    impl Wake for Orphan {
        fn wake(self: Arc<Self>) {
            drop(self);
        }
    }

    #[test]
    fn waker_may_drop_its_task() {
        let signal = Signal::default();
        let running = signal.enter();
        let task = Arc::new(Orphan(Mutex::new(Box::pin(async move {
            running.0.until(std::future::pending::<()>()).await;
        }))));
        let waker = Waker::from(Arc::clone(&task));
        assert!(lock(&task.0).as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        drop((task, waker));
        assert_eq!(lock(&signal.state).running, 1);

        signal.set();

        assert_eq!(lock(&signal.state).running, 0);
    }

    #[test]
    fn finished_tasks_leave_no_wakers() {
        let signal = Signal::default();
        let mut waiting = Box::pin(signal.until(std::future::pending::<()>()));
        let ends = async {
            poll_fn(|cx| Poll::Ready(waiting.as_mut().poll(cx).is_ready())).await;
            for _ in 0..10 {
                signal.until(once_pending()).await;
            }
        };
        block_on(ends);
        assert_eq!(lock(&signal.state).watchers.len(), 1, "only the waiting task");
        let running = signal.enter();
        signal.set();
        assert_eq!(block_on(waiting), None);
        let mut all = Box::pin(signal.all_ended());
        let poll = poll_fn(|cx| Poll::Ready(all.as_mut().poll(cx).is_pending()));
        assert!(block_on(poll), "a task is still running");
        drop(running);
        block_on(all);
        assert!(lock(&signal.state).watchers.is_empty());
    }
}
