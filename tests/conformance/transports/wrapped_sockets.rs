//! The fixture for sockets that wrap the simulated ones.

use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxFuture, Net, Runtime};
use kontiki_conformance::{Fixture, NetFixture, Server, TransportFixture, Violation};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use super::run_in;

/// Runs the cases for sockets, and those for the TCP transport over these sockets.
pub(crate) struct WrappedSockets {
    pub(crate) sim: Sim,
    pub(crate) sockets: Arc<dyn Net>,
    pub(crate) config: TcpConfig,
}

impl Fixture for WrappedSockets {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        run_in(&self.sim, case)
    }
}

impl NetFixture for WrappedSockets {
    fn net(&self) -> Arc<dyn Net> {
        Arc::clone(&self.sockets)
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        self.sim.process(0)
    }
}

#[async_trait]
impl TransportFixture for WrappedSockets {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.sim.process(0)
    }

    async fn server(&self) -> Server {
        let sockets = Arc::clone(&self.sockets);
        let bound = TcpTransport::bind(self.sim.process(0), sockets, "host:0", self.config.clone());
        let transport = bound.await.unwrap();
        Server { address: transport.local_address().to_owned(), transport }
    }

    fn unreachable_address(&self) -> String {
        "nowhere:1".to_owned()
    }

    fn net(&self) -> Option<Arc<dyn Net>> {
        Some(Arc::clone(&self.sockets))
    }
}
