use std::time::Duration;

use kontiki::runtime::{Net, Runtime, sim::Sim};
use kontiki::{LogId, Node, StartError, State, transport::Bound};
use kontiki_transport_memory::Network;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl State for Counter {
    type Command = u64;
    type Response = u64;
    fn apply(&mut self, _at: LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

const SERVERS: [&str; 3] = ["a", "b", "c"];

async fn start(
    runtime: impl Runtime + Net,
    network: &Network,
    address: &str,
) -> Result<Node<Counter>, StartError> {
    Node::builder(runtime, Counter::default())
        .in_memory()
        .transport(Bound::new(network.endpoint(address), address))
        .cluster(SERVERS)
        .exactly_once()
        .start()
        .await
}

async fn leader_is_replaced(runtime: impl Runtime + Net + Clone) -> Result<(), kontiki::Error> {
    let network = Network::new(runtime.clone());
    let mut nodes = Vec::new();
    for address in SERVERS {
        nodes.push(start(runtime.clone(), &network, address).await?);
    }
    for node in &nodes {
        node.ready(Duration::from_secs(60)).await?;
    }
    let leader = nodes.iter().position(|node| node.raft().status().can_serve).expect("a leader");
    let other = &nodes[(leader + 1) % 3];
    assert_eq!(other.propose(&1).await?, 1);

    network.isolate(SERVERS[leader]);
    assert!(nodes[leader].read(|counter| counter.0).await.is_err()); // Takes 10 virtual seconds.
    assert_eq!(other.propose(&1).await?, 2);

    network.heal();
    assert_eq!(nodes[leader].read(|counter| counter.0).await?, 2);
    Ok(())
}

fn main() {
    for seed in 0..20 {
        let sim = Sim::new(seed);
        let test = leader_is_replaced(sim.process(0));
        let result = sim.run_until(Duration::from_secs(600), test).expect("the test ends");
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
