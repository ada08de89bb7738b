//! The transport in virtual time. hyper serves HTTP/2, because a tonic server needs tokio.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::future::select;
use futures::io::{AsyncReadExt as _, copy};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use kontiki::Node;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{BoxFuture, BoxStream, Net, Runtime};
use kontiki::transport::Bind as _;
use kontiki_conformance::{Fixture, Server, TransportFixture, Violation};
use kontiki_transport_grpc::{Grpc, GrpcService};
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use crate::{SECRET, scenario};

pub(crate) fn in_sim<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Sim) -> F) {
    crate::logs::install();
    let sim = Sim::new(1);
    sim.run_until(DAY, test(sim.clone())).unwrap();
}

#[derive(Clone)]
struct Tasks(Arc<SimProcess>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.0.spawn(Box::pin(task));
    }
}

/// Runs a task for each connection to `address`. Returns the actual address.
async fn listen<F>(
    process: &Arc<SimProcess>,
    address: &str,
    task: impl Fn(BoxStream) -> F + Send + 'static,
) -> String
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut listener = process.listen(address).await.unwrap();
    let (address, tasks) = (listener.local_address().unwrap(), Arc::clone(process));
    process.spawn(Box::pin(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tasks.spawn(Box::pin(task(stream)));
        }
    }));
    address
}

/// Serves a gRPC service, and closes connections that make no call within ten seconds.
pub(crate) async fn serve(
    process: &Arc<SimProcess>,
    address: &str,
    service: GrpcService,
) -> String {
    let runtime = Arc::clone(process);
    let connection = move |stream: BoxStream| {
        let (service, has_call) =
            (TowerToHyperService::new(service.clone()), Arc::new(AtomicBool::new(false)));
        let (called, timer) = (Arc::clone(&has_call), runtime.timer(runtime.now() + 10 * SECOND));
        let service = service_fn(move |request| {
            called.store(true, Ordering::Relaxed);
            service.call(request)
        });
        let server = hyper::server::conn::http2::Builder::new(Tasks(Arc::clone(&runtime)));
        let without_call = timer.then(async move |()| {
            if has_call.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
        });
        select(
            server.serve_connection(TokioIo::new(stream.compat()), service),
            Box::pin(without_call),
        )
        .map(drop)
    };
    listen(process, address, connection).await
}

struct InSim {
    sim: Sim,
    count: AtomicU64,
}

impl Fixture for InSim {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        self.sim.run_until(DAY, case).map_err(|error| Violation::new(error.to_string()))
    }
}

#[async_trait]
impl TransportFixture for InSim {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.sim.process(0)
    }

    async fn server(&self) -> Server {
        let (process, grpc) =
            (self.sim.process(self.count.fetch_add(1, Ordering::SeqCst)), Grpc::new(SECRET));
        let address = serve(&process, "host:0", grpc.service()).await;
        let bound = Box::new(grpc.advertise(address)).bind(process.clone(), process).await.unwrap();
        Server { transport: bound.transport, address: bound.address }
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

kontiki_conformance::transport_tests!(InSim { sim: Sim::new(1), count: AtomicU64::new(1) });

#[test]
fn only_a_dead_connection_behind_a_proxy_is_replaced() {
    crate::proxied::check(InSim { sim: Sim::new(1), count: AtomicU64::new(1) });
}

/// Forwards connections to `server`, and ends each one after three seconds.
async fn proxy(process: &Arc<SimProcess>, server: String) -> String {
    let runtime = Arc::clone(process);
    let forward = move |near: BoxStream| {
        let (runtime, server) = (Arc::clone(&runtime), server.clone());
        async move {
            let (near_reads, mut near_writes) = near.split();
            let (far_reads, mut far_writes) = runtime.dial(&server).await.unwrap().split();
            let both = select(copy(near_reads, &mut far_writes), copy(far_reads, &mut near_writes));
            select(both, runtime.timer(runtime.now() + 3 * SECOND)).await;
        }
    };
    listen(process, "proxy:0", forward).await
}

#[cfg(feature = "slow-tests")]
#[test]
fn cluster_works_behind_a_proxy_that_ends_every_call() {
    in_sim(async |sim| {
        let (mut addresses, mut builders) = (Vec::new(), Vec::new());
        for n in 1..=4 {
            let (process, grpc) = (sim.process(n), Grpc::new(SECRET));
            let address =
                proxy(&sim.process(0), serve(&process, "host:0", grpc.service()).await).await;
            builders.push(
                Node::builder(process, Default::default()).transport(grpc.advertise(&address)),
            );
            addresses.push(address);
        }
        scenario::run(&*sim.process(0), &addresses, builders).await;
    });
}

/// A server that is paused, or has lost its power, never closes its calls.
#[cfg(feature = "slow-tests")]
#[test]
fn call_of_a_vanished_server_ends() {
    in_sim(async |sim| {
        let start = async |n: u64| {
            let (process, address) = (sim.process(n), format!("host-{n}:1"));
            let grpc = Grpc::new(SECRET).advertise(&address);
            serve(&process, &address, grpc.service()).await;
            let builder = Node::builder(process, ()).in_memory().transport(grpc);
            builder.cluster(["host-1:1", "host-2:1", "host-3:1"]).start().await.unwrap()
        };
        let nodes = [start(1).await, start(2).await, start(3).await];
        nodes[0].ready(MINUTE).await.unwrap();
        let pause = |time| sim.process(0).timer(sim.process(0).now() + time);
        let silent_calls = || crate::logs::take_lines().matches("the peer is silent").count();
        pause(10 * MINUTE).await;
        assert_eq!(silent_calls(), 0, "calls with heartbeats stay open");
        let leader = (1..).zip(&nodes).find(|(_, node)| node.status().can_serve).unwrap().0;
        sim.pause(leader);
        pause(5 * MINUTE).await;
        assert_eq!(silent_calls(), 2, "both followers end the call of the leader");
    });
}

const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);
