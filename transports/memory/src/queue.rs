//! Delayed messages.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use kontiki::runtime::Runtime;
use kontiki::transport::{Inbox, Message};

/// Delivers delayed messages in the order of their arrival times. Its task ends when the network is
/// dropped.
pub(crate) struct Queue {
    runtime: Arc<dyn Runtime>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    pending: BTreeMap<(Instant, u64), (Arc<dyn Inbox>, Message)>,
    count: u64,
    waker: Option<Waker>,
}

impl Queue {
    pub(crate) fn start(runtime: &Arc<dyn Runtime>) -> Arc<Self> {
        let queue = Arc::new(Self { runtime: Arc::clone(runtime), state: Mutex::default() });

        let weak = Arc::downgrade(&queue);
        let mut timer = runtime.timer(runtime.now());
        runtime.spawn(Box::pin(poll_fn(move |cx| {
            let Some(queue) = weak.upgrade() else { return Poll::Ready(()) };
            loop {
                queue.deliver_due();
                let Some(next) = queue.next(cx.waker()) else { return Poll::Pending };
                timer.as_mut().reset(next);
                if timer.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
            }
        })));
        queue
    }

    /// Adds a message. Returns `false` if too many are pending and the message is lost.
    pub(crate) fn push(&self, delay: Duration, inbox: Arc<dyn Inbox>, message: Message) -> bool {
        let mut state = self.lock();
        if state.pending.len() >= MAX_PENDING_MESSAGES {
            return false;
        }

        state.count += 1;
        let key = (self.runtime.now() + delay, state.count);
        state.pending.insert(key, (inbox, message));
        let waker = state.waker.take();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// Drops all pending messages to `inbox`.
    pub(crate) fn remove_inbox(&self, inbox: &Arc<dyn Inbox>) {
        let mut state = self.lock();
        let pending = std::mem::take(&mut state.pending);
        let (removed, remaining): (BTreeMap<_, _>, _) =
            pending.into_iter().partition(|(_, (receiver, _))| Arc::ptr_eq(receiver, inbox));
        state.pending = remaining;
        drop(state);

        // Drop the messages after unlocking: they may hold the last reference to the inbox.
        drop(removed);
    }

    fn deliver_due(&self) {
        let now = self.runtime.now();
        loop {
            let mut state = self.lock();
            let Some(first) = state.pending.first_entry() else { return };
            let (arrival, _) = *first.key();
            if arrival > now {
                return;
            }

            let (inbox, message) = first.remove();
            drop(state);
            inbox.deliver(message);
        }
    }

    /// Returns the time at which the next message arrives. `waker` is called when another message
    /// is added.
    fn next(&self, waker: &Waker) -> Option<Instant> {
        let mut state = self.lock();
        state.waker = Some(waker.clone());
        state.pending.first_key_value().map(|((arrival, _), _)| *arrival)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // Wake the task, so that it notices that the queue was dropped, and ends.
        if let Some(waker) = self.lock().waker.take() {
            waker.wake();
        }
    }
}

/// The maximum number of pending messages. Further messages are lost.
const MAX_PENDING_MESSAGES: usize = 1 << 20;
