//! A minimal runtime for a short-lived process, so that this crate depends on no real one.

#![expect(clippy::disallowed_methods, reason = "this is an implementation of `Runtime`")]

use std::pin::Pin;
use std::task::{Context, Poll};
use std::thread;
use std::time::Instant;

use futures::FutureExt as _;
use futures::channel::oneshot;
use kontiki::runtime::{BoxFuture, Runtime, Timer};

/// Starts a thread for each task, each timer and each blocking call.
#[derive(Debug)]
pub(super) struct ThreadRuntime;

impl Runtime for ThreadRuntime {
    fn spawn(&self, task: BoxFuture<'static>) {
        thread::spawn(move || crate::block_on(task));
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        Box::pin(ThreadTimer::new(deadline))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        Box::pin(on_thread(work).map(drop))
    }
}

#[derive(Debug)]
struct ThreadTimer(oneshot::Receiver<()>);

impl ThreadTimer {
    fn new(deadline: Instant) -> Self {
        let delay = deadline.saturating_duration_since(Instant::now());
        Self(on_thread(move || thread::sleep(delay)))
    }
}

impl Timer for ThreadTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        *self = Self::new(deadline);
    }
}

impl Future for ThreadTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.poll_unpin(cx).map(drop)
    }
}

/// Starts `work`, and returns a future that completes when it has ended.
fn on_thread(work: impl FnOnce() + Send + 'static) -> oneshot::Receiver<()> {
    let (sender, ended) = oneshot::channel();
    thread::spawn(move || {
        work();
        drop(sender);
    });
    ended
}
