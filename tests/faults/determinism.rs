//! The same seed produces the same trace in every process. The simulator runs the complete
//! production stack: TCP transport, segmented log and HTTP server.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::http::{Body, Handler, Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{BoxFuture, Net, Runtime, Timer};
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::typed::{self, Node, State};
use kontiki::{Config, GroupId, LogId, Member, NodeId, Parts, Raft};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Sum(u64);

impl State for Sum {
    type Command = u64;
    type Response = u64;
    fn apply(&mut self, _: LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

/// A runtime with the default source of randomness instead of the simulator's seeded one. A test
/// uses it to check that a single unseeded source changes the trace.
#[derive(Debug)]
struct UnseededRuntime(Arc<SimProcess>);

impl Runtime for UnseededRuntime {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.0.spawn(task);
    }
    fn now(&self) -> std::time::Instant {
        self.0.now()
    }
    fn timer(&self, deadline: std::time::Instant) -> std::pin::Pin<Box<dyn Timer>> {
        self.0.timer(deadline)
    }
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.0.spawn_blocking(work)
    }
}

struct Service(OperatorApi, Node<Sum>);

#[async_trait]
impl Handler for Service {
    async fn handle(&self, request: http::Request<Body>) -> http::Response<Body> {
        if request.method() == http::Method::POST && request.uri().path() == "/add" {
            let sum = self.1.propose(&1).await;
            return http::Response::new(Body::from(format!("{sum:?}")));
        }
        self.0.handle(request).await
    }
}

async fn serve(process: Arc<SimProcess>, runtime: Arc<dyn Runtime>) {
    let n = process.id();
    let (peer, http) = (format!("host-{n}:4647"), format!("host-{n}:4646"));
    let mut segments = FileStoreConfig::default();
    segments.segment_bytes = 8_192;
    let log = FileLogStore::open(process.files("log"), segments).await.unwrap();
    let snapshots = FileSnapshotStore::open(process.files("snapshots")).await.unwrap();
    let tcp = TcpConfig { trust_network: true, ..TcpConfig::default() };
    let bound = TcpTransport::bind(runtime.clone(), process.clone(), &peer, tcp);
    let mut config = Config::default();
    config.id = Some(NodeId::from(n));
    config.address = peer.clone();
    config.snapshot_after_entries = 50;
    config.trailing_entries = 10;
    config.min_snapshot_interval = Duration::ZERO;
    let (state_machine, sum) = typed::machine(Sum::default());
    let parts = Parts {
        config,
        group: GroupId::default(),
        runtime: runtime.clone(),
        transport: bound.await.unwrap(),
        log: Box::new(log),
        snapshots: Arc::new(snapshots),
        state_machine,
    };
    let raft = Raft::start(parts).await.unwrap();
    let members = (1..=3)
        .map(|n| Member::voter(n.into(), format!("host-{n}:4647")).with_name(format!("n{n}")));
    if raft.status().cluster.is_nil() {
        raft.bootstrap(members.collect(), "test").await.unwrap();
    }
    let allow = Arc::new(AllowAll::new());
    let api = OperatorApi::new(raft.clone(), allow, ApiConfig::default());
    let handler = Arc::new(Service(api, Node::new(raft, sum)));
    let server = Server::bind(runtime, process, &http, handler, ServerConfig::default());
    let _server = server.await.unwrap();
    std::future::pending::<()>().await;
}

async fn request(client: &SimProcess, n: u64, line: &str) -> std::io::Result<String> {
    let mut stream = client.dial(&format!("host-{n}:4646")).await?;
    let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Runs three servers for 50 seconds, with a crash, a restart and a partition. Returns the hash of
/// the trace.
fn run(seed: u64, unseeded: bool) -> u64 {
    let sim = Sim::new(seed);
    let start = |n: u64| {
        let process = sim.process(n);
        let runtime: Arc<dyn Runtime> =
            if unseeded { Arc::new(UnseededRuntime(process.clone())) } else { process.clone() };
        sim.process(n).spawn(Box::pin(serve(process, runtime)));
    };
    (1..=3).for_each(start);
    let client = sim.process(9);
    let recorder = sim.clone();
    client.clone().spawn(Box::pin(async move {
        for number in 0..u64::MAX {
            let n = 1 + number % 3;
            let response = match number % 5 {
                0 => request(&client, n, "GET /v1/operator/raft/configuration").await,
                _ => request(&client, n, "POST /add").await,
            };
            // The response is part of the trace too.
            recorder.record(&response.unwrap_or_else(|error| error.kind().to_string()));
            client.timer(client.now() + Duration::from_millis(30)).await;
        }
    }));
    sim.run_for(Duration::from_secs(15));
    sim.kill(2);
    sim.run_for(Duration::from_secs(10));
    start(2);
    sim.partition(1, 3);
    sim.run_for(Duration::from_secs(10));
    sim.heal();
    sim.keep_trace();
    sim.run_for(Duration::from_secs(15));
    let served = sim.trace().iter().filter(|line| line.contains("Ok(")).count();
    assert!(served > 20, "the cluster applied only {served} commands after the partition");
    sim.trace_hash()
}

/// The next test runs this one in separate processes and compares the printed hashes.
#[test]
fn prints_hash_of_trace() {
    println!("hash {:016x}", run(7, false));
}

#[test]
fn same_seed_gives_same_trace_in_two_processes() {
    let in_process = || {
        let this = std::env::current_exe().unwrap();
        let mut command = Command::new(this);
        let output =
            command.args(["--exact", "determinism::prints_hash_of_trace", "--nocapture"]).output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        text.split("hash ").nth(1).unwrap()[..16].to_owned()
    };
    assert_eq!(in_process(), in_process());
    assert_ne!(run(7, false), run(8, false));
}

#[test]
fn unseeded_randomness_changes_the_trace() {
    assert_ne!(run(7, true), run(7, true));
}
