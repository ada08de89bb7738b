use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use smol::Executor;
use smol::net::{TcpListener, TcpStream};
use socket2::SockRef;

use super::async_io::{bind_after_close, detached, timer};
use super::connect::{dial, lookup_host};
use super::net::Adapted;
use super::smol_stream::SmolStream;
use super::socket::{lengthen_queue, set_max_unacknowledged, tune};
use super::{BoxFuture, BoxStream, Listener, Net, Runtime, Stream, Timer};

/// Runs nodes on smol, with its timers, TCP sockets and thread pool.
#[derive(Clone, Debug, Default)]
pub struct Smol {
    /// `None` for the global executor.
    executor: Option<Arc<Executor<'static>>>,
}

impl Smol {
    /// Creates an adapter that runs tasks on smol's global executor.
    ///
    /// The first task starts the executor. The environment variable `SMOL_THREADS` sets the number
    /// of its threads, which defaults to 1.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an adapter that runs tasks on `executor`. The application must run the executor
    /// until the node has stopped, as the example `own_executor` does beside a `LocalExecutor`.
    #[must_use]
    pub fn on(executor: Arc<Executor<'static>>) -> Self {
        Self { executor: Some(executor) }
    }
}

impl Runtime for Smol {
    fn spawn(&self, task: BoxFuture<'static>) {
        match &self.executor {
            Some(executor) => executor.spawn(task).detach(),
            None => smol::spawn(task).detach(),
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the adapter provides the clock")]
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        detached(work, |work| smol::unblock(work).detach())
    }
}

#[async_trait]
impl Net for Smol {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        dial(self, address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = bind_after_close(|| TcpListener::bind(address)).await?;
        lengthen_queue(SockRef::from(&listener));
        Ok(Box::new(SmolListener(listener)))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        lookup_host(self, address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let stream = TcpStream::connect(address).await?;
        tune(SockRef::from(&stream))?;
        Ok(Box::new(Adapted(SmolStream::new(stream))))
    }

    fn connects_to_kernel(&self) -> bool {
        true
    }

    fn needs_host_and_port(&self) -> bool {
        true
    }
}

impl Stream for TcpStream {
    fn set_max_unacknowledged(&self, limit: Duration) {
        set_max_unacknowledged(SockRef::from(self), limit);
    }
}

struct SmolListener(TcpListener);

#[async_trait]
impl Listener for SmolListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, from) = self.0.accept().await?;
        tune(SockRef::from(&stream))?;
        Ok((Box::new(Adapted(SmolStream::new(stream))), from.to_string()))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.0.local_addr()?.to_string())
    }
}
