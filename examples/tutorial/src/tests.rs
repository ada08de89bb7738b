use std::time::Duration;

use kontiki::runtime::{Runtime, sim::Sim};
use kontiki::{Error, Node};
use kontiki_transport_tcp::Tcp;

use crate::state::{Command, Leases};

const ADDRESSES: [&str; 3] = ["10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"];

#[test]
fn lease_survives_the_leader_and_then_expires() -> Result<(), Error> {
    // Only the first test that installs a logger succeeds, which is enough.
    let _ = tracing_subscriber::fmt().with_test_writer().without_time().try_init();

    let sim = Sim::new(1); // The seed.
    sim.run_until(Duration::from_secs(600), scenario(sim.clone()))?
}

async fn scenario(sim: Sim) -> Result<(), Error> {
    let nodes = start_cluster(&sim).await?;
    let command = Command::Acquire { name: "printer".into(), holder: "ann".into(), seconds: 60 };
    assert_eq!(nodes[0].propose(&command).await?, Ok(()));

    // Halfway through the lease, the leader's machine loses its power.
    sleep(&sim, 30).await;
    let leader_id = nodes[0].status().leader;
    let leader = nodes.iter().position(|node| Some(node.status().id) == leader_id);
    let leader = leader.ok_or("no leader")?;
    sim.kill(leader as u64 + 1);
    let survivor = &nodes[(leader + 1) % 3];

    sleep(&sim, 29).await;
    let lease = survivor.read(|leases| leases.get("printer")).await?;
    assert!(lease.is_some(), "a lease never expires early");

    sleep(&sim, 10).await;
    let lease = survivor.read(|leases| leases.get("printer")).await?;
    assert!(lease.is_none(), "a failover delays the expiry only by seconds");
    Ok(())
}

/// Starts a server on each of the machines 1, 2 and 3. The test itself runs on machine 0.
async fn start_cluster(sim: &Sim) -> Result<Vec<Node<Leases>>, Error> {
    let mut nodes = Vec::new();
    for (machine, address) in (1..).zip(ADDRESSES) {
        let node = Node::builder(sim.process(machine), Leases::default())
            .data_dir("data")
            .transport(Tcp::listen(address))
            .cluster(ADDRESSES)
            .exactly_once()
            .start()
            .await?;
        nodes.push(node);
    }
    nodes[0].ready(Duration::from_secs(60)).await?;
    Ok(nodes)
}

/// Lets virtual time pass.
async fn sleep(sim: &Sim, seconds: u64) {
    let clock = sim.process(0);
    clock.timer(clock.now() + Duration::from_secs(seconds)).await;
}
