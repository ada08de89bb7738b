//! Lets commands continue after their caller has dropped the future.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use crate::driver::Presence;
use crate::runtime::{BoxFuture, Runtime};

/// A future that continues in the background if it is dropped before it is done.
pub(super) struct Detached<T: Send + 'static> {
    runtime: Arc<dyn Runtime>,
    has_left: Arc<AtomicBool>,
    /// `None` when it is done.
    work: Option<BoxFuture<'static, T>>,
}

impl<T: Send + 'static> Detached<T> {
    /// Creates the future with `work`, whose argument tells the node when the caller has left.
    pub(super) fn new<F>(runtime: &Arc<dyn Runtime>, work: impl FnOnce(Presence) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let has_left = Arc::default();
        let work = Box::pin(work(Presence::Detached(Arc::clone(&has_left))));
        Self { runtime: Arc::clone(runtime), has_left, work: Some(work) }
    }
}

impl<T: Send + 'static> Future for Detached<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let Some(work) = &mut self.work else { return Poll::Pending };
        let output = ready!(work.as_mut().poll(cx));
        self.work = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.has_left.store(true, Ordering::Relaxed);
            self.runtime.spawn(Box::pin(async move { drop(work.await) }));
        }
    }
}
