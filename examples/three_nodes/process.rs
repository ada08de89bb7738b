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
    /// The ends of a channel that carries nothing, and is closed by a crash.
    sender: Sender<()>,
    receiver: Receiver<()>,
}

impl Process {
    pub(crate) fn new(smol: Smol) -> Self {
        let (sender, receiver) = bounded(1);
        Self { smol, sender, receiver }
    }

    /// Drops all tasks wherever they are, and with them their sockets and files.
    pub(crate) fn crash(&self) {
        self.sender.close();
    }
}

impl Runtime for Process {
    fn spawn(&self, task: BoxFuture<'static>) {
        let receiver = self.receiver.clone();
        let crashed = async move { receiver.recv().await.unwrap_or_default() };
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
