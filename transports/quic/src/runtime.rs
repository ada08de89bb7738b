//! Lets quinn use the tasks and the timers of the node.

use std::fmt;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::channel::oneshot;
use kontiki::runtime::{BoxFuture, Runtime, Timer};
use quinn::{AsyncTimer, AsyncUdpSocket};

#[derive(Debug)]
pub(crate) struct QuinnRuntime {
    runtime: Arc<dyn Runtime>,
    /// Provides the sockets.
    system: Arc<dyn quinn::Runtime>,
    /// An endpoint and each of its connections keep this runtime as long as their socket.
    _in_use: oneshot::Sender<()>,
}

impl QuinnRuntime {
    /// Also returns a channel that is closed when quinn no longer uses the runtime.
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> io::Result<(Arc<Self>, oneshot::Receiver<()>)> {
        let system = quinn::default_runtime();
        let missing = || io::Error::other("enable the feature runtime-smol, or start within tokio");
        let system = system.ok_or_else(missing)?;

        let (_in_use, unused) = oneshot::channel();
        Ok((Arc::new(Self { runtime, system, _in_use }), unused))
    }
}

impl quinn::Runtime for QuinnRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(QuinnTimer(self.runtime.timer(deadline)))
    }

    fn spawn(&self, task: BoxFuture<'static>) {
        self.runtime.spawn(task);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.system.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.runtime.now()
    }
}

struct QuinnTimer(Pin<Box<dyn Timer>>);

impl fmt::Debug for QuinnTimer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QuinnTimer")
    }
}

impl AsyncTimer for QuinnTimer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        self.0.as_mut().reset(deadline);
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(cx)
    }
}
