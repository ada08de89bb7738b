//! Turns a connection that carries messages into one that carries bytes.

use std::io::{self, IoSlice};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use futures::io::{AsyncRead, AsyncWrite};
use futures::{Sink, Stream};
use kontiki::BoxError;
use kontiki::runtime::{BoxStream, boxed_stream};

/// Converts a connection that carries messages in order, such as a WebSocket or a streaming call of
/// an RPC framework. Return the result from a [`Net`](kontiki::runtime::Net).
///
/// Written bytes are collected until a flush, in messages of at most 64 KiB. An empty message ends
/// one direction, so the connection itself need not support this. Both ends must use this function,
/// and `connection` must return only messages that the other end has sent: filter out pings.
///
/// Two tasks may read and write at the same time, so `connection` must wake each of them. It
/// should reject messages of more than 64 KiB, which only unknown hosts send. The result ignores
/// [`set_max_unacknowledged`](kontiki::runtime::Stream::set_max_unacknowledged), so call that on a
/// socket that you have dialed, before you wrap it.
pub fn message_stream<M, E>(
    connection: impl Stream<Item = Result<M, E>> + Sink<M, Error = E> + Send + 'static,
) -> BoxStream
where
    M: From<Bytes> + Into<Bytes> + 'static,
    E: Into<BoxError>,
{
    boxed_stream(MessageStream {
        connection: Box::pin(connection),
        input: Bytes::new(),
        has_input_ended: false,
        output: BytesMut::new(),
        has_output_ended: false,
        message: PhantomData,
    })
}

struct MessageStream<C: Sink<M, Error: Into<BoxError>>, M: From<Bytes>> {
    connection: Pin<Box<C>>,
    /// The rest of the last message.
    input: Bytes,
    has_input_ended: bool,
    /// The beginning of the next message.
    output: BytesMut,
    has_output_ended: bool,
    message: PhantomData<fn(M)>,
}

impl<C: Sink<M, Error: Into<BoxError>>, M: From<Bytes>> MessageStream<C, M> {
    /// Passes the collected bytes to the connection as one message, even if there are none.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.connection.as_mut().poll_ready(cx)).map_err(failure)?;
        let message = M::from(self.output.split().freeze());
        Poll::Ready(self.connection.as_mut().start_send(message).map_err(failure))
    }
}

/// Tries once to end the output. The peer then reads the end of the stream, as with TCP, where a
/// WebSocket would report an error.
impl<C: Sink<M, Error: Into<BoxError>>, M: From<Bytes>> Drop for MessageStream<C, M> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = Pin::new(self).poll_close(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl<C, M, E> AsyncRead for MessageStream<C, M>
where
    C: Stream<Item = Result<M, E>> + Sink<M, Error = E>,
    M: From<Bytes> + Into<Bytes>,
    E: Into<BoxError>,
{
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.input.is_empty() && !self.has_input_ended {
            self.input = match ready!(self.connection.as_mut().poll_next(cx)) {
                Some(message) => message.map_err(failure)?.into(),
                None => Bytes::new(),
            };
            self.has_input_ended = self.input.is_empty();
        }

        let len = self.input.len().min(into.len());
        self.input.copy_to_slice(&mut into[..len]);
        Poll::Ready(Ok(len))
    }
}

impl<C: Sink<M, Error: Into<BoxError>>, M: From<Bytes>> AsyncWrite for MessageStream<C, M> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.has_output_ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if self.output.len() == MAX_MESSAGE_BYTES {
            ready!(self.poll_send(cx))?;
        }

        // Append as much as fits into the current message.
        let offered: usize = parts.iter().map(|part| part.len()).sum();
        let len = offered.min(MAX_MESSAGE_BYTES - self.output.len());
        self.output.reserve(len);
        let mut left = len;
        for part in parts {
            let part = &part[..part.len().min(left)];
            self.output.extend_from_slice(part);
            left -= part.len();
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.output.is_empty() {
            ready!(self.poll_send(cx))?;
        }
        self.connection.as_mut().poll_flush(cx).map_err(failure)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Send the collected bytes, if any, and then the empty message that marks the end.
        while !self.has_output_ended {
            let is_last = self.output.is_empty();
            ready!(self.poll_send(cx))?;
            self.has_output_ended = is_last;
        }
        self.poll_flush(cx)
    }
}

/// Converts an error of the connection. An I/O error keeps its kind.
fn failure(error: impl Into<BoxError>) -> io::Error {
    match error.into().downcast::<io::Error>() {
        Ok(error) => *error,
        Err(error) => io::Error::other(error),
    }
}

const MAX_MESSAGE_BYTES: usize = 64 << 10;
