use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::channel::oneshot;
use kontiki::runtime::{BoxFuture, Runtime, Timer};

#[derive(Debug)]
struct SmolRuntime;

impl Runtime for SmolRuntime {
    fn spawn(&self, task: BoxFuture<'static>) {
        // Without `detach`, dropping the handle would cancel the task.
        smol::spawn(task).detach();
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        Box::pin(SmolTimer(smol::Timer::at(deadline)))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        let (done, end) = oneshot::channel::<()>();
        smol::unblock(move || {
            // Dropped after the work, or when it panics. Both complete the future.
            let _done = done;
            work();
        })
        .detach();
        Box::pin(async move {
            let _ = end.await;
        })
    }
}

struct SmolTimer(smol::Timer);

impl Timer for SmolTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.set_at(deadline);
    }
}

impl Future for SmolTimer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(cx).map(drop)
    }
}

// The conformance tests; see below.
use kontiki_conformance::{self as conformance, Fixture, RuntimeFixture};

struct SmolFixture;

impl Fixture for SmolFixture {}

impl RuntimeFixture for SmolFixture {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(SmolRuntime)
    }
}

fn example() {
    for case in conformance::runtime::CASES {
        conformance::run_case(conformance::runtime::CASES, case.name(), Arc::new(SmolFixture));
    }
}
