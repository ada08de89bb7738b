//! Two servers, with or without a witness.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kontiki::runtime::Runtime as _;
use kontiki::runtime::sim::Sim;
use kontiki::transport::Bound;
use kontiki::witness::MemoryWitness;
use kontiki::{Raft, WitnessStatus};
use kontiki_transport_memory::Network;

use crate::stateless::Stateless;

/// Returns the number of applied commands.
pub(crate) async fn run(sim: Sim, rounds: usize, concurrency: usize, has_witness: bool) -> usize {
    let (clock, store) = (sim.process(0), MemoryWitness::new());
    let network = Network::new(clock.clone());
    network.set_encoded(false);
    let mut nodes = Vec::new();
    for (n, address) in (1..).zip(ADDRESSES) {
        let transport = Bound::new(network.endpoint(address), address);
        let builder = Raft::builder(sim.process(n), Box::new(Stateless)).in_memory();
        let builder = builder.transport(transport).cluster(ADDRESSES);
        let builder = if has_witness { builder.witness(store.clone()) } else { builder };
        nodes.push(builder.start().await.expect("a node starts on an empty store"));
    }
    clock.timer(clock.now() + Duration::from_secs(5)).await;
    let leader = nodes.iter().find(|node| node.status().can_serve).expect("a leader is elected");
    assert_eq!(leader.status().witness, has_witness.then_some(WitnessStatus::Ready));
    let (command, mut applied) = (Bytes::from_static(&[7; 256]), 0);
    for _ in 0..rounds {
        let outcomes = join_all((0..concurrency).map(|_| leader.propose(command.clone()))).await;
        applied += outcomes.into_iter().filter(Result::is_ok).count();
    }
    applied
}

const ADDRESSES: [&str; 2] = ["node-1", "node-2"];
