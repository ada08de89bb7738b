//! Plays every order of the steps of several threads on one thread, for tests of the types that
//! threads share. A step is a call that takes the lock of such a type once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Returns all orders of the steps. `steps` has the number of steps of each thread. An order has
/// the thread of each step, and the number of the step within that thread.
pub(crate) fn interleavings(steps: &[usize]) -> Vec<Vec<(usize, usize)>> {
    let mut all = Vec::new();
    for thread in (0..steps.len()).filter(|thread| steps[*thread] > 0) {
        let mut earlier = steps.to_vec();
        earlier[thread] -= 1;
        for mut order in interleavings(&earlier) {
            order.push((thread, earlier[thread]));
            all.push(order);
        }
    }
    if all.is_empty() { vec![Vec::new()] } else { all }
}

/// A task that is polled only when an executor would do so. After a lost wake-up, it sleeps
/// forever.
#[derive(Default)]
pub(crate) struct Task(Arc<Asleep>);

#[derive(Default)]
struct Asleep(AtomicBool);

impl Task {
    /// Calls `poll` unless the task sleeps. Each call has another waker, and only the last one
    /// counts.
    pub(crate) fn poll<T>(&mut self, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        if self.is_asleep() {
            return Poll::Pending;
        }
        self.0 = Arc::new(Asleep(AtomicBool::new(true)));
        let result = poll(&mut Context::from_waker(&Waker::from(Arc::clone(&self.0))));
        if result.is_ready() {
            self.wake();
        }
        result
    }

    /// Wakes the task for another reason.
    pub(crate) fn wake(&self) {
        self.0.wake_by_ref();
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.0.0.load(Ordering::Relaxed)
    }
}

impl Wake for Asleep {
    fn wake(self: Arc<Self>) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[test]
fn each_order_keeps_the_steps_of_a_thread_in_sequence() {
    let expected = [[(1, 0), (0, 0), (0, 1)], [(0, 0), (1, 0), (0, 1)], [(0, 0), (0, 1), (1, 0)]];
    assert_eq!(interleavings(&[2, 1]), expected);
    assert_eq!(interleavings(&[2, 2, 2]).len(), 90);
}
