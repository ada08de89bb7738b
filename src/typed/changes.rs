//! Notifies the callers that wait for a change of the state.
//!
//! There may be thousands of them, so the task of the state machine does not wake them itself. It
//! only wakes the notifier, a task that exists while there is a caller. The notifier works in
//! rounds: changes during a round are reported together in the next one.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::common::lock::lock;
use crate::error::StopReason;
use crate::handle::Raft;
use crate::handle::typed::End;
use crate::runtime::Runtime;

/// Counts the changes of a state.
#[derive(Debug, Default)]
pub(super) struct Changes(Mutex<Callers>);

#[derive(Debug, Default)]
struct Callers {
    /// The number of changes.
    changes: u64,
    /// The number of changes at the beginning of the last round.
    notified: u64,
    /// The number of callers.
    count: usize,
    /// The number of the newest caller.
    newest: u64,
    /// The callers that the next round wakes, by their number.
    ///
    /// The crate `event-listener` does not fit here. The notifier takes this map as a fixed round
    /// of callers, and wakes them in paced portions, outside of the lock. With the map, a waiting
    /// caller also needs no allocation of its own for each change.
    pending: BTreeMap<u64, Waker>,
    has_notifier: bool,
    notifier: Option<Waker>,
    /// Set when there are no further changes.
    end: Option<End>,
}

impl Changes {
    /// Records a change. Call this when readers can see it. Takes constant time.
    pub(super) fn notify(&self) {
        let mut callers = lock(&self.0);
        callers.changes += 1;
        let notifier = callers.notifier.take();
        drop(callers);

        if let Some(notifier) = notifier {
            notifier.wake();
        }
    }

    /// Returns a watch for the changes from now on, until the node ends.
    pub(super) fn watch(self: &Arc<Self>, raft: &Raft) -> ChangeWatch {
        self.watch_until(|| (raft.shared_runtime(), raft.end()))
    }

    /// Registers a caller that waits for changes of the state, and returns its watch.
    ///
    /// One task, the notifier, wakes all callers. If it is not running, this call spawns it. Only
    /// then is `environment` called, which returns the runtime, and a future that ends all watches
    /// when it completes.
    fn watch_until<E: Future<Output = End> + Send + 'static>(
        self: &Arc<Self>,
        environment: impl FnOnce() -> (Arc<dyn Runtime>, E),
    ) -> ChangeWatch {
        // Give the caller a unique number.
        let mut callers = lock(&self.0);
        callers.count += 1;
        callers.newest += 1;
        let number = callers.newest;
        // `changes` counts the changes so far. The caller is notified only of later ones.
        let seen = callers.changes;

        // Decide under the lock which caller starts the notifier, but spawn it without the lock.
        let starts_notifier = !callers.has_notifier;
        if starts_notifier {
            callers.has_notifier = true;
            // The new notifier also ignores the earlier changes.
            callers.notified = seen;
        }
        drop(callers);
        if starts_notifier {
            let (runtime, end) = environment();
            let notifier = Notifier {
                changes: Arc::clone(self),
                runtime: Arc::clone(&runtime),
                round: BTreeMap::new(),
                // The callers receive this reason if the runtime drops the task.
                end_reason: Some(End::Stopped(StopReason::Shutdown)),
            };
            runtime.spawn(Box::pin(notifier.run(end)));
        }

        ChangeWatch { changes: Arc::clone(self), number, seen }
    }

    /// Waits until the state has changed, or until no caller is left.
    fn poll_round(&self, cx: &Context<'_>) -> Poll<NotifierEvent> {
        let mut callers = lock(&self.0);
        if callers.count == 0 {
            callers.has_notifier = false;
            return Poll::Ready(NotifierEvent::NoCallers);
        }
        if callers.changes > callers.notified {
            callers.notified = callers.changes;
            let round = std::mem::take(&mut callers.pending);
            return Poll::Ready(NotifierEvent::Changed(round));
        }

        callers.notifier = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// A caller that waits for changes.
#[derive(Debug)]
pub(super) struct ChangeWatch {
    changes: Arc<Changes>,
    number: u64,
    /// The number of changes that the caller certainly sees when it reads the state now.
    seen: u64,
}

impl ChangeWatch {
    /// Waits until the state has changed since the last call, or since the watch was created.
    pub(super) async fn changed(&mut self) -> Result<(), End> {
        poll_fn(|cx| self.poll_changed(cx)).await
    }

    /// Like [`changed`](Self::changed). Returns an error only after the last change was reported.
    pub(super) fn poll_changed(&mut self, cx: &Context<'_>) -> Poll<Result<(), End>> {
        let mut callers = lock(&self.changes.0);

        // Report a change only after the notifier has begun a round for it. If callers saw each
        // change at once, they would never pause while commands are applied.
        if callers.notified > self.seen {
            self.seen = callers.changes;
            return Poll::Ready(Ok(()));
        }
        if let Some(end) = &callers.end {
            return Poll::Ready(Err(end.clone()));
        }

        let old = callers.pending.insert(self.number, cx.waker().clone());
        drop(callers);
        // Dropped without the lock, because a waker is foreign code.
        drop(old);
        Poll::Pending
    }
}

impl Drop for ChangeWatch {
    fn drop(&mut self) {
        let mut callers = lock(&self.changes.0);
        let waker = callers.pending.remove(&self.number);
        callers.count -= 1;
        // Without callers, the notifier ends.
        let is_last = callers.count == 0;
        let notifier = if is_last { callers.notifier.take() } else { None };
        drop(callers);
        drop(waker);

        if let Some(notifier) = notifier {
            notifier.wake();
        }
    }
}

/// The task that wakes the callers.
struct Notifier {
    changes: Arc<Changes>,
    runtime: Arc<dyn Runtime>,
    /// The callers that the current round has not woken yet.
    round: BTreeMap<u64, Waker>,
    /// The reason that all callers receive when this task ends. The runtime may drop the task at
    /// any time. `None` if there are no callers.
    end_reason: Option<End>,
}

/// What the notifier waits for.
enum NotifierEvent {
    /// The state has changed, and these callers must be woken.
    Changed(BTreeMap<u64, Waker>),
    /// There will be no further changes.
    Ended(End),
    NoCallers,
}

impl Notifier {
    /// Wakes the callers that wait for a change of the state, until no caller is left or `end`
    /// completes. Each round wakes the callers that were waiting when it began.
    async fn run(mut self, end: impl Future<Output = End>) {
        let mut end = pin!(end);
        let mut woken_since_pause = 0;
        loop {
            let next_event = poll_fn(|cx| match end.as_mut().poll(cx) {
                Poll::Ready(reason) => Poll::Ready(NotifierEvent::Ended(reason)),
                Poll::Pending => self.changes.poll_round(cx),
            });
            match next_event.await {
                NotifierEvent::Changed(waiting_callers) => self.round = waiting_callers,
                NotifierEvent::Ended(reason) => {
                    // Dropping `self` wakes all callers. They see the last change, if there is one,
                    // and then this reason.
                    self.end_reason = Some(reason);
                    return;
                }
                NotifierEvent::NoCallers => {
                    // Dropping `self` must not end future watches: the next caller starts a new
                    // notifier.
                    self.end_reason = None;
                    return;
                }
            }

            // Wake the callers in portions, so that thousands of them leave CPU time for other
            // tasks.
            while let Some((_, caller)) = self.round.pop_first() {
                caller.wake();
                woken_since_pause += 1;
                if woken_since_pause == MAX_WOKEN {
                    woken_since_pause = 0;
                    self.runtime.timer(self.runtime.now() + PAUSE).await;
                }
            }
        }
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        let Some(end) = self.end_reason.take() else { return };
        let mut callers = lock(&self.changes.0);
        callers.end = Some(end);
        callers.notified = callers.changes;
        let pending = std::mem::take(&mut callers.pending);
        drop(callers);

        let round = std::mem::take(&mut self.round);
        for caller in round.into_values().chain(pending.into_values()) {
            caller.wake();
        }
    }
}

/// The number of callers that are woken before a pause. A caller needs about a microsecond to check
/// its condition, so thousands of callers take at most half of one CPU core.
const MAX_WOKEN: usize = 1_000;
const PAUSE: Duration = Duration::from_millis(1);

#[cfg(all(test, feature = "runtime-sim"))]
mod tests {
    use std::future::pending;

    use futures::FutureExt as _;
    use futures::channel::oneshot;
    use futures::future::{join, join_all};

    use super::*;
    use crate::common::interleavings::{Task, interleavings};
    use crate::runtime::sim::Sim;
    use crate::runtime::yield_now;

    /// Returns a watch that ends with a process of the simulation.
    fn watch(changes: &Arc<Changes>, sim: &Sim, process: u64) -> ChangeWatch {
        changes.watch_until(|| (sim.process(process) as Arc<dyn Runtime>, pending()))
    }

    #[test]
    fn thousands_of_callers_are_woken_with_pauses() {
        let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
        let mut watches: Vec<_> = (0..3 * MAX_WOKEN).map(|_| watch(&changes, &sim, 0)).collect();
        let woken = async move {
            let all = join_all(watches.iter_mut().map(ChangeWatch::changed));
            let change = async {
                yield_now().await;
                changes.notify();
            };
            join(all, change).await.0.len()
        };
        assert_eq!(sim.run_until(Duration::from_secs(1), woken).unwrap(), 3 * MAX_WOKEN);
        assert_eq!(sim.elapsed(), 2 * PAUSE);
    }

    #[test]
    fn changes_during_a_round_are_combined() {
        let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
        let mut watch = watch(&changes, &sim, 0);
        let mut changed = || watch.changed().now_or_never().is_some();
        assert!(!changed());
        (0..5).for_each(|_| changes.notify());
        assert!(!changed(), "only the notifier begins a round");
        sim.run_for(PAUSE);
        assert!(changed());
        assert!(!changed());
    }

    #[test]
    fn notifier_ends_with_its_last_caller() {
        let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
        let watches = [watch(&changes, &sim, 0), watch(&changes, &sim, 0)];
        sim.run_for(PAUSE);
        assert_eq!(Arc::strong_count(&changes), 4);
        drop(watches);
        sim.run_for(PAUSE);
        assert_eq!(Arc::strong_count(&changes), 1);
        let _watch = watch(&changes, &sim, 0);
        assert_eq!(Arc::strong_count(&changes), 3, "another caller starts another notifier");
    }

    #[test]
    fn last_change_is_reported_before_the_end() {
        let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
        let (end, ended) = oneshot::channel();
        let environment = || (sim.process(0) as Arc<dyn Runtime>, ended.map(Result::unwrap));
        let mut watch = changes.watch_until(environment);
        changes.notify();
        end.send(End::Stopped(StopReason::Shutdown)).unwrap();
        sim.run_for(PAUSE);
        assert!(matches!(watch.changed().now_or_never(), Some(Ok(()))));
        assert!(matches!(watch.changed().now_or_never(), Some(Err(End::Stopped(_)))));
    }

    #[test]
    fn watches_end_when_the_runtime_drops_the_notifier() {
        let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
        let mut early = watch(&changes, &sim, 1);
        assert!(early.changed().now_or_never().is_none());
        sim.kill(1);
        for mut watch in [early, watch(&changes, &sim, 1)] {
            assert!(matches!(watch.changed().now_or_never(), Some(Err(End::Stopped(_)))));
        }
    }

    /// The state changes on another thread, after the caller has looked at it and before it
    /// registers.
    #[test]
    fn change_before_the_registration_is_reported() {
        let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
        let mut watch = watch(&changes, &sim, 0);
        sim.run_for(PAUSE);
        changes.notify();
        assert!(watch.changed().now_or_never().is_none());
        sim.run_for(PAUSE);
        assert!(watch.changed().now_or_never().is_some(), "the caller waits for another change");
    }

    /// Creates a watch, and then alternately looks at the state and waits, like `wait_until`.
    #[derive(Default)]
    struct Caller {
        watch: Option<ChangeWatch>,
        task: Task,
        /// The state at the last look, unless the next step is another look.
        seen: Option<usize>,
        has_ended: bool,
    }

    impl Caller {
        fn step(&mut self, changes: &Arc<Changes>, sim: &Sim, state: usize) {
            match (&mut self.watch, self.seen) {
                (None, _) => self.watch = Some(watch(changes, sim, 1)),
                (Some(_), None) => self.seen = Some(state),
                (Some(watch), Some(_)) => match self.task.poll(|cx| watch.poll_changed(cx)) {
                    Poll::Ready(Ok(())) => self.seen = None,
                    Poll::Ready(Err(_)) => self.has_ended = true,
                    Poll::Pending => {}
                },
            }
        }
    }

    /// The threads are the state machine, the caller, the notifier, and another caller that comes
    /// and goes.
    #[test]
    fn every_order_shows_the_caller_the_last_state() {
        let orders = [[4, 4, 2, 0], [2, 3, 2, 2]].map(|steps| interleavings(&steps));
        for order in orders.concat() {
            let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
            let (mut state, mut caller, mut other) = (0, Caller::default(), None);
            for step in &order {
                match step {
                    (0, 0 | 2) => state += 1,
                    (0, _) => changes.notify(),
                    (1, _) => caller.step(&changes, &sim, state),
                    (2, _) => sim.run_for(Duration::ZERO),
                    (_, 0) => other = Some(watch(&changes, &sim, 1)),
                    _ => drop(other.take()),
                }
            }
            for _ in 0..4 {
                sim.run_for(Duration::ZERO);
                caller.step(&changes, &sim, state);
            }
            assert_eq!((caller.seen, caller.has_ended), (Some(state), false), "{order:?}");
            drop(caller);
            sim.run_for(Duration::ZERO);
            assert_eq!(Arc::strong_count(&changes), 1, "the notifier stays: {order:?}");
        }
    }

    /// The threads are the state machine, after whose change the runtime ends, the caller and the
    /// notifier.
    #[test]
    fn every_order_ends_the_caller_after_the_last_state() {
        let begins_before_the_end = |order: &Vec<(usize, usize)>| {
            order.iter().take_while(|step| **step != (0, 2)).any(|(thread, _)| *thread == 1)
        };
        for order in interleavings(&[3, 4, 2]).into_iter().filter(begins_before_the_end) {
            let (sim, changes) = (Sim::new(1), Arc::new(Changes::default()));
            let (mut state, mut caller) = (0, Caller::default());
            for step in &order {
                match step {
                    (0, 0) => state += 1,
                    (0, 1) => changes.notify(),
                    (0, _) => sim.kill(1),
                    (1, _) => caller.step(&changes, &sim, state),
                    _ => sim.run_for(Duration::ZERO),
                }
            }
            (0..4).for_each(|_| caller.step(&changes, &sim, state));
            assert_eq!((caller.seen, caller.has_ended), (Some(state), true), "{order:?}");
        }
    }
}
