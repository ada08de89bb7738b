//! Each server has an HTTP server for the requests of the others.

use kontiki::http::{self as server, ServerConfig};
use kontiki::transport::Bind as _;
use kontiki_transport_http::Http;

use super::*;

async fn start<T: Runtime + Net>(
    adapter: Arc<T>,
    listen: &str,
    config: TcpConfig,
) -> (server::Server, Server) {
    let timeouts = ServerConfig {
        header_timeout: config.handshake_timeout,
        stall_timeout: config.stall_timeout,
        ..ServerConfig::default()
    };
    let (http, net) = (Http::new("a secret of the servers"), Arc::<T>::clone(&adapter));
    let bound = server::Server::bind(adapter.clone(), net, listen, http.handler(), timeouts);
    let server = bound.await.unwrap().idle_timeout(config.handshake_timeout);
    let http = http.advertise(server.local_address()).config(config);
    let bound = Box::new(http).bind(adapter.clone(), adapter).await.unwrap();
    (server, Server { transport: bound.transport, address: bound.address })
}

struct InSim {
    sim: Sim,
    servers: Mutex<Vec<server::Server>>,
    count: AtomicU64,
}

impl Fixture for InSim {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        run_in(&self.sim, case)
    }
}

#[async_trait]
impl TransportFixture for InSim {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.sim.process(0)
    }

    async fn server(&self) -> Server {
        let process = self.sim.process(self.count.fetch_add(1, Ordering::SeqCst));
        let (http, server) = start(process, "host:0", TcpConfig::default()).await;
        self.servers.lock().unwrap().push(http);
        server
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

mod in_the_simulator {
    use super::*;

    fn fixture() -> InSim {
        InSim { sim: Sim::new(1), servers: Mutex::default(), count: AtomicU64::new(1) }
    }

    kontiki_conformance::transport_tests!(fixture());
}

fn with_http(real: Real) -> Real {
    fn bind(real: &Real) -> BoxFuture<'_, Server> {
        Box::pin(async {
            let (http, server) = start(Arc::new(real.runtime.clone()), ANY, short_timeouts()).await;
            real.http_servers.lock().unwrap().push(http);
            server
        })
    }
    Real { bind, ..real }
}

#[cfg(feature = "slow-tests")]
mod smol {
    use super::*;
    kontiki_conformance::transport_tests!(with_http(Real::on(Smol::new())));
}

#[cfg(feature = "slow-tests")]
mod async_std {
    use super::*;
    kontiki_conformance::transport_tests!(with_http(Real::on(AsyncStd::new())));
}

#[cfg(feature = "slow-tests")]
mod tokio {
    use super::*;
    kontiki_conformance::transport_tests!(with_http(Real::on_tokio()));
}

#[test]
fn only_a_dead_connection_behind_a_proxy_is_replaced() {
    proxied::check(InSim { sim: Sim::new(1), servers: Mutex::default(), count: AtomicU64::new(1) });
}
