//! The responses to requests that do not reach the handler. All have the outcome `not-applied`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use http::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::rt;

use super::io_adapter::HyperIo;
use super::request_clock::RequestClock;
use super::{Body, OUTCOME_HEADER};
use crate::runtime::BoxStream;

/// Returns the response to a request for which the server has no room.
pub(super) fn too_many_connections() -> http::Response<Body> {
    refusal(http::StatusCode::TOO_MANY_REQUESTS, TOO_MANY_CONNECTIONS)
}

pub(super) fn header_too_large() -> http::Response<Body> {
    refusal(http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the header is too large\n")
}

fn refusal(status: http::StatusCode, text: &'static str) -> http::Response<Body> {
    let mut response = http::Response::new(Body::from(text));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    headers.insert(OUTCOME_HEADER, HeaderValue::from_static(NOT_APPLIED));
    response
}

/// Sends [`too_many_connections`] on a connection that has had no request, and closes its output.
pub(super) fn send_too_many_connections(stream: &mut BoxStream) {
    // With a length, the response is complete even if a reset follows it.
    let length = TOO_MANY_CONNECTIONS.len();
    let response = format!(
        "HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nConnection: close\r\n\
         Content-Length: {length}\r\n{OUTCOME_HEADER}: {NOT_APPLIED}\r\n\r\n{TOO_MANY_CONNECTIONS}"
    );

    // The send buffer of a new connection has enough space, so there is no need to wait.
    let _ = stream.write_all(response.as_bytes()).now_or_never();
    let _ = stream.close().now_or_never();
}

/// Drops a connection without waiting for the client. Discards the input that has arrived, because
/// unread input causes a reset, which can destroy the response.
pub(super) fn discard_and_drop(stream: BoxStream) {
    let input = stream.take(MAX_ARRIVED_BYTES);
    let _ = futures::io::copy(input, &mut futures::io::sink()).now_or_never();
}

/// A connection that adds the outcome to hyper's own responses to malformed requests, such as 400
/// and 431. hyper has no setting for their headers.
pub(super) struct OutcomeIo {
    io: HyperIo,
    clock: RequestClock,
    /// Whether hyper has written all of its earlier output.
    is_flushed: bool,
    /// The rest of a response to which the outcome was added. It is the last one of the connection.
    unsent: Vec<u8>,
}

impl OutcomeIo {
    pub(super) fn new(io: HyperIo, clock: RequestClock) -> Self {
        Self { io, clock, is_flushed: true, unsent: Vec::new() }
    }

    pub(super) fn into_stream(self) -> BoxStream {
        self.io.into_stream()
    }
}

impl rt::Read for OutcomeIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        destination: rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, destination)
    }
}

impl rt::Write for OutcomeIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A response of the handler must never get this outcome, or its client could repeat an
        // applied command. Such a response begins while the request is handled, but a slow client
        // may delay its bytes until hyper waits for the next request.
        let is_from_hyper = self.is_flushed && !self.clock.is_handling();
        self.is_flushed = false;

        if is_from_hyper && let Some(response) = with_outcome(bytes) {
            self.unsent = response;
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, is_flushed, unsent, .. } = &mut *self;
        while !unsent.is_empty() {
            let written = ready!(Pin::new(&mut *io).poll_write(cx, unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            unsent.drain(..written);
        }

        *is_flushed = true;
        Pin::new(io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Adds the outcome to a response of hyper. Returns `None` for other bytes.
fn with_outcome(response: &[u8]) -> Option<Vec<u8>> {
    let head = str::from_utf8(response).ok()?.strip_suffix("\r\n\r\n")?;
    // Each response of the handler has a date. This check holds whenever hyper chooses to flush.
    if !head.starts_with("HTTP/1.") || head.contains("\r\ndate: ") {
        return None;
    }
    Some(format!("{head}\r\n{OUTCOME_HEADER}: {NOT_APPLIED}\r\n\r\n").into_bytes())
}

/// The response that Nomad sends to a client with too many connections.
const TOO_MANY_CONNECTIONS: &str =
    "Your IP is issuing too many concurrent connections, please rate limit your calls\n";
const NOT_APPLIED: &str = "not-applied";
/// The maximum input that is discarded without yielding: about the receive buffer of a new socket.
const MAX_ARRIVED_BYTES: u64 = 128 << 10;
