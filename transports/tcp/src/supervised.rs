//! Turns each panic of an application's sockets into an error of that call.
//!
//! The tasks that dial and accept last as long as the transport. If a panic ended one, this server
//! would never reach that peer again, or stay deaf, although it keeps running.

use std::any::Any;
use std::io::{self, IoSlice};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Stream};

/// Awaits a call of the application. A panic is logged, and becomes an error. Not part of the API.
#[doc(hidden)]
pub async fn supervise<T>(call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|panic| Err(report(&*panic)))
}

/// Wraps sockets, a listener or a connection.
#[derive(Debug)]
pub(crate) struct Supervised<T>(pub(crate) T);

#[async_trait]
impl Net for Supervised<Arc<dyn Net>> {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        supervise(async { self.0.dial(address).await }).await.map(wrap)
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = supervise(async { self.0.listen(address).await }).await?;
        Ok(Box::new(Supervised(listener)))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        supervise(async { self.0.lookup(address).await }).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        supervise(async { self.0.connect(address).await }).await.map(wrap)
    }

    async fn handshake(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        supervise(async { self.0.handshake(address, stream).await }).await.map(wrap)
    }

    fn connects_to_kernel(&self) -> bool {
        self.0.connects_to_kernel()
    }

    fn authenticates_peers(&self) -> bool {
        self.0.authenticates_peers()
    }

    fn needs_host_and_port(&self) -> bool {
        self.0.needs_host_and_port()
    }
}

#[async_trait]
impl Listener for Supervised<Box<dyn Listener>> {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, from) = supervise(async { self.0.accept().await }).await?;
        Ok((wrap(stream), from))
    }

    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        let handshake = call(|| self.0.handshake(stream));
        Box::pin(async move { supervise(handshake?).await.map(wrap) })
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }

    fn closed(&self) -> BoxFuture<'static> {
        self.0.closed()
    }
}

impl Stream for Supervised<BoxStream> {
    fn peer_name(&self) -> Option<&str> {
        // A panic must not become `None`, which would skip the check of the name.
        call(|| self.0.peer_name()).unwrap_or(Some(""))
    }

    fn set_max_unacknowledged(&self, limit: Duration) {
        let _ = call(|| self.0.set_max_unacknowledged(limit));
    }
}

impl AsyncRead for Supervised<BoxStream> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        call(|| Pin::new(&mut self.0).poll_read(cx, into))?
    }
}

impl AsyncWrite for Supervised<BoxStream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        call(|| Pin::new(&mut self.0).poll_write(cx, bytes))?
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        call(|| Pin::new(&mut self.0).poll_write_vectored(cx, parts))?
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        call(|| Pin::new(&mut self.0).poll_flush(cx))?
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        call(|| Pin::new(&mut self.0).poll_close(cx))?
    }
}

fn wrap(stream: BoxStream) -> BoxStream {
    Box::new(Supervised(stream))
}

fn call<T>(function: impl FnOnce() -> T) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(function)).map_err(|panic| report(&*panic))
}

fn report(panic: &(dyn Any + Send)) -> io::Error {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let text = formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic");
    tracing::error!(panic = text, "the transport has panicked; it counts as a failed connection");
    io::Error::other(format!("the transport has panicked: {text}"))
}
