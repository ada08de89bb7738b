use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::time::Instant;

use async_trait::async_trait;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::time::{Sleep, sleep_until};

use super::connect::{dial, lookup_host};
use super::socket::{lengthen_queue, tune};
use super::tokio_stream::TokioStream;
use super::{BoxFuture, BoxStream, Listener, Net, Runtime, Timer};

/// Runs nodes on a tokio runtime, with its tasks, timers, TCP sockets and blocking threads.
///
/// The runtime must have timers and I/O enabled (`enable_all`), and the application must keep it
/// running. The adapter can be used from any thread, including threads outside the runtime. It uses
/// tokio's clock, so tests can pause the time.
///
/// Snapshots and the lookup of host names need a blocking thread for a moment. They wait without a
/// message while the application occupies all of them (`max_blocking_threads`, 512 by default).
#[derive(Clone, Debug)]
pub struct Tokio(Handle);

impl Tokio {
    /// Creates an adapter for the runtime of `handle`.
    pub fn new(handle: Handle) -> Self {
        Self(handle)
    }

    /// Creates an adapter for the runtime that executes the current task.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime, like [`Handle::current`].
    #[must_use]
    pub fn current() -> Self {
        Self(Handle::current())
    }
}

impl Runtime for Tokio {
    fn spawn(&self, task: BoxFuture<'static>) {
        // Dropping the handle does not cancel the task.
        drop(self.0.spawn(task));
    }

    fn now(&self) -> Instant {
        let _guard = self.0.enter();
        tokio::time::Instant::now().into_std()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        let _guard = self.0.enter();
        Box::pin(sleep_until(deadline.into()))
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        let job = self.0.spawn_blocking(work);
        Box::pin(async move {
            // The runtime reports a panic, which also ends the work.
            let _ = job.await;
        })
    }
}

#[async_trait]
impl Net for Tokio {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        dial(self, address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = self.inside(TcpListener::bind(address)).await?;
        lengthen_queue(SockRef::from(&listener));
        Ok(Box::new(TokioListener { runtime: self.clone(), listener }))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        lookup_host(self, address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        let stream = self.inside(TcpStream::connect(address)).await?;
        tune(SockRef::from(&stream))?;
        Ok(Box::new(TokioStream(stream)))
    }

    fn connects_to_kernel(&self) -> bool {
        true
    }

    fn needs_host_and_port(&self) -> bool {
        true
    }
}

impl Tokio {
    /// Polls a future within the context of the runtime, because a new socket registers with the
    /// current runtime.
    async fn inside<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let poll = poll_fn(|cx| {
            let _guard = self.0.enter();
            future.as_mut().poll(cx)
        });
        poll.await
    }
}

struct TokioListener {
    runtime: Tokio,
    listener: TcpListener,
}

#[async_trait]
impl Listener for TokioListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, from) = self.runtime.inside(self.listener.accept()).await?;
        tune(SockRef::from(&stream))?;
        Ok((Box::new(TokioStream(stream)), from.to_string()))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.listener.local_addr()?.to_string())
    }
}

impl Timer for Sleep {
    fn reset(self: Pin<&mut Self>, deadline: Instant) {
        Self::reset(self, deadline.into());
    }
}
