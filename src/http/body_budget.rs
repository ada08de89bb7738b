//! Limits the memory for the bodies of running requests.
//!
//! A handler keeps its body, and a few copies of it, until it responds. So a large body is read
//! only when the budget has room for it, and the rest waits in the socket of its client.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use crate::BoxError;
use crate::common::lock::lock;
use crate::runtime::{Runtime, Timer};

#[derive(Default)]
pub(super) struct BodyBudget(Mutex<State>);

#[derive(Default)]
struct State {
    used_bytes: u64,
    last_number: u64,
    /// In the order of their arrival.
    waiting: VecDeque<(u64, Waker)>,
}

/// The part of the budget that one request has, or waits for. Both the body and the running request
/// own it, because the handler still has the content after it has dropped the body.
pub(super) struct Share {
    budget: Arc<BodyBudget>,
    state: Mutex<ShareState>,
}

#[derive(Clone, Copy)]
enum ShareState {
    Unneeded,
    Waiting { number: u64 },
    Granted { bytes: u64 },
}

impl Share {
    pub(super) fn new(budget: &Arc<BodyBudget>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), state: Mutex::new(ShareState::Unneeded) })
    }

    /// Waits until the earlier requests have their shares, and `bytes` fit beside them.
    fn poll_acquire(&self, cx: &Context<'_>, bytes: u64) -> Poll<()> {
        let mut state = lock(&self.state);
        let mut budget = lock(&self.budget.0);
        let number = match *state {
            ShareState::Granted { .. } => return Poll::Ready(()),
            ShareState::Waiting { number } => number,
            ShareState::Unneeded => {
                budget.last_number += 1;
                let number = budget.last_number;
                budget.waiting.push_back((number, cx.waker().clone()));
                *state = ShareState::Waiting { number };
                number
            }
        };

        let place = budget.waiting.partition_point(|(earlier, _)| *earlier < number);
        if place > 0 || budget.used_bytes + bytes > MAX_BYTES {
            budget.waiting[place].1.clone_from(cx.waker());
            return Poll::Pending;
        }

        budget.waiting.pop_front();
        budget.used_bytes += bytes;
        *state = ShareState::Granted { bytes };
        drop((budget, state));
        self.budget.wake_next();
        Poll::Ready(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        match *lock(&self.state) {
            ShareState::Unneeded => return,
            ShareState::Granted { bytes } => lock(&self.budget.0).used_bytes -= bytes,
            ShareState::Waiting { number } => {
                lock(&self.budget.0).waiting.retain(|(waiting, _)| *waiting != number);
            }
        }
        self.budget.wake_next();
    }
}

impl BodyBudget {
    fn wake_next(&self) {
        let next = lock(&self.0).waiting.front().map(|(_, waker)| waker.clone());
        if let Some(waker) = next {
            waker.wake();
        }
    }
}

/// A request body that acquires its share before it becomes large.
pub(super) struct BudgetedBody<B> {
    body: B,
    share: Arc<Share>,
    /// The announced length, if there is one.
    len: Option<u64>,
    read_bytes: u64,
    runtime: Arc<dyn Runtime>,
    max_wait: Duration,
    timer: Option<Pin<Box<dyn Timer>>>,
    granted_at: Option<Instant>,
}

impl<B: Body> BudgetedBody<B> {
    pub(super) fn new(
        body: B,
        share: Arc<Share>,
        runtime: Arc<dyn Runtime>,
        max_wait: Duration,
    ) -> Self {
        let len = body.size_hint().exact();
        Self { body, share, len, read_bytes: 0, runtime, max_wait, timer: None, granted_at: None }
    }

    fn poll_share(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.len.unwrap_or(self.read_bytes) <= MAX_FREE_BYTES {
            return Poll::Ready(Ok(()));
        }

        let bytes = self.len.map_or(UNKNOWN_BYTES, |len| len.min(MAX_SHARE_BYTES));
        if self.share.poll_acquire(cx, bytes).is_ready() {
            return Poll::Ready(self.check_pace(bytes));
        }

        let start = || self.runtime.timer(self.runtime.now() + self.max_wait);
        ready!(self.timer.get_or_insert_with(start).as_mut().poll(cx));
        let reason = "too many large requests are running; retry later";
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, reason)))
    }

    /// Fails if this body arrives too slowly to fill its share, while others wait for one.
    fn check_pace(&mut self, share_bytes: u64) -> io::Result<()> {
        let now = self.runtime.now();
        let is_late = now >= *self.granted_at.get_or_insert(now) + self.max_wait;
        let is_slow = is_late && self.read_bytes < share_bytes;
        if is_slow && !lock(&self.share.budget.0).waiting.is_empty() {
            let reason = "the body arrives too slowly, and other large requests wait";
            return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
        }
        Ok(())
    }
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin> Body for BudgetedBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        ready!(self.poll_share(cx))?;

        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.read_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The documentation of `Server` contains these numbers.
const MAX_BYTES: u64 = 32 << 20;
/// The limit on connections also limits the memory for such small bodies.
const MAX_FREE_BYTES: u64 = 32 << 10;
/// A longer body is probably streamed, and must leave room for others.
const MAX_SHARE_BYTES: u64 = MAX_BYTES / 4;
/// The share of a body without a length. It is the default limit for a command.
const UNKNOWN_BYTES: u64 = 1 << 20;
