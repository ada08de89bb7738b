//! A connection on the side of the server. Requests bring the data of the client, and their
//! responses return the data of the server.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::{Runtime, Stream, Timer};

use crate::protocol::Part;

#[derive(Default)]
pub(crate) struct Session {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of the last request.
    number: u64,
    input: Bytes,
    input_ended: bool,
    output: Vec<u8>,
    output_ended: bool,
    /// The transport has read all input and waits for more.
    is_waiting: bool,
    /// The client has dropped the connection. All data after the last response is lost.
    is_aborted: bool,
    reader: Option<Waker>,
    /// The task of a write that waits until a response has taken the output.
    writer: Option<Waker>,
    request_handler: Option<Waker>,
}

impl State {
    fn abort(&mut self) {
        self.is_aborted = true;
        wake(self.reader.take());
        wake(self.writer.take());
    }
}

impl Session {
    /// Passes the data of a request to the transport. Waits until the transport has read all of it,
    /// and returns the data for the response. Returns `None` if the request has a wrong number.
    pub(crate) async fn exchange(&self, part: Part) -> Option<Part> {
        let number = part.number;
        let is_accepted = self.accept_request(part);
        if !is_accepted {
            return None;
        }

        // If the client closes the connection, the HTTP server drops this future.
        let mut guard = AbortGuard(Some(self));
        let response = poll_fn(|cx| self.poll_response(cx, number)).await;
        guard.disarm();
        Some(response)
    }

    /// Makes the data of a request the input of the transport. Returns `false` if the request is
    /// not the next one of the session.
    fn accept_request(&self, part: Part) -> bool {
        let mut state = self.lock();
        if part.number <= state.number {
            return false;
        }
        if part.number != state.number + 1 {
            // A request was lost.
            state.abort();
            return false;
        }

        state.number = part.number;
        state.input = part.data;
        state.input_ended = part.is_last;
        state.is_waiting = false;

        wake(state.reader.take());
        // A proxy may still hold an earlier request that the client has dropped.
        wake(state.request_handler.take());
        true
    }

    /// Waits until the response to the request with this number is due, and takes its data.
    fn poll_response(&self, cx: &Context<'_>, number: u64) -> Poll<Part> {
        let mut state = self.lock();
        let was_read = state.input.is_empty() && state.is_waiting;
        let is_outdated = state.number != number;
        let is_output_full = state.output.len() >= MAX_OUTPUT;
        let must_respond = was_read || is_outdated || state.output_ended || is_output_full;
        if !must_respond {
            state.request_handler = Some(cx.waker().clone());
            return Poll::Pending;
        }

        wake(state.writer.take());

        // An outdated request leaves the output for the response to the newer one.
        let data =
            if is_outdated { Bytes::new() } else { std::mem::take(&mut state.output).into() };
        Poll::Ready(Part { number, is_last: state.output_ended, data })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Aborts the session if its request is dropped before the response.
struct AbortGuard<'a>(Option<&'a Session>);

impl AbortGuard<'_> {
    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for AbortGuard<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.0 {
            session.lock().abort();
        }
    }
}

/// The connection for the transport.
pub(crate) struct ServerStream {
    session: Arc<Session>,
    runtime: Arc<dyn Runtime>,
    /// Expires when the client has sent no request for a long time.
    expiry: Pin<Box<dyn Timer>>,
    /// Removes the session from the list.
    on_drop: Option<Box<dyn FnOnce() + Send>>,
}

impl ServerStream {
    pub(crate) fn new(
        session: Arc<Session>,
        runtime: Arc<dyn Runtime>,
        on_drop: impl FnOnce() + Send + 'static,
    ) -> Self {
        let expiry = runtime.timer(runtime.now() + SESSION_TIMEOUT);
        Self { session, runtime, expiry, on_drop: Some(Box::new(on_drop)) }
    }
}

impl Drop for ServerStream {
    fn drop(&mut self) {
        let mut state = self.session.lock();
        state.output_ended = true;
        let handler = state.request_handler.take();
        drop(state);
        wake(handler);

        if let Some(on_drop) = self.on_drop.take() {
            on_drop();
        }
    }
}

impl Stream for ServerStream {}

impl AsyncRead for ServerStream {
    /// Reads the data that the HTTP requests of this session bring, one request at a time.
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Self { session, runtime, expiry, .. } = self.get_mut();
        let mut state = session.lock();
        if state.is_aborted {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        if !state.input.is_empty() {
            let len = state.input.len().min(into.len());
            state.input.copy_to_slice(&mut into[..len]);
            return Poll::Ready(Ok(len));
        }
        if state.input_ended {
            return Poll::Ready(Ok(0));
        }

        // Wait for the next request. The session timeout runs from the first poll without input.
        if !state.is_waiting {
            state.is_waiting = true;
            expiry.as_mut().reset(runtime.now() + SESSION_TIMEOUT);
        }
        state.reader = Some(cx.waker().clone());

        // The handler of the current request delays its response until all input has been read.
        let handler = state.request_handler.take();
        drop(state);
        wake(handler);

        ready!(expiry.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.session.lock();
        if state.is_aborted || state.output_ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        let len = bytes.len().min(MAX_OUTPUT - state.output.len());
        state.output.extend_from_slice(&bytes[..len]);
        if len > 0 || bytes.is_empty() {
            return Poll::Ready(Ok(len));
        }

        // The output is full. Wait until a response has taken it.
        state.writer = Some(cx.waker().clone());
        wake(state.request_handler.take());
        Poll::Pending
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The next response contains the data.
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.session.lock();
        state.output_ended = true;
        wake(state.request_handler.take());
        Poll::Ready(Ok(()))
    }
}

/// Wakes a task, if one is waiting.
fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// The maximum length of the data in one response.
pub(crate) const MAX_OUTPUT: usize = 64 << 10;
/// The time without a request after which a session ends. A client closes idle sessions earlier.
const SESSION_TIMEOUT: Duration = Duration::from_secs(90);

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn new_request_ends_an_earlier_one() {
        let session = Session::default();
        let part = |number| Part { number, is_last: number == 2, data: Bytes::from_static(b"x") };
        let mut first = Box::pin(session.exchange(part(1)));
        assert_eq!(first.as_mut().now_or_never(), None, "the data was not read yet");
        assert_eq!(session.exchange(part(2)).now_or_never(), None);
        assert!(first.now_or_never().is_some());
    }
}
