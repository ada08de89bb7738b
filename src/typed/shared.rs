//! The state of a server, which its state machine changes and other threads read.

use std::cell::RefCell;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{RwLock, RwLockWriteGuard};

use super::progress::StateProgress;
use super::publish;
use super::write_gate::mark_executor;
use crate::runtime::Runtime;
use crate::state::applying;

/// Reads the state of this server, which may be outdated. [`Node::read`] returns the latest state.
///
/// [`Node::read`]: super::Node::read
#[derive(Debug)]
pub struct Shared<S>(Arc<RwLock<S>>, Arc<StateProgress>);

impl<S> Clone for Shared<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0), Arc::clone(&self.1))
    }
}

/// After a panic in `apply`, the state machine stops, and readers see the state that it has left.
impl<S> UnwindSafe for Shared<S> {}
impl<S> RefUnwindSafe for Shared<S> {}

impl<S> Shared<S> {
    pub(super) fn new(state: S) -> Self {
        Self(Arc::new(RwLock::new(state)), Arc::default())
    }

    /// Calls `f` with the current state. No command is applied during the call, so keep it short.
    /// A slow call on a thread of the application delays commands, but not the heartbeats.
    ///
    /// # Panics
    ///
    /// Panics inside `apply` of the same state, because the call would wait for itself.
    pub fn read<T>(&self, f: impl FnOnce(&S) -> T) -> T {
        let state = match self.held_by_this_thread() {
            None => {
                self.progress().gate.pass(|| self.0.is_locked());
                self.0.read()
            }
            // An ordinary read would wait for a command that waits for the outer read.
            Some(Access::Read) => self.0.read_recursive(),
            Some(Access::Write) => panic!("the state cannot be read inside `apply`; use `self`"),
        };
        let _held = self.hold(Access::Read);
        self.progress().gate.watch_read(|| f(&state))
    }

    /// Calls `f` with the state. While a command holds the lock, retries after a pause instead of
    /// blocking the thread for long. Returns `None` at the deadline.
    pub(super) async fn read_until<T>(
        &self,
        runtime: &dyn Runtime,
        deadline: Instant,
        f: impl FnOnce(&S) -> T,
    ) -> Option<T> {
        // Only the attempt that gets the lock consumes `f`.
        let mut f = Some(f);
        loop {
            let read = |state: &S| {
                let f = f.take().expect("the first successful read ends the loop");
                f(state)
            };
            if let Some(value) = self.try_read(read) {
                return Some(value);
            }

            let now = runtime.now();
            if now >= deadline {
                return None;
            }
            runtime.timer(now + PAUSE).await;
        }
    }

    /// Like [`read`](Self::read), but returns `None` if a command takes long. The end of that
    /// command is reported as a change.
    pub(super) fn try_read<T>(&self, f: impl FnOnce(&S) -> T) -> Option<T> {
        if self.held_by_this_thread().is_some() {
            return Some(self.read(f));
        }

        mark_executor();
        if self.progress().gate.is_overdue() {
            return None;
        }

        // The lock is fair, so this succeeds unless a command takes longer. Only the first readers
        // wait for such a command, because thousands would block all threads.
        let is_slow = &self.progress().is_slow;
        let timeout = if is_slow.load(Ordering::Relaxed) { Duration::ZERO } else { MAX_BLOCKED };
        let Some(state) = self.0.try_read_for(timeout) else {
            is_slow.store(true, Ordering::Relaxed);
            return None;
        };

        let _held = self.hold(Access::Read);
        Some(f(&state))
    }

    /// Calls `f`, which changes the state and its [`progress`](Self::progress). While a slow reader
    /// holds the lock, retries after a pause, so that the executor can send heartbeats.
    pub(super) async fn write<T>(
        &self,
        runtime: Option<&dyn Runtime>,
        f: impl FnOnce(&mut S) -> T,
    ) -> T {
        let Some(runtime) = runtime else { return self.write_blocking(f) };
        mark_executor();
        if let Some(state) = self.0.try_write() {
            return self.change(state, f);
        }

        let began = runtime.now();
        let closed = self.progress().gate.close();
        loop {
            if let Some(state) = self.0.try_write_for(MAX_BLOCKED) {
                applying::waited_for_reader(runtime.now().saturating_duration_since(began));
                drop(closed);
                return self.change(state, f);
            }
            self.progress().gate.handle_failed_attempt();
            runtime.timer(runtime.now() + PAUSE).await;
            mark_executor();
        }
    }

    /// Like [`write`](Self::write), for a thread that may block.
    pub(super) fn write_blocking<T>(&self, f: impl FnOnce(&mut S) -> T) -> T {
        // In the queue of the lock, this thread would block the readers on the executor.
        let gate = &self.progress().gate;
        let closed = gate.close();
        loop {
            if let Some(state) = self.0.try_write_for(MAX_BLOCKED) {
                drop(closed);
                return self.change(state, f);
            }
            gate.handle_failed_attempt();
            gate.pause(PAUSE);
        }
    }

    /// Calls `f` with the locked state. Then notifies the callers that wait for a change.
    fn change<T>(&self, mut state: RwLockWriteGuard<'_, S>, f: impl FnOnce(&mut S) -> T) -> T {
        let result = {
            let _held = self.hold(Access::Write);
            publish::collect(|| f(&mut state))
        };
        drop(state);

        self.progress().notify();
        result
    }

    pub(super) fn progress(&self) -> &Arc<StateProgress> {
        &self.1
    }

    fn held_by_this_thread(&self) -> Option<Access> {
        let address = self.address();
        HELD.with_borrow(|held| {
            let (_, access) = held.iter().find(|(state, _)| *state == address)?;
            Some(*access)
        })
    }

    fn hold(&self, access: Access) -> Held {
        HELD.with_borrow_mut(|held| held.push((self.address(), access)));
        Held
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }
}

#[derive(Clone, Copy)]
enum Access {
    Read,
    Write,
}

/// Removes the last entry of [`HELD`] when the access ends.
struct Held;

impl Drop for Held {
    fn drop(&mut self) {
        HELD.with_borrow_mut(Vec::pop);
    }
}

thread_local! {
    /// The states that this thread reads or writes, by address.
    static HELD: RefCell<Vec<(usize, Access)>> = const { RefCell::new(Vec::new()) };
}

/// The time for which a read or a command blocks its thread before it lets other tasks run.
const MAX_BLOCKED: Duration = Duration::from_millis(10);
/// The pause between two attempts to lock the state.
const PAUSE: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    #[cfg(feature = "runtime-sim")]
    use futures::FutureExt as _;

    use super::*;

    /// The inner read must not wait for a writer that waits for the outer one.
    #[test]
    fn read_inside_a_read_does_not_deadlock() {
        let state = Shared::new(1);
        let (writer, (began, begins)) = (state.clone(), mpsc::channel());
        let inner = state.read(|_| {
            let writing = thread::Builder::new().spawn(move || {
                began.send(()).unwrap();
                *writer.0.write() = 2;
            });
            begins.recv().unwrap();
            // With a fair lock, new readers wait as soon as the writer does.
            while state.0.try_read().is_some() {
                thread::yield_now();
            }
            (state.read(|state| *state), writing.unwrap())
        });
        inner.1.join().unwrap();
        assert_eq!((inner.0, state.read(|state| *state)), (1, 2));
    }

    #[test]
    #[should_panic(expected = "inside `apply`")]
    fn read_inside_a_write_panics() {
        let state = Shared::new(1);
        state.write_blocking(|_| state.read(|state| *state));
    }

    #[cfg(feature = "runtime-sim")]
    #[test]
    fn read_ends_at_its_deadline_while_a_command_hangs() {
        let (state, runtime) = (Shared::new(1), crate::runtime::sim::Sim::new(1).process(0));
        let hanging = state.0.write();
        let read = || state.read_until(&*runtime, runtime.now(), |state| *state).now_or_never();
        assert_eq!(read(), Some(None));
        drop(hanging);
        assert_eq!(read(), Some(Some(1)));
    }

    #[test]
    fn only_the_first_readers_wait_for_a_long_command() {
        let state = Shared::new(1);
        let hanging = state.0.write();
        assert_eq!(state.try_read(|state| *state), None);
        assert!(state.1.is_slow.load(Ordering::Relaxed));
        drop(hanging);
        state.write_blocking(|state| *state = 2);
        assert!(!state.1.is_slow.load(Ordering::Relaxed));
        assert_eq!(state.try_read(|state| *state), Some(2));
    }

    #[test]
    fn another_state_can_be_read_inside_a_write() {
        let (state, other) = (Shared::new(1), Shared::new(2));
        assert_eq!(state.write_blocking(|_| other.read(|other| *other)), 2);
    }
}
