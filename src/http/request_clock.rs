//! Limits the time between two requests, and the time for the header of a request.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt;

use crate::common::lock::lock;
use crate::runtime::{Runtime, Timer};

/// The state of a connection between two requests. The socket, the server and the timer of hyper
/// share it.
#[derive(Clone)]
pub(super) struct RequestClock {
    runtime: Arc<dyn Runtime>,
    state: Arc<Mutex<ClockState>>,
}

#[derive(Clone, Copy)]
enum ClockState {
    /// The server handles a request.
    Handling,
    /// No byte of a request has arrived since this time.
    Idle(Instant),
    /// The first byte of a request has arrived at this time.
    Receiving(Instant),
}

impl RequestClock {
    pub(super) fn new(runtime: Arc<dyn Runtime>) -> Self {
        let state = ClockState::Idle(runtime.now());
        Self { runtime, state: Arc::new(Mutex::new(state)) }
    }

    /// Records that data has arrived. On an idle connection, this begins a request.
    pub(super) fn received(&self) {
        let mut state = lock(&self.state);
        if matches!(*state, ClockState::Idle(_)) {
            *state = ClockState::Receiving(self.runtime.now());
        }
    }

    /// Records that the header of a request is complete.
    pub(super) fn begin_handling(&self) {
        self.set(ClockState::Handling);
    }

    pub(super) fn now(&self) -> Instant {
        self.runtime.now()
    }

    pub(super) fn is_handling(&self) -> bool {
        matches!(*lock(&self.state), ClockState::Handling)
    }

    /// Returns since when the connection is idle, or `None` if it is in use.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        match *lock(&self.state) {
            ClockState::Idle(since) => Some(since),
            _ => None,
        }
    }

    fn set(&self, state: ClockState) {
        *lock(&self.state) = state;
    }
}

/// The timer of a connection. hyper uses it only while it waits for the header of a request, and
/// has a single timeout for that. This timer applies `idle_timeout` until the first byte instead,
/// and `header_timeout` from then on.
pub(super) struct RequestTimer {
    pub(super) clock: RequestClock,
    pub(super) idle_timeout: Duration,
    pub(super) header_timeout: Duration,
}

impl rt::Timer for RequestTimer {
    fn sleep(&self, _: Duration) -> Pin<Box<dyn rt::Sleep>> {
        let clock = self.clock.clone();
        let now = clock.runtime.now();
        clock.set(ClockState::Idle(now));

        let timer = Mutex::new(clock.runtime.timer(now + self.idle_timeout));
        Box::pin(RequestSleep {
            clock,
            header_timeout: self.header_timeout,
            is_receiving: false,
            timer,
        })
    }

    fn sleep_until(&self, _: Instant) -> Pin<Box<dyn rt::Sleep>> {
        self.sleep(Duration::ZERO)
    }

    fn now(&self) -> Instant {
        self.clock.runtime.now()
    }
}

struct RequestSleep {
    clock: RequestClock,
    header_timeout: Duration,
    is_receiving: bool,
    /// hyper requires `Sync` but never shares it, so the mutex is only accessed through `get_mut`.
    timer: Mutex<Pin<Box<dyn Timer>>>,
}

impl rt::Sleep for RequestSleep {}

impl Future for RequestSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { clock, header_timeout, is_receiving, timer } = &mut *self;
        let timer = timer.get_mut().unwrap_or_else(PoisonError::into_inner);

        // The first byte of a request replaces the idle timeout by the header timeout.
        if let ClockState::Receiving(since) = *lock(&clock.state)
            && !*is_receiving
        {
            *is_receiving = true;
            timer.as_mut().reset(since + *header_timeout);
        }
        timer.as_mut().poll(cx)
    }
}
