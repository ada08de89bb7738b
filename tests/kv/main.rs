//! Tests the `/kv` endpoints of `examples/kv` and `examples/three_nodes` on a simulated cluster of
//! three servers.

// Some helpers have users only in the second tier.
#![cfg_attr(not(feature = "slow-tests"), allow(dead_code, unused_imports))]

mod backups;
mod blocking;
mod outcomes;
mod released;
#[cfg(feature = "slow-tests")]
mod released_groups;
mod released_witness;
mod table;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{Config, GroupId, Member, Node, Parts, Raft, typed};
use kontiki_examples::service::{MAX_COMMAND_BYTES, Service};
use kontiki_examples::store::Store;
use kontiki_transport_memory::Network;

/// Three servers. Server 1 is the leader.
pub(crate) struct Cluster {
    pub(crate) process: Arc<SimProcess>,
    pub(crate) network: Network,
    services: Vec<Arc<Service>>,
}

#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: http::HeaderMap,
    pub(crate) body: Bytes,
}

impl TestResponse {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

pub(crate) fn address(n: usize) -> String {
    format!("kv-{n}")
}

impl Cluster {
    async fn start(process: Arc<SimProcess>, election_timeout: Duration) -> Self {
        let network = Network::new(process.clone());
        let mut cluster = Self { process, network, services: Vec::new() };
        for n in 1..=3 {
            let mut config = Config::default().with_election_timeout(election_timeout);
            config.id = Some((n as u64).into());
            config.address = address(n);
            config.max_command_bytes = MAX_COMMAND_BYTES;
            let (state_machine, store) = typed::machine(Store::new());
            let parts = Parts {
                config,
                group: GroupId::default(),
                runtime: cluster.process.clone(),
                transport: cluster.network.endpoint(address(n)),
                log: Box::new(MemoryLogStore::new()),
                snapshots: Arc::new(MemorySnapshotStore::new()),
                state_machine,
            };
            let raft = Raft::start(parts).await.unwrap();
            let members = (1..=3).map(|n| Member::voter((n as u64).into(), address(n)));
            raft.bootstrap(members.collect(), "test").await.unwrap();
            let (allow, config) = (Arc::new(AllowAll::new()), ApiConfig::default());
            let operator = Arc::new(OperatorApi::new(raft.clone(), allow, config));
            cluster.services.push(Arc::new(Service { node: Node::new(raft, store), operator }));
        }
        cluster.process.timer(cluster.process.now() + 4 * election_timeout).await;
        cluster.raft(3).transfer_leadership(1.into()).await.unwrap();
        cluster
    }

    pub(crate) fn raft(&self, n: usize) -> Raft {
        self.services[n - 1].node.raft().clone()
    }

    pub(crate) async fn pause(&self, ms: u64) {
        self.process.timer(self.process.now() + Duration::from_millis(ms)).await;
    }

    pub(crate) async fn request(
        &self,
        n: usize,
        method: &str,
        uri: &str,
        body: impl Into<Body>,
    ) -> TestResponse {
        let request = Request::builder().method(method).uri(uri).body(body.into()).unwrap();
        let (head, body) = self.services[n - 1].handle(request).await.into_parts();
        let body = body.collect(usize::MAX).await.unwrap();
        TestResponse { status: head.status.as_u16(), headers: head.headers, body }
    }
}

/// Runs a test on a new cluster, in virtual time.
pub(crate) fn on_cluster<F: Future<Output = ()> + Send + 'static>(test: fn(Cluster) -> F) {
    on_cluster_with(Config::default().election_timeout, test);
}

/// Like [`on_cluster`]. With a longer election timeout, simulated minutes take less CPU time.
pub(crate) fn on_cluster_with<F: Future<Output = ()> + Send + 'static>(
    election_timeout: Duration,
    test: fn(Cluster) -> F,
) {
    let sim = Sim::new(6);
    let process = sim.process(0);
    let run = async move { test(Cluster::start(process, election_timeout).await).await };
    sim.run_until(Duration::from_secs(600), run).unwrap();
}
