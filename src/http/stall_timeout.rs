//! Limits how long a client may stop sending or reading.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use crate::BoxError;
use crate::runtime::{Runtime, Timer};

/// A time budget for a client. Waiting consumes it, and each transferred byte restores a part.
///
/// A client that stalls, or that transfers single bytes with pauses, is disconnected after little
/// more than `limit`. A client that transfers data steadily has no time limit.
pub(super) struct StallTimeout {
    runtime: Arc<dyn Runtime>,
    limit: Duration,
    remaining: Duration,
    waiting_since: Option<Instant>,
    timer: Option<Pin<Box<dyn Timer>>>,
}

impl StallTimeout {
    pub(super) fn new(runtime: Arc<dyn Runtime>, limit: Duration) -> Self {
        Self { runtime, limit, remaining: limit, waiting_since: None, timer: None }
    }

    /// Waits while no data is transferred. Returns an error when the budget is used up.
    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let is_new_wait = self.waiting_since.is_none();
        let since = *self.waiting_since.get_or_insert_with(|| self.runtime.now());
        let deadline = since + self.remaining;

        let timer = self.timer.get_or_insert_with(|| self.runtime.timer(deadline));
        if is_new_wait {
            timer.as_mut().reset(deadline);
        }
        timer.as_mut().poll(cx).map(|()| io::ErrorKind::TimedOut.into())
    }

    /// Records that `bytes` were transferred.
    pub(super) fn record_progress(&mut self, bytes: usize) {
        if let Some(since) = self.waiting_since.take() {
            self.remaining = self.remaining.saturating_sub(self.runtime.now() - since);
        }
        let earned = Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND);
        self.remaining = self.remaining.saturating_add(earned).min(self.limit);
    }
}

/// A request body that returns an error if the client stalls.
pub(super) struct TimeoutBody<B> {
    body: B,
    timeout: StallTimeout,
    /// `true` until the whole body was read.
    is_unread: Arc<AtomicBool>,
}

impl<B: Body> TimeoutBody<B> {
    pub(super) fn new(body: B, timeout: StallTimeout, is_unread: Arc<AtomicBool>) -> Self {
        is_unread.store(!body.is_end_stream(), Ordering::Relaxed);
        Self { body, timeout, is_unread }
    }
}

impl<B> Body for TimeoutBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Self { body, timeout, is_unread } = self.get_mut();
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
            let expired = ready!(timeout.poll_expired(cx));
            return Poll::Ready(Some(Err(expired.into())));
        };

        let has_more = frame.is_some() && !body.is_end_stream();
        is_unread.store(has_more, Ordering::Relaxed);

        let received_bytes = match &frame {
            Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
            Some(Err(_)) | None => 0,
        };
        timeout.record_progress(received_bytes);
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Minimum average transfer rate.
const MIN_BYTES_PER_SECOND: f64 = 1_024.0;
