//! The command that a state machine is applying.
//!
//! The position is shared with the event loop and the handles of a node, so that a failure can name
//! the command, and a state machine that hangs is noticed. Each thread also knows for which node it
//! applies a command: a call that waits for this node would wait for itself.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::loss::Loss;
use super::time::LogTime;
use crate::common::id::LogId;
use crate::common::lock::lock;

/// The progress of the state machine of a node.
#[derive(Debug, Default)]
pub(crate) struct Applying {
    term: AtomicU64,
    /// The index of the current command, or 0 if there is none.
    index: AtomicU64,
    /// The state machine reports each command. Otherwise, the position is that of the first of
    /// several commands.
    is_exact: AtomicBool,
    /// The time of the current command in nanoseconds, if `has_time` is set.
    time: AtomicU64,
    has_time: AtomicBool,
    /// The state machine applies its commands on other threads than those of the executor.
    pub(crate) is_offloaded: AtomicBool,
    /// The time for which commands have waited for readers of a typed state, in nanoseconds.
    reader_wait: AtomicU64,
    /// It is here because a typed state must reach it through any wrapper.
    pub(crate) loss: Loss,
    watch: Mutex<StallWatch>,
}

#[derive(Debug, Default)]
struct StallWatch {
    /// The last position that [`Applying::stalled`] has seen, and the time of the first call that
    /// has seen it. The state machine itself therefore needs no clock.
    seen: Option<(LogId, Instant)>,
    is_expected: bool,
}

/// A state machine that has not returned from a command for long.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Stall {
    pub(crate) at: LogId,
    /// Whether the state machine has announced long work, such as a migration. Otherwise, it hangs.
    pub(crate) is_expected: bool,
}

/// How far a call of the state machine has come.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct EndedCall {
    pub(crate) last_started: LogId,
    /// If this is `false`, `last_started` is only the first command of the call.
    pub(crate) tracks_each_command: bool,
}

impl Applying {
    /// Runs `work`, which applies the commands from `first` on. Call [`end`](Self::end) afterwards.
    pub(crate) async fn run<T>(self: &Arc<Self>, first: LogId, work: impl Future<Output = T>) -> T {
        self.is_exact.store(false, Ordering::Relaxed);
        self.set(first);

        // Mark the thread during each poll, because the task may move between threads.
        let mut work = pin!(work);
        let run = poll_fn(|cx| {
            let _entered = enter(Some(Arc::clone(self)));
            work.as_mut().poll(cx)
        });
        run.await
    }

    /// Runs `work`, which replaces the state, and with it what the state has lost.
    pub(crate) async fn restore<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> T {
        self.loss.clear();
        self.set_time(None);
        // Without a position, the work does not count as a command that hangs.
        self.run(LogId::default(), work).await
    }

    /// Sets the time for the next call of [`run`](Self::run).
    pub(crate) fn set_time(&self, time: Option<LogTime>) {
        self.time.store(time.unwrap_or_default().as_nanos(), Ordering::Relaxed);
        self.has_time.store(time.is_some(), Ordering::Relaxed);
    }

    /// Records that the state machine has returned or panicked, and returns how far it came.
    pub(crate) fn end(&self) -> EndedCall {
        let last_started = self.current().unwrap_or_default();
        self.set(LogId::default());
        EndedCall { last_started, tracks_each_command: self.is_exact.load(Ordering::Relaxed) }
    }

    /// Returns how long commands have waited for readers since the last call.
    pub(crate) fn take_reader_wait(&self) -> Duration {
        Duration::from_nanos(self.reader_wait.swap(0, Ordering::Relaxed))
    }

    fn current(&self) -> Option<LogId> {
        let index = self.index.load(Ordering::Acquire);
        (index > 0).then(|| LogId { term: self.term.load(Ordering::Relaxed), index })
    }

    /// Returns the current command if it has been the current one for at least `timeout`. The time
    /// begins with the first call that finds it.
    pub(crate) fn stalled(&self, now: Instant, timeout: Duration) -> Option<Stall> {
        let mut watch = lock(&self.watch);
        let Some(command) = self.current() else {
            watch.seen = None;
            return None;
        };

        let since = match watch.seen {
            Some((at, since)) if at == command => since,
            _ => now,
        };
        watch.seen = Some((command, since));

        let stall = Stall { at: command, is_expected: watch.is_expected };
        (now.saturating_duration_since(since) >= timeout).then_some(stall)
    }

    /// Records whether the state machine does work that may take any time.
    pub(crate) fn expect_stall(&self, is_expected: bool) {
        let mut watch = lock(&self.watch);
        // The command continues for a moment after its long work, and that is no hang.
        if watch.is_expected && !is_expected {
            watch.seen = None;
        }
        watch.is_expected = is_expected;
    }

    /// Returns whether this thread applies a command of this node.
    pub(crate) fn is_on_this_thread(&self) -> bool {
        THREAD.with_borrow(|thread| {
            thread.as_ref().is_some_and(|applying| std::ptr::eq(&**applying, self))
        })
    }

    fn set(&self, at: LogId) {
        self.term.store(at.term, Ordering::Relaxed);
        self.index.store(at.index, Ordering::Release);
    }
}

/// Records that the state machine on this thread begins to apply the command `at`.
pub(crate) fn started(at: LogId) {
    THREAD.with_borrow(|thread| {
        if let Some(applying) = thread {
            applying.is_exact.store(true, Ordering::Relaxed);
            applying.set(at);
        }
    });
}

/// Records that the state machine on this thread has waited for a reader of its state.
#[cfg(feature = "typed")]
pub(crate) fn waited_for_reader(time: Duration) {
    if let Some(applying) = on_this_thread() {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        applying.reader_wait.fetch_add(nanos, Ordering::Relaxed);
    }
}

/// Returns the time of the command that this thread applies.
pub(super) fn time() -> Option<LogTime> {
    THREAD.with_borrow(|thread| {
        let applying = thread.as_ref()?;
        if !applying.has_time.load(Ordering::Relaxed) {
            return None;
        }
        Some(LogTime::from_nanos(applying.time.load(Ordering::Relaxed)))
    })
}

/// Returns the state machine that this thread runs, to [`enter`] another thread with it.
pub(crate) fn on_this_thread() -> Option<Arc<Applying>> {
    THREAD.with_borrow(Clone::clone)
}

/// Marks this thread as one that runs the state machine, until the result is dropped.
pub(crate) fn enter(applying: Option<Arc<Applying>>) -> Entered {
    Entered(THREAD.replace(applying))
}

/// Restores the previous mark of the thread.
pub(crate) struct Entered(Option<Arc<Applying>>);

impl Drop for Entered {
    fn drop(&mut self) {
        THREAD.set(self.0.take());
    }
}

thread_local! {
    static THREAD: RefCell<Option<Arc<Applying>>> = const { RefCell::new(None) };
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::runtime::Runtime as _;
    use crate::runtime::sim::Sim;

    #[test]
    fn only_a_command_without_progress_counts_as_stalled() {
        let (applying, start) = (Arc::new(Applying::default()), Sim::new(1).process(0).now());
        let (second, first) = (Duration::from_secs(1), LogId { term: 1, index: 5 });
        let at = |seconds| applying.stalled(start + seconds * second, 2 * second);
        let work = async {
            assert_eq!(at(0), None);
            let next = LogId { index: 6, ..first };
            started(next);
            assert_eq!((at(3), at(4)), (None, None));
            assert_eq!(at(5), Some(Stall { at: next, is_expected: false }));

            applying.expect_stall(true);
            assert_eq!(at(5), Some(Stall { at: next, is_expected: true }));
            applying.expect_stall(false);
            assert_eq!((at(6), at(7)), (None, None));
            assert_eq!(at(8), Some(Stall { at: next, is_expected: false }));

            assert!(applying.is_on_this_thread());
            next
        };
        let next = applying.run(first, work).now_or_never().unwrap();
        assert!(!applying.is_on_this_thread());
        assert_eq!(applying.end(), EndedCall { last_started: next, tracks_each_command: true });
        assert_eq!((at(9), applying.current()), (None, None));
    }
}
