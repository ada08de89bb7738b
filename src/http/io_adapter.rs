//! Lets hyper use the connections of a runtime.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::io::{AsyncRead as _, AsyncWrite as _};
use hyper::rt;

use super::request_clock::RequestClock;
use super::stall_timeout::StallTimeout;
use crate::runtime::BoxStream;

pub(super) struct HyperIo {
    stream: BoxStream,
    buffer: Box<[u8]>,
    /// Limits how long the peer may stop reading. Other limits apply while it sends: the clock for
    /// the header, and [`TimeoutBody`](super::stall_timeout::TimeoutBody) for pauses in the body.
    timeout: StallTimeout,
    side: Side,
}

enum Side {
    /// A server may reject a connection before the request. hyper would discard this response, so
    /// its `unread` bytes stay in the buffer until the request has begun.
    #[cfg(feature = "http-client")]
    Client { has_written: bool, unread: usize },
    /// The clock learns when data arrives.
    Server(RequestClock),
}

impl HyperIo {
    #[cfg(feature = "http-client")]
    pub(super) fn client(stream: BoxStream, timeout: StallTimeout) -> Self {
        let side = Side::Client { has_written: false, unread: 0 };
        Self { stream, buffer: vec![0; READ_BYTES].into(), timeout, side }
    }

    pub(super) fn server(stream: BoxStream, timeout: StallTimeout, clock: RequestClock) -> Self {
        Self { stream, buffer: vec![0; READ_BYTES].into(), timeout, side: Side::Server(clock) }
    }

    pub(super) fn into_stream(self) -> BoxStream {
        self.stream
    }

    /// Polls a write, flush or close under the stall timeout. `bytes` returns how many bytes a
    /// successful operation has transferred.
    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut BoxStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
        bytes: impl FnOnce(&T) -> usize,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(done) = poll(Pin::new(&mut self.stream), cx) {
            self.timeout.record_progress(done.as_ref().map_or(0, bytes));
            return Poll::Ready(done);
        }
        self.timeout.poll_expired(cx).map(Err)
    }

    /// Returns `result`, or `success` if a client has failed to write because the server closed the
    /// connection. The server may have sent the reason, which hyper reads only if the write
    /// succeeds. If the server has sent nothing, the read fails instead.
    fn unless_closed<T>(&self, result: io::Result<T>, success: T) -> io::Result<T> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        let is_client = !matches!(self.side, Side::Server(_));
        match result {
            Err(error) if is_client && matches!(error.kind(), BrokenPipe | ConnectionReset) => {
                Ok(success)
            }
            result => result,
        }
    }
}

impl rt::Read for HyperIo {
    /// Reads from the stream into `buffer`, and copies the bytes to hyper's `destination`.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut destination: rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, buffer, side, .. } = &mut *self;
        let max_len = destination.remaining().min(buffer.len());

        match side {
            #[cfg(feature = "http-client")]
            Side::Client { has_written, unread } => {
                // `unread` counts the bytes at the front of `buffer` that hyper has not got yet.
                if *unread == 0 {
                    *unread = ready!(Pin::new(stream).poll_read(cx, &mut buffer[..max_len]))?;
                }

                // A server may reject a connection before it has received a request. hyper would
                // discard such an early response, so hold it back until the request has begun. No
                // waker is stored: the same task writes the request, and `poll_write` wakes it.
                if *unread > 0 && !*has_written {
                    return Poll::Pending;
                }

                // Hand over as much as fits, and move the rest to the front of the buffer.
                let len = max_len.min(*unread);
                destination.put_slice(&buffer[..len]);
                buffer.copy_within(len..*unread, 0);
                *unread -= len;
            }
            Side::Server(clock) => {
                let len = ready!(Pin::new(stream).poll_read(cx, &mut buffer[..max_len]))?;
                if len > 0 {
                    clock.received();
                }
                destination.put_slice(&buffer[..len]);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl rt::Write for HyperIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        #[cfg(feature = "http-client")]
        if let Side::Client { has_written, unread } = &mut self.side
            && !*has_written
        {
            *has_written = true;
            // `poll_read` has held back an early response until now.
            if *unread > 0 {
                cx.waker().wake_by_ref();
            }
        }

        let write = self.poll_output(cx, |stream, cx| stream.poll_write(cx, bytes), |len| *len);
        write.map(|written| self.unless_closed(written, bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flush = self.poll_output(cx, |stream, cx| stream.poll_flush(cx), |()| 0);
        flush.map(|flushed| self.unless_closed(flushed, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(cx, |stream, cx| stream.poll_close(cx), |()| 0)
    }
}

const READ_BYTES: usize = 16 << 10;
