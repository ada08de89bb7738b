//! Counts the requests that a shutdown must wait for, and rejects further ones.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::channel::oneshot;

use super::lock::lock;

#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// The number of passes, and the bit [`CLOSED`]. With two separate atomics, a request could
    /// enter after the shutdown has seen that none is pending.
    state: AtomicUsize,
    /// Dropping them wakes the callers of `close`.
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

/// Counts a request until it is dropped, also if its caller gives up or panics.
pub(crate) struct Pass<'a>(&'a Gate);

impl Gate {
    /// Returns `None` if the gate is closed.
    #[inline]
    pub(crate) fn enter(&self) -> Option<Pass<'_>> {
        let add = |state| (state & CLOSED == 0).then_some(state + 1);
        self.state.try_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        Some(Pass(self))
    }

    /// Closes the gate at once. The future completes when no request is pending.
    pub(crate) fn close(&self) -> impl Future<Output = ()> + use<> {
        let (sender, drained) = oneshot::channel();
        let mut waiting = lock(&self.waiting);
        let previous = self.state.fetch_or(CLOSED, Ordering::AcqRel);
        let passes = previous & !CLOSED;
        if passes > 0 {
            waiting.push(sender);
        }

        // Nothing is ever sent. The future completes when the sender is dropped.
        async { drained.await.unwrap_or(()) }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.load(Ordering::Acquire) & CLOSED != 0
    }
}

impl Drop for Pass<'_> {
    #[inline]
    fn drop(&mut self) {
        let previous = self.0.state.fetch_sub(1, Ordering::AcqRel);
        let is_last_after_close = previous == CLOSED + 1;
        if is_last_after_close {
            let waiting = std::mem::take(&mut *lock(&self.0.waiting));
            // Dropped without the lock, because a waker is foreign code.
            drop(waiting);
        }
    }
}

const CLOSED: usize = 1 << (usize::BITS - 1);

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn all_who_close_wait_for_the_last_pass() {
        let gate = Gate::default();
        let (first, second) = (gate.enter().unwrap(), gate.enter().unwrap());
        let mut closing = [gate.close().boxed(), gate.close().boxed()];
        assert!(gate.is_closed() && gate.enter().is_none());
        drop(first);
        assert!(closing.iter_mut().all(|one| one.now_or_never().is_none()));
        drop(second);
        assert!(closing.iter_mut().all(|one| one.now_or_never().is_some()));
        assert!(gate.close().now_or_never().is_some());
    }
}
