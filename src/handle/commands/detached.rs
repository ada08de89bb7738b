//! Lets commands continue after their caller has dropped the future.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use crate::driver::Presence;
use crate::runtime::{BoxFuture, Runtime};

/// A future that continues in the background if it is dropped before it is done.
pub(super) struct Detached<T: Send + 'static> {
    runtime: Arc<dyn Runtime>,
    presence: Presence,
    /// `None` when it is done.
    work: Option<BoxFuture<'static, T>>,
}

impl<T: Send + 'static> Detached<T> {
    /// Creates the future with `work`, whose argument tells the node when the caller has left.
    pub(super) fn new<F>(runtime: &Arc<dyn Runtime>, work: impl FnOnce(Presence) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        let presence = Presence::tracked();
        let work = Box::pin(work(presence.clone()));
        Self { runtime: Arc::clone(runtime), presence, work: Some(work) }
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
            self.presence.leave();
            self.runtime.spawn(Box::pin(async move { drop(work.await) }));
        }
    }
}
