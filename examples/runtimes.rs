//! Runs the same cluster on smol, on async-std and on tokio, and then a cluster with one node on
//! each runtime.
//!
//! `cargo run --example runtimes` prints the elected leader of each cluster. The program depends
//! only on the traits `Runtime` and `Net`. `main` selects a runtime by passing it.

use std::{sync::Arc, time::Duration};

use kontiki::runtime::{AsyncStd, Net, Runtime, Smol, Tokio};
use kontiki::{LogId, Node, State, transport::Bound};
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

/// A runtime with its sockets, for a program that selects one when it runs.
trait AnyRuntime: Runtime + Net {}

impl<R: Runtime + Net> AnyRuntime for R {}

/// Runs a cluster of three nodes on the given runtimes.
async fn run_cluster(
    name: &str,
    runtimes: [&Arc<dyn AnyRuntime>; 3],
) -> Result<(), kontiki::Error> {
    let network = Network::new(Arc::clone(runtimes[0]));
    let addresses = ["node-1", "node-2", "node-3"];
    let mut nodes = Vec::new();
    for (address, runtime) in addresses.into_iter().zip(runtimes) {
        let transport = Bound::new(network.endpoint(address), address);
        let node = Node::builder(Arc::clone(runtime), Count::default()).in_memory();
        nodes.push(node.transport(transport).cluster(addresses).exactly_once().start().await?);
    }

    // Each node accepts commands, whether or not it leads.
    let mut sum = 0;
    for node in &nodes {
        node.ready(Duration::from_secs(60)).await?;
        sum = node.propose(&14).await?;
    }

    // An election may have begun since the last command.
    let leader = loop {
        if let Some(position) = nodes.iter().position(|node| node.status().can_serve) {
            break position + 1;
        }
        sum = nodes[0].propose(&0).await?;
    };
    println!("{name}: node {leader} was elected, and the count is {sum}");

    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}

fn main() -> Result<(), kontiki::Error> {
    let smol: Arc<dyn AnyRuntime> = Arc::new(Smol::new());
    smol::block_on(run_cluster("smol", [&smol; 3]))?;

    let async_std: Arc<dyn AnyRuntime> = Arc::new(AsyncStd::new());
    async_std::task::block_on(run_cluster("async-std", [&async_std; 3]))?;

    let owner = tokio::runtime::Runtime::new()?;
    let tokio: Arc<dyn AnyRuntime> = Arc::new(Tokio::new(owner.handle().clone()));
    owner.block_on(run_cluster("tokio", [&tokio; 3]))?;

    smol::block_on(run_cluster("one node on each", [&smol, &async_std, &tokio]))
}
