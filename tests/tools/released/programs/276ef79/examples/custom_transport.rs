//! A minimal transport within one process, in `examples/custom_transport/local_network.rs`.
//! `cargo run --example custom_transport` elects a leader over it and applies a command.
//! `tests/api` and `tests/conformance` test it.
//!
//! A transport must meet these requirements: `send` never blocks, messages arrive undamaged (here
//! also at most once), an unreachable peer results in an error, and `detach` frees all resources.

#[path = "custom_transport/local_network.rs"]
mod local_network;

use std::sync::Arc;

use kontiki::runtime::Smol;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::typed::{self, Node, State};
use kontiki::{Config, GroupId, LogId, Member, Parts, Raft};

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
    let member = |n: u64| Member::voter(n.into(), format!("node-{n}"));
    let mut nodes = Vec::new();
    for n in 1..=3_u64 {
        let (state_machine, count) = typed::machine(Count::default());
        let address = format!("node-{n}");
        let parts = Parts {
            group: GroupId::default(),
            runtime: Arc::new(Smol::new()),
            transport: network.transport(&address),
            log: Box::new(MemoryLogStore::new()),
            snapshots: Arc::new(MemorySnapshotStore::new()),
            state_machine,
            config: Config { id: Some(n.into()), address, ..Config::default() },
        };
        let node = Node::new(Raft::start(parts).await?, count);
        node.raft().bootstrap((1..=3).map(member).collect(), "example").await?;
        nodes.push(node);
    }
    println!("{} command was applied", nodes[0].propose(&()).await?);
    Ok(())
}

fn main() -> Result<(), kontiki::Error> {
    smol::block_on(run())
}
