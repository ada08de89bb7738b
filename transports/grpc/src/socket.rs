//! Lets a channel of tonic use a socket of the node's runtime.

use std::future::{Ready, ready};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::io::{AsyncRead as _, AsyncWrite as _};
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use kontiki::runtime::BoxStream;
use tower_service::Service;

/// A connector that returns one socket. The transport decides when to connect again.
pub(crate) struct Connected(Option<Socket>);

impl Connected {
    pub(crate) fn new(stream: BoxStream) -> Self {
        Self(Some(Socket { stream, buffer: vec![0; READ_BYTES] }))
    }
}

impl Service<Uri> for Connected {
    type Response = Socket;
    type Error = io::Error;
    type Future = Ready<io::Result<Socket>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(self.0.take().ok_or_else(|| io::ErrorKind::ConnectionAborted.into()))
    }
}

pub(crate) struct Socket {
    stream: BoxStream,
    /// The buffer of hyper is uninitialized, so safe code cannot read into it.
    buffer: Vec<u8>,
}

impl Read for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut into: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, buffer } = self.get_mut();
        let buffer = &mut buffer[..into.remaining().min(READ_BYTES)];
        let read = ready!(Pin::new(stream).poll_read(cx, buffer))?;
        into.put_slice(&buffer[..read]);
        Poll::Ready(Ok(()))
    }
}

impl Write for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

/// The end that has made a call receives only short responses.
const READ_BYTES: usize = 4 << 10;
