use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use async_std::net::{TcpListener, TcpStream};
use async_std::task;
use async_trait::async_trait;
use futures::io::{AsyncRead, AsyncWrite};
use socket2::SockRef;

use super::async_io::{bind_after_close, detached, timer};
use super::connect::{dial, lookup_host};
use super::net::{Adapted, StreamAdapter};
use super::socket::{lengthen_queue, set_max_unacknowledged, tune};
use super::{BoxFuture, BoxStream, Listener, Net, Runtime, Timer};

/// Runs nodes on async-std, with its global executor, timers, TCP sockets and thread pool.
///
/// Intended for existing applications. async-std was discontinued in 2025 (RUSTSEC-2025-0052), and
/// its authors recommend smol for new ones.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct AsyncStd;

impl AsyncStd {
    /// Creates the adapter.
    pub fn new() -> Self {
        Self
    }
}

impl Runtime for AsyncStd {
    fn spawn(&self, task: BoxFuture<'static>) {
        // Dropping the handle does not cancel the task.
        drop(task::spawn(task));
    }

    #[expect(clippy::disallowed_methods, reason = "the adapter provides the clock")]
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        // The timers of async-std cannot be reset.
        timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        detached(work, |work| drop(task::spawn_blocking(work)))
    }
}

#[async_trait]
impl Net for AsyncStd {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        dial(self, address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = bind_after_close(|| TcpListener::bind(address)).await?;
        lengthen_queue(SockRef::from(&listener));
        Ok(Box::new(AsyncStdListener(listener)))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        lookup_host(self, address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let stream = TcpStream::connect(address).await?;
        tune(SockRef::from(&stream))?;
        Ok(Box::new(Adapted(AsyncStdStream(stream))))
    }

    fn connects_to_kernel(&self) -> bool {
        true
    }

    fn needs_host_and_port(&self) -> bool {
        true
    }
}

struct AsyncStdListener(TcpListener);

#[async_trait]
impl Listener for AsyncStdListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, from) = self.0.accept().await?;
        tune(SockRef::from(&stream))?;
        Ok((Box::new(Adapted(AsyncStdStream(stream))), from.to_string()))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.0.local_addr()?.to_string())
    }
}

/// Closes the writing direction of a stream. async-std only flushes it, so the peer would never see
/// the end.
struct AsyncStdStream(TcpStream);

impl StreamAdapter for AsyncStdStream {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)> {
        Pin::new(&mut self.0)
    }

    fn set_max_unacknowledged(&self, limit: Duration) {
        set_max_unacknowledged(SockRef::from(&self.0), limit);
    }

    fn poll_close(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0.shutdown(Shutdown::Write) {
            // The peer has already closed the connection.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
            ended => Poll::Ready(ended),
        }
    }
}
