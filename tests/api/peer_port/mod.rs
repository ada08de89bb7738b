//! No cluster starts open, empty or split.

use kontiki::host::Kind;
use kontiki::storage::FileStoreConfig;
use kontiki::{Builder, Chain, Node};
use kontiki_transport_tcp::Tcp;

use crate::harness::Journal;
use crate::like_real::LikeReal;
use crate::machines::Machines;

mod addresses;
mod decision;
mod permit;
#[cfg(feature = "slow-tests")]
mod shutdown;
mod single_server;
mod transports;

type Server = Node<Journal>;

impl Machines {
    /// Ends the process on machine `n`, and returns a runtime to which all rules apply.
    fn like_real(&self, n: u64) -> LikeReal {
        self.sim.exit(n);
        LikeReal::new(self.sim.process(n))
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

const SECRET: &str = "the secret of the servers";
const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 64 << 10 };
