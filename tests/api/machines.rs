//! Simulated machines on which builders start nodes and hosts with any state.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki::host::{Host, HostBuilder};
use kontiki::recovery::StoppedServer;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig};
use kontiki::transport::Bound;
use kontiki::{Builder, Member, Node, Raft, State};
use kontiki_transport_memory::Network;

use crate::harness::address;

pub(crate) const LIMIT: Duration = Duration::from_secs(100);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) struct Machines {
    pub(crate) sim: Sim,
    pub(crate) network: Network,
}

pub(crate) fn run<F>(test: impl FnOnce(Machines) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    run_with_seed(1, test);
}

pub(crate) fn run_with_seed<F>(seed: u64, test: impl FnOnce(Machines) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let sim = Sim::new(seed);
    let network = Network::new(sim.process(0));
    sim.run_until(100 * LIMIT, test(Machines { sim: sim.clone(), network })).unwrap();
    assert_servers_end(&sim);
}

/// Asserts that no task of a server remains after a test has dropped all its handles.
fn assert_servers_end(sim: &Sim) {
    // Machine 9 runs the proxy of some tests.
    const MACHINES: RangeInclusive<u64> = 1..=8;

    // End the clients, and the faults for which a shutdown would wait.
    sim.exit(0);
    for n in MACHINES.filter(|n| sim.tasks(*n) > 0) {
        sim.resume(n);
        for store in ["data/log", "data/snapshots"] {
            sim.process(n).files(store).set_stalled(false);
        }
    }

    let deadline = sim.elapsed() + LIMIT;
    for n in MACHINES {
        while sim.tasks(n) > 0 {
            assert!(sim.elapsed() < deadline, "{} tasks remain on server {n}", sim.tasks(n));
            sim.run_for(SECOND);
        }
    }
}

impl Machines {
    /// Returns the builder of server `n`, without a cluster.
    pub(crate) fn builder<S: State>(&self, n: u64, state: S) -> Builder<Node<S>> {
        Node::builder(self.sim.process(n), state)
            .transport(self.transport(n))
            .data_dir("data")
            .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
            .exactly_once()
    }

    /// Returns the builder of server `n` of three.
    pub(crate) fn member<S: State>(&self, n: u64, state: S) -> Builder<Node<S>> {
        self.builder(n, state).cluster((1..=3).map(address))
    }

    /// Returns the builder of a host on server `n`, without a cluster and without kinds of groups.
    pub(crate) fn host_builder(&self, n: u64) -> HostBuilder {
        Host::builder(self.sim.process(n)).transport(self.transport(n)).data_dir("data")
    }

    pub(crate) fn transport(&self, n: u64) -> Bound {
        Bound::new(self.network.endpoint(address(n)), address(n))
    }

    pub(crate) async fn single<S: State>(&self, state: S) -> Node<S> {
        start(self.builder(1, state).single_server()).await
    }

    /// Starts a cluster of one server that accepts more members.
    pub(crate) async fn growing<S: State>(&self, state: S) -> Node<S> {
        let node = self.builder(1, state).start().await.unwrap();
        bootstrap_alone(node.raft()).await;
        node
    }

    pub(crate) async fn three<S: State + Default>(&self) -> Vec<Node<S>> {
        join_all((1..=3).map(|n| start(self.member(n, S::default())))).await
    }

    /// Returns three servers after a rolling restart, with a check and a snapshot before each stop.
    pub(crate) async fn three_with_past<S: State + Default>(&self) -> Vec<Node<S>> {
        let mut nodes = self.three::<S>().await;
        for (n, node) in (1..).zip(&mut nodes) {
            node.may_stop(LIMIT).await.unwrap();
            node.raft().snapshot().await.unwrap();
            node.clone().run_until(async {}).await.unwrap();
            self.pause(SECOND / 10).await;
            *node = start(self.member(n, S::default())).await;
        }
        nodes[0].may_stop(LIMIT).await.unwrap();
        nodes
    }

    /// Opens the data of server `n`, which must not be running.
    pub(crate) async fn stopped(&self, n: u64, config: FileStoreConfig) -> StoppedServer {
        let process = self.sim.process(n);
        let log = FileLogStore::open(process.files("data/log"), config).await.unwrap();
        let snapshots = FileSnapshotStore::open(process.files("data/snapshots")).await.unwrap();
        StoppedServer::new(Box::new(log), Arc::new(snapshots)).await.unwrap()
    }

    /// Copies the data directory of server `n` to the directory `image`.
    pub(crate) async fn take_image(&self, n: u64) {
        for folder in ["log", "snapshots"] {
            let files = self.read_files(n, &format!("data/{folder}")).await;
            self.write_files(n, &format!("image/{folder}"), files).await;
        }
    }

    /// Switches server `n` off, and replaces its data directory with the image.
    pub(crate) fn restore_image(&self, n: u64) {
        self.sim.kill(n);
        self.sim.remove_directory(n, "data");
        self.sim.move_directory(n, "image", "data");
    }

    pub(crate) async fn pause(&self, time: Duration) {
        let process = self.sim.process(0);
        process.timer(process.now() + time).await;
    }
}

/// Starts a node, and waits until it is ready.
pub(crate) async fn start<S: State>(builder: Builder<Node<S>>) -> Node<S> {
    let node = builder.start().await.unwrap();
    node.ready(LIMIT).await.unwrap();
    node
}

/// Forms a cluster of one server, unless the server has a cluster, and waits until it is ready.
pub(crate) async fn bootstrap_alone(raft: &Raft) {
    if raft.status().cluster.is_nil() {
        raft.bootstrap(vec![Member::voter(raft.id(), raft.address())], "").await.unwrap();
    }
    raft.ready(LIMIT).await.unwrap();
}

/// Returns the number of the server that leads.
pub(crate) fn leader<S: State>(nodes: &[Node<S>]) -> u64 {
    (1..).zip(nodes).find(|(_, node)| node.status().can_serve).unwrap().0
}

/// Returns the node of another server than `n`.
pub(crate) fn other_than<S>(nodes: &[Node<S>], n: u64) -> &Node<S> {
    &nodes[n as usize % nodes.len()]
}
