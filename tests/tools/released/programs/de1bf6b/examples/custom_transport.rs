//! A minimal transport within one process, in `examples/custom_transport/local_network.rs`.
//! `cargo run --example custom_transport` elects a leader over it and applies a command.
//! `tests/api` and `tests/conformance` test it.
//!
//! A transport must meet these requirements: `send` never blocks, messages arrive undamaged (here
//! also at most once), an unreachable peer results in an error, and `detach` frees all resources.

#[path = "custom_transport/local_network.rs"]
mod local_network;

use std::time::Duration;

use kontiki::{LogId, Node, State, runtime::Smol, transport::Bound};

use self::local_network::LocalNetwork;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Count(u64);

impl State for Count {
    type Command = ();
    type Response = u64;

    fn apply(&mut self, _: LogId, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }
}

async fn run() -> Result<(), kontiki::Error> {
    let network = LocalNetwork::new();
    let addresses = ["node-1", "node-2", "node-3"];
    let mut nodes = Vec::new();
    for address in addresses {
        let transport = Bound::new(network.transport(address), address);
        let node = Node::builder(Smol::new(), Count::default()).in_memory().transport(transport);
        nodes.push(node.cluster(addresses).exactly_once().start().await?);
    }
    nodes[0].ready(Duration::from_secs(60)).await?;
    println!("{} command was applied", nodes[0].propose(&()).await?);
    Ok(())
}

fn main() -> Result<(), kontiki::Error> {
    smol::block_on(run())
}
