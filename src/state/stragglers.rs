//! Lets a shutdown wait for the threads of cancelled snapshots.
//!
//! Such a thread notices the cancellation only at its next write. Until then, it keeps the database
//! open, so the application could not open it again after the shutdown.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use futures::channel::oneshot;

use crate::common::lock::lock;

/// The cancelled snapshots of one node. Each channel closes when its snapshot is released.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stragglers(Arc<Mutex<Vec<oneshot::Receiver<()>>>>);

/// Belongs to a captured state. If this value is dropped while a thread still uses the state, a
/// shutdown waits for that thread.
pub(super) struct Tracked(Option<(Stragglers, oneshot::Receiver<()>)>);

impl Stragglers {
    /// Tracks the states that `capture` creates, through any wrappers of the state machine.
    pub(crate) async fn track<T>(&self, capture: impl Future<Output = T>) -> T {
        let mut capture = pin!(capture);
        let poll = poll_fn(|cx| {
            CURRENT.set(Some(self.clone()));
            let polled = capture.as_mut().poll(cx);
            CURRENT.set(None);
            polled
        });
        poll.await
    }

    pub(crate) async fn wait(&self) {
        let snapshots = std::mem::take(&mut *lock(&self.0));
        for released in snapshots {
            // The channel only closes.
            let _ = released.await;
        }
    }
}

impl Tracked {
    /// Also returns the sender, which the threads must keep while they use the state.
    pub(super) fn new() -> (Self, Arc<oneshot::Sender<()>>) {
        let (in_use, released) = oneshot::channel();
        let current = CURRENT.with_borrow(Clone::clone);
        let tracked = Self(current.map(|stragglers| (stragglers, released)));
        (tracked, Arc::new(in_use))
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        let Some((stragglers, released)) = self.0.take() else { return };
        let mut snapshots = lock(&stragglers.0);
        snapshots.push(released);

        // Forget the released snapshots, whose channels are closed.
        snapshots.retain_mut(|released| released.try_recv().is_ok());
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Stragglers>> = const { RefCell::new(None) };
}
