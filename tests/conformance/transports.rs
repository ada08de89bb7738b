//! Transports. On real sockets, the cases wait for timeouts, so these runs are in the second tier.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{AsyncStd, BoxFuture, Net, Runtime, Smol, Tokio};
use kontiki_conformance::{
    self as conformance, Fixture, Server, TestRuntime, TransportFixture, Violation,
};
use kontiki_transport_memory::{Faults, Network};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

mod http;
#[path = "../../examples/custom_transport/local_network.rs"]
mod local_network;
mod messages;
mod proxied;
#[cfg(feature = "slow-tests")]
mod quic;
mod sockets;
mod wrapped_sockets;

pub(crate) use self::wrapped_sockets::WrappedSockets;

pub(crate) fn run_in(sim: &Sim, case: BoxFuture<'static>) -> Result<(), Violation> {
    let day = Duration::from_secs(86_400);
    sim.run_until(day, case).map_err(|error| Violation::new(error.to_string()))
}

mod memory {
    use super::*;

    struct InMemory {
        sim: Sim,
        network: Network,
        count: AtomicU64,
    }

    fn fixture(seed: u64, delay: Duration) -> InMemory {
        let sim = Sim::new(seed);
        let network = Network::new(sim.process(0));
        network.set_faults(Faults { delay: Duration::ZERO..delay, ..Faults::default() });
        InMemory { sim, network, count: AtomicU64::new(0) }
    }

    impl Fixture for InMemory {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            run_in(&self.sim, case)
        }
    }

    #[async_trait]
    impl TransportFixture for InMemory {
        fn runtime(&self) -> Arc<dyn Runtime> {
            self.sim.process(0)
        }

        async fn server(&self) -> Server {
            let address = format!("server-{}", self.count.fetch_add(1, Ordering::SeqCst));
            Server { transport: self.network.endpoint(&address), address }
        }

        fn unreachable_address(&self) -> String {
            "nowhere".to_owned()
        }
    }

    mod without_delay {
        kontiki_conformance::transport_tests!(super::fixture(1, std::time::Duration::ZERO));
    }

    mod with_delay {
        kontiki_conformance::transport_tests!(super::fixture(
            2,
            std::time::Duration::from_millis(9)
        ));
    }
}

mod tcp_in_the_simulator {
    use super::*;

    pub(super) struct SimFixture {
        sim: Sim,
        count: AtomicU64,
    }

    pub(super) fn fixture(seed: u64) -> SimFixture {
        SimFixture { sim: Sim::new(seed), count: AtomicU64::new(1) }
    }

    impl Fixture for SimFixture {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            run_in(&self.sim, case)
        }
    }

    #[async_trait]
    impl TransportFixture for SimFixture {
        fn runtime(&self) -> Arc<dyn Runtime> {
            self.sim.process(0)
        }

        async fn server(&self) -> Server {
            let process = self.sim.process(self.count.fetch_add(1, Ordering::SeqCst));
            bind(process, "host:0", TcpConfig::default()).await
        }

        fn unreachable_address(&self) -> String {
            "nowhere:1".to_owned()
        }

        fn net(&self) -> Option<Arc<dyn Net>> {
            Some(self.sim.process(0))
        }

        fn listen_address(&self) -> String {
            "between:0".to_owned()
        }
    }

    kontiki_conformance::transport_tests!(fixture(1));

    #[test]
    fn only_a_dead_connection_behind_a_proxy_is_replaced() {
        proxied::check(fixture(1));
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn all_cases_pass_with_three_seeds() {
        for seed in 2..5 {
            for case in conformance::transport::CASES {
                let fixture: Arc<dyn TransportFixture> = Arc::new(fixture(seed));
                conformance::run_case(conformance::transport::CASES, case.name(), fixture);
            }
        }
    }
}

/// A transport on the executor and the sockets of a real runtime.
struct Real {
    runtime: TestRuntime,
    bind: fn(&Self) -> BoxFuture<'_, Server>,
    /// Whether the transport uses only the sockets of the runtime.
    uses_net: bool,
    http_servers: Mutex<Vec<kontiki::http::Server>>,
    _owner: Option<::tokio::runtime::Runtime>,
}

impl Real {
    /// Returns a fixture for TCP.
    fn on(adapter: impl Runtime + Net) -> Self {
        Self {
            runtime: TestRuntime::new(adapter),
            bind: |real| Box::pin(bind(Arc::new(real.runtime.clone()), ANY, short_timeouts())),
            uses_net: true,
            http_servers: Mutex::default(),
            _owner: None,
        }
    }

    fn on_tokio() -> Self {
        let owner = ::tokio::runtime::Runtime::new().unwrap();
        let fixture = Self::on(Tokio::new(owner.handle().clone()));
        Self { _owner: Some(owner), ..fixture }
    }
}

impl Fixture for Real {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        conformance::block_on(self.runtime.run(case))
    }
}

#[async_trait]
impl TransportFixture for Real {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(self.runtime.clone())
    }

    async fn server(&self) -> Server {
        (self.bind)(self).await
    }

    fn unreachable_address(&self) -> String {
        // The discard port, which is below the range of ephemeral ports and usually unused.
        "127.0.0.1:9".to_owned()
    }

    fn net(&self) -> Option<Arc<dyn Net>> {
        self.uses_net.then(|| Arc::new(self.runtime.clone()) as _)
    }
}

/// Real sockets, which are slower and less deterministic.
#[cfg(feature = "slow-tests")]
mod tcp_on_real_sockets {
    use super::*;

    mod smol {
        use super::*;
        kontiki_conformance::transport_tests!(Real::on(Smol::new()));
    }

    mod async_std {
        use super::*;
        kontiki_conformance::transport_tests!(Real::on(AsyncStd::new()));
    }

    mod smol_with_tls {
        use super::*;
        use crate::tls::Secure;
        kontiki_conformance::transport_tests!(Real::on(Secure::new(Smol::new())));
    }

    mod tokio {
        use super::*;
        kontiki_conformance::transport_tests!(Real::on_tokio());
    }
}

/// The example `custom_transport`.
mod custom {
    use super::*;

    struct Custom {
        runtime: TestRuntime,
        network: local_network::LocalNetwork,
        count: AtomicU64,
    }

    fn fixture() -> Custom {
        let runtime = TestRuntime::fast_forward(Smol::new());
        Custom { runtime, network: local_network::LocalNetwork::new(), count: AtomicU64::new(0) }
    }

    impl Fixture for Custom {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            conformance::block_on(self.runtime.run(case))
        }
    }

    #[async_trait]
    impl TransportFixture for Custom {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(self.runtime.clone())
        }

        async fn server(&self) -> Server {
            let address = format!("server-{}", self.count.fetch_add(1, Ordering::SeqCst));
            Server { transport: self.network.transport(&address), address }
        }

        fn unreachable_address(&self) -> String {
            "nowhere".to_owned()
        }
    }

    kontiki_conformance::transport_tests!(fixture());
}

/// The cases wait for these timeouts at the speed of real time.
fn short_timeouts() -> TcpConfig {
    TcpConfig {
        handshake_timeout: Duration::from_millis(500),
        stall_timeout: Duration::from_millis(500),
        snapshot_ack_timeout: Duration::from_secs(5),
        ..TcpConfig::default()
    }
}

async fn bind<T: Runtime + Net>(adapter: Arc<T>, address: &str, config: TcpConfig) -> Server {
    let net = Arc::<T>::clone(&adapter);
    let transport = TcpTransport::bind(adapter, net, address, config).await.unwrap();
    Server { address: transport.local_address().to_owned(), transport }
}

const ANY: &str = "127.0.0.1:0";
