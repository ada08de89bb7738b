use std::time::Duration;

use kontiki::runtime::sim::Sim;
use kontiki::{Node, StartError, transport::Bound};
use kontiki_transport_memory::Network;
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);
impl kontiki::State for Counter {
    type Command = u64;
    type Response = u64;
    fn apply(&mut self, _: kontiki::LogId, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

const SERVERS: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

/// Starts or restarts a server on machine `n`.
async fn start(
    sim: &Sim,
    network: &Network,
    (n, address): (u64, &str),
) -> Result<Node<Counter>, StartError> {
    Node::builder(sim.process(n), Counter::default())
        .data_dir("data")
        .transport(Bound::new(network.endpoint(address), address))
        .cluster(SERVERS.map(|(_, address)| address))
        .exactly_once() // Retries a command if the leader loses its power.
        .start()
        .await
}

async fn commands_survive_a_power_loss(sim: Sim) -> Result<(), kontiki::Error> {
    let network = Network::new(sim.process(0)); // Process 0 runs the test itself.
    let mut nodes = Vec::new();
    for server in SERVERS {
        nodes.push(start(&sim, &network, server).await?);
    }
    nodes[0].ready(Duration::from_secs(60)).await?;
    assert_eq!(nodes[0].propose(&1).await?, 1);

    sim.kill(1);
    assert_eq!(nodes[1].propose(&1).await?, 2);
    nodes[0] = start(&sim, &network, SERVERS[0]).await?;
    assert_eq!(nodes[0].read(|counter| counter.0).await?, 2);
    Ok(())
}

fn main() {
    for seed in 0..5 {
        let sim = Sim::new(seed);
        let test = commands_survive_a_power_loss(sim.clone());
        let result = sim.run_until(Duration::from_secs(600), test).expect("the test ends");
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
