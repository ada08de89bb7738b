//! Simulated machines on which builders start nodes with any state.

use std::time::Duration;

use futures::future::join_all;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::storage::FileStoreConfig;
use kontiki::transport::Bound;
use kontiki::{Builder, Node, State};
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
}

impl Machines {
    /// Returns the builder of server `n`, without a cluster.
    pub(crate) fn builder<S: State>(&self, n: u64, state: S) -> Builder<Node<S>> {
        Node::builder(self.sim.process(n), state)
            .transport(Bound::new(self.network.endpoint(address(n)), address(n)))
            .data_dir("data")
            .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
            .exactly_once()
    }

    /// Returns the builder of server `n` of three.
    pub(crate) fn member<S: State>(&self, n: u64, state: S) -> Builder<Node<S>> {
        self.builder(n, state).cluster((1..=3).map(address))
    }

    pub(crate) async fn single<S: State>(&self, state: S) -> Node<S> {
        start(self.builder(1, state).single_server()).await
    }

    pub(crate) async fn three<S: State + Default>(&self) -> Vec<Node<S>> {
        join_all((1..=3).map(|n| start(self.member(n, S::default())))).await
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

/// Returns the number of the server that leads.
pub(crate) fn leader<S: State>(nodes: &[Node<S>]) -> u64 {
    (1..).zip(nodes).find(|(_, node)| node.status().can_serve).unwrap().0
}

/// Returns the node of another server than `n`.
pub(crate) fn other_than<S>(nodes: &[Node<S>], n: u64) -> &Node<S> {
    &nodes[n as usize % nodes.len()]
}
