//! No cluster starts open, empty or split.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use async_trait::async_trait;
use kontiki::host::Kind;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{BoxFuture, BoxStream, Files, Listener, Net, Runtime, Timer};
use kontiki::storage::FileStoreConfig;
use kontiki::{Builder, Chain, Node};
use kontiki_transport_tcp::Tcp;

use crate::harness::Journal;
use crate::machines::Machines;

mod addresses;
mod decision;
mod permit;
mod shutdown;
mod single_server;
mod transports;

type Server = Node<Journal>;

impl Machines {
    /// Ends the process on machine `n`, and returns a runtime to which all rules apply.
    fn like_real(&self, n: u64) -> LikeReal {
        self.sim.exit(n);
        LikeReal(self.sim.process(n))
    }

    /// Returns the builder of a server beyond loopback, with a secret and without a cluster.
    fn protected(&self, n: u64) -> Builder<Server> {
        let builder = Node::builder(self.like_real(n), Journal::default());
        builder.data_dir("data").store_config(STORE).transport(protected_tcp(n))
    }
}

fn journals() -> Kind {
    Kind::new("journal", |_| Journal::default())
}

fn protected_tcp(n: u64) -> Tcp {
    Tcp::listen(host(n)).secret(SECRET)
}

fn host(n: u64) -> String {
    format!("host-{n}:1")
}

/// Returns why a server does not start.
async fn refusal(builder: Builder<Server>) -> String {
    Chain(&builder.start().await.unwrap_err()).to_string()
}

async fn write(node: &Server, line: &str) {
    node.propose(&line.to_owned()).await.unwrap();
}

async fn lines(node: &Server) -> Vec<String> {
    node.read(|journal| journal.0.clone()).await.unwrap()
}

/// A simulated machine that kontiki takes for a real one.
#[derive(Debug)]
struct LikeReal(Arc<SimProcess>);

impl Runtime for LikeReal {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.0.spawn(task);
    }

    fn now(&self) -> Instant {
        self.0.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        self.0.timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.0.spawn_blocking(work)
    }

    fn wall_clock(&self) -> SystemTime {
        self.0.wall_clock()
    }

    fn random(&self) -> u64 {
        self.0.random()
    }

    fn directory(&self, path: &Path) -> io::Result<Arc<dyn Files>> {
        self.0.directory(path)
    }
}

#[async_trait]
impl Net for LikeReal {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.0.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }
}

const SECRET: &str = "the secret of the servers";
const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 64 << 10 };
