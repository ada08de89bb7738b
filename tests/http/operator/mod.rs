//! Tests of the operator API on a leader, on a follower, without a leader, and with ACLs.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request};
use kontiki::http::{Body, Handler as _};
use kontiki::operator::{AllowAll, ApiConfig, Authorizer, OperatorApi, TokenList};
use kontiki::runtime::Runtime;
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::typed::{self, State};
use kontiki::{Change, Config, GroupId, LogId, Member, NodeId, Parts, Raft};
use kontiki_transport_memory::Network;

mod agent;
mod autopilot;
mod cases;
mod cleanup;
mod console;
mod crisis;
mod descriptors;
#[cfg(feature = "slow-tests")]
mod disk_faults;
mod forwarding;
#[cfg(feature = "slow-tests")]
mod groups;
#[cfg(feature = "slow-tests")]
mod half_broken;
mod metrics;
mod presentation;
mod probes;
#[cfg(feature = "slow-tests")]
mod stops;
mod wire;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

/// Three voters and a learner. Server 1 leads.
pub(crate) struct Cluster {
    pub(crate) process: Arc<SimProcess>,
    pub(crate) network: Network,
    pub(crate) rafts: Vec<Raft>,
}

pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    pub(crate) content_type: Option<String>,
    pub(crate) headers: http::HeaderMap,
    pub(crate) body: String,
    pub(crate) bytes: bytes::Bytes,
}

pub(crate) fn id(n: u64) -> NodeId {
    NodeId::from(n)
}

pub(crate) fn address(n: u64) -> String {
    format!("10.0.0.{n}:4647")
}

impl Cluster {
    async fn start(sim: &Sim) -> Self {
        let process = sim.process(0);
        let network = Network::new(process.clone());
        let mut cluster = Self { process, network, rafts: Vec::new() };
        let member = |n| Member::voter(id(n), address(n)).with_name(format!("n{n}"));
        for n in 1..=3 {
            let mut config = Config::default();
            config.id = Some(id(n));
            config.name = format!("n{n}");
            config.address = address(n);
            let raft = cluster.start_server(config).await;
            raft.bootstrap((1..=3).map(member).collect(), "example").await.unwrap();
        }
        cluster.pause(4_000).await;
        cluster.rafts[2].transfer_leadership(id(1)).await.unwrap();
        let learner = Change::Add(Member::learner(id(4), address(4)));
        cluster.rafts[0].change_membership(learner).await.unwrap();
        cluster.pause(1_000).await;
        cluster
    }

    /// Starts an uninitialized server.
    pub(crate) async fn add_uninitialized(&mut self) {
        let mut config = Config::default();
        config.address = "10.0.0.44:4647".to_owned();
        self.start_server(config).await;
    }

    async fn start_server(&mut self, config: Config) -> Raft {
        let parts = Parts {
            transport: self.network.endpoint(config.address.clone()),
            config,
            group: GroupId::default(),
            runtime: self.process.clone(),
            log: Box::new(MemoryLogStore::new()),
            snapshots: Arc::new(MemorySnapshotStore::new()),
            state_machine: typed::machine(Nothing).0,
        };
        let raft = Raft::start(parts).await.unwrap();
        self.rafts.push(raft.clone());
        raft
    }

    pub(crate) async fn pause(&self, ms: u64) {
        self.process.timer(self.process.now() + Duration::from_millis(ms)).await;
    }

    pub(crate) async fn request(&self, n: usize, method: &str, uri: &str) -> ApiResponse {
        self.request_as(n, method, uri, Arc::new(AllowAll::new()), &[]).await
    }

    pub(crate) async fn request_as(
        &self,
        n: usize,
        method: &str,
        uri: &str,
        authorizer: Arc<dyn Authorizer>,
        headers: &[(&str, &str)],
    ) -> ApiResponse {
        let api = self.api(n, authorizer, ApiConfig::default());
        let mut request = Request::builder().method(Method::try_from(method).unwrap()).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        response(&api, request.body(Body::empty()).unwrap()).await
    }

    pub(crate) fn api(
        &self,
        n: usize,
        authorizer: Arc<dyn Authorizer>,
        config: ApiConfig,
    ) -> OperatorApi {
        OperatorApi::new(self.rafts[n - 1].clone(), authorizer, config)
    }
}

pub(crate) async fn response(api: &OperatorApi, request: Request<Body>) -> ApiResponse {
    let (head, body) = api.handle(request).await.into_parts();
    // Headers that every response has, and headers that no response has.
    assert_eq!(head.headers["vary"], "Accept-Encoding");
    for name in ["allow", "server", "x-nomad-index", "x-nomad-knownleader", "x-nomad-lastcontact"] {
        assert!(!head.headers.contains_key(name), "{name}");
    }
    let content_type = head.headers.get("content-type");
    let bytes = body.collect(1 << 20).await.unwrap();
    ApiResponse {
        status: head.status.as_u16(),
        content_type: content_type.map(|value| value.to_str().unwrap().to_owned()),
        headers: head.headers,
        body: String::from_utf8_lossy(&bytes).into_owned(),
        bytes,
    }
}

pub(crate) fn get(uri: &str) -> Request<Body> {
    Request::get(uri).body(Body::empty()).unwrap()
}

/// Runs a test with a new cluster in virtual time.
pub(crate) fn with_cluster<F: Future<Output = ()> + Send + 'static>(test: fn(Cluster) -> F) {
    in_sim(|sim| async move { test(Cluster::start(&sim).await).await });
}

fn in_sim<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Sim) -> F) {
    let sim = Sim::new(5);
    sim.run_until(Duration::from_secs(600), test(sim.clone())).unwrap();
}

pub(crate) fn acls() -> Arc<dyn Authorizer> {
    Arc::new(TokenList::new(["management"]))
}
