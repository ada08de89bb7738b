//! Runs the same cluster on smol, on async-std and on tokio, and then a cluster with one node on
//! each runtime.
//!
//! `cargo run --example runtimes` prints the elected leader of each cluster. The program depends
//! only on the trait `Runtime`. `main` selects a runtime by passing it.

use std::sync::Arc;

use kontiki::runtime::{AsyncStd, Runtime, Smol, Tokio};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::typed::{self, Node, State};
use kontiki::{Config, GroupId, LogId, Member, Parts, Raft};
use kontiki_transport_memory::Network;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Count(u64);

impl State for Count {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

/// Runs a cluster of three nodes on the given runtimes.
async fn run_cluster(name: &str, runtimes: [Arc<dyn Runtime>; 3]) -> Result<(), kontiki::Error> {
    let network = Network::new(Arc::clone(&runtimes[0]));
    let member = |n: u64| Member::voter(n.into(), format!("node-{n}"));
    let mut nodes = Vec::new();
    for (n, runtime) in (1..).zip(runtimes) {
        let (state_machine, count) = typed::machine(Count::default());
        let (id, address) = (Some(u64::into(n)), format!("node-{n}"));
        let parts = Parts {
            group: GroupId::default(),
            runtime,
            transport: network.endpoint(&address),
            log: Box::new(MemoryLogStore::new()),
            snapshots: Arc::new(MemorySnapshotStore::new()),
            state_machine,
            config: Config { id, address, ..Config::default() },
        };
        let node = Node::new(Raft::start(parts).await?, count);
        node.raft().bootstrap((1..=3).map(member).collect(), "example").await?;
        nodes.push(node);
    }
    let mut sum = 0;
    for node in &nodes {
        sum = node.propose(&14).await?;
    }
    let leader = nodes.iter().position(|node| node.raft().status().can_serve);
    let leader = leader.ok_or("the cluster has no leader")? + 1;
    println!("{name}: node {leader} was elected, and the count is {sum}");
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}

fn main() -> Result<(), kontiki::Error> {
    let smol: Arc<dyn Runtime> = Arc::new(Smol::new());
    smol::block_on(run_cluster("smol", std::array::from_fn(|_| Arc::clone(&smol))))?;

    let async_std: Arc<dyn Runtime> = Arc::new(AsyncStd::new());
    let all = std::array::from_fn(|_| Arc::clone(&async_std));
    async_std::task::block_on(run_cluster("async-std", all))?;

    let owner = tokio::runtime::Runtime::new()?;
    let tokio: Arc<dyn Runtime> = Arc::new(Tokio::new(owner.handle().clone()));
    owner.block_on(run_cluster("tokio", std::array::from_fn(|_| Arc::clone(&tokio))))?;

    smol::block_on(run_cluster("one node on each", [smol, async_std, tokio]))
}
