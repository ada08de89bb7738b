//! A runtime whose tasks can all end at once. The demo crashes a node with it, because its nodes
//! share one real process. An application uses `Smol` directly.

use std::io;
use std::pin::Pin;
use std::time::Instant;

use async_trait::async_trait;
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Runtime, Smol, Timer};
use smol::channel::{Receiver, Sender, bounded};

#[derive(Clone, Debug)]
pub(crate) struct Process {
    smol: Smol,
    /// Carries nothing, and is closed by a crash.
    alive: (Sender<()>, Receiver<()>),
}

impl Process {
    pub(crate) fn new() -> Self {
        Self { smol: Smol::new(), alive: bounded(1) }
    }

    /// Drops all tasks wherever they are, and with them their sockets and files.
    pub(crate) fn crash(&self) {
        self.alive.0.close();
    }
}

impl Runtime for Process {
    fn spawn(&self, task: BoxFuture<'static>) {
        let alive = self.alive.1.clone();
        let crashed = async move { alive.recv().await.unwrap_or_default() };
        self.smol.spawn(Box::pin(smol::future::or(crashed, task)));
    }

    fn now(&self) -> Instant {
        self.smol.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        self.smol.timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.smol.spawn_blocking(work)
    }
}

#[async_trait]
impl Net for Process {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.smol.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.smol.listen(address).await
    }
}
