//! Lets a command that waits for a slow reader come before further slow readers.
//!
//! Such a command does not stay in the queue of the lock, because it would block the executor, and
//! with it the heartbeats. It retries instead, and readers that overlap could pass it forever. So
//! new readers wait at this gate. Threads of the executor do not, because the command needs them,
//! unless their own last read was slow.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(super) struct WriteGate {
    is_closed: AtomicBool,
    /// Whether an attempt of the pending write has failed.
    is_overdue: AtomicBool,
    /// The failed attempts of all writes. They measure the duration of a read without a clock.
    failed_attempts: AtomicU64,
    mutex: Mutex<()>,
    opened: Condvar,
}

/// Opens the gate when it is dropped.
pub(super) struct Closed<'a>(&'a WriteGate);

impl WriteGate {
    pub(super) fn close(&self) -> Closed<'_> {
        self.is_closed.store(true, Ordering::Relaxed);
        Closed(self)
    }

    /// Records that a reader has kept the pending write from taking the lock.
    pub(super) fn handle_failed_attempt(&self) {
        self.is_overdue.store(true, Ordering::Relaxed);
        self.failed_attempts.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Relaxed)
    }

    /// Runs a read, and remembers whether it has outlasted a whole attempt of a write.
    pub(super) fn watch_read<T>(&self, read: impl FnOnce() -> T) -> T {
        let attempts_before = self.failed_attempts.load(Ordering::Relaxed);
        let result = read();
        HAS_READ_SLOWLY.set(self.failed_attempts.load(Ordering::Relaxed) > attempts_before + 1);
        result
    }

    /// Lets a reader wait for the pending write. `has_readers` returns whether the state is locked.
    ///
    /// Without readers, the write has one more pause to take the lock. If it does not, this thread
    /// may belong to the executor after all, and a longer wait would be a deadlock.
    pub(super) fn pass(&self, has_readers: impl Fn() -> bool) {
        let may_wait = || !IS_EXECUTOR.get() || HAS_READ_SLOWLY.get();
        while self.is_closed.load(Ordering::Relaxed) && may_wait() {
            let is_last_pause = !has_readers();
            self.pause(READER_PAUSE);
            if is_last_pause {
                return;
            }
        }
    }

    /// Blocks this thread for some time, or until the gate opens.
    pub(super) fn pause(&self, time: Duration) {
        let mut guard = self.mutex.lock();
        if self.is_closed.load(Ordering::Relaxed) {
            self.opened.wait_for(&mut guard, time);
        }
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        let _guard = self.0.mutex.lock();
        self.0.is_closed.store(false, Ordering::Relaxed);
        self.0.is_overdue.store(false, Ordering::Relaxed);
        self.0.opened.notify_all();
    }
}

/// Records that this thread runs tasks of a node.
pub(super) fn mark_executor() {
    IS_EXECUTOR.set(true);
}

thread_local! {
    static IS_EXECUTOR: Cell<bool> = const { Cell::new(false) };
    static HAS_READ_SLOWLY: Cell<bool> = const { Cell::new(false) };
}

/// Longer than the time between two attempts of a command.
const READER_PAUSE: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_of_the_executor_waits_only_after_a_slow_read() {
        let gate = WriteGate::default();
        let _closed = gate.close();
        mark_executor();

        for (attempts, must_wait) in [(0, false), (1, false), (2, true), (0, false)] {
            gate.watch_read(|| (0..attempts).for_each(|_| gate.handle_failed_attempt()));
            let has_waited = Cell::new(false);
            gate.pass(|| has_waited.replace(true));
            assert_eq!(has_waited.get(), must_wait);
        }
    }
}
