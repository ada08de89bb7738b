//! Fixed workloads in the simulator. A seed determines the whole run, so the instruction counts of
//! two runs can be compared. `cargo xtask instructions` counts them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki::Config;
use kontiki::runtime::Runtime;
use kontiki::runtime::sim::Sim;

mod groups;
#[path = "../../memory_cluster.rs"]
mod memory_cluster;
mod pair;
#[path = "../../sim/src/stateless.rs"]
mod stateless;

use self::stateless::Stateless;

fn main() {
    let workload = std::env::args().nth(1);
    let (rounds, concurrency) = match workload.as_deref() {
        // Measures the full cost of one command without concurrent ones.
        Some("sequential") => (1_000, 1),
        // Measures the cost of one of many concurrent commands: 256 are pending at any time.
        Some("concurrent" | "pair" | "pair-witness") => (100, 256),
        // Measures the cost of a command in a small batch: each of 16 groups has four clients.
        Some("groups") => (100, 64),
        // The part of this run that precedes the commands.
        Some("groups-start") => (0, 64),
        _ => panic!("expected `sequential`, `concurrent`, `groups`, `pair` or a variant of them"),
    };
    let (sim, limit) = (Sim::new(SEED), Duration::from_secs(600));
    let done = match workload.as_deref() {
        Some("groups" | "groups-start") => {
            sim.run_until(limit, groups::run(sim.clone(), rounds, concurrency))
        }
        Some(name @ ("pair" | "pair-witness")) => {
            sim.run_until(limit, pair::run(sim.clone(), rounds, concurrency, name != "pair"))
        }
        _ => sim.run_until(limit, run(sim.clone(), rounds, concurrency)),
    };
    assert_eq!(done.expect("the run completes"), rounds * concurrency);
}

async fn run(sim: Sim, rounds: usize, concurrency: usize) -> usize {
    let runtime = |n| -> Arc<dyn Runtime> { sim.process(n) };
    let config = Config::default();
    let (nodes, _network) = memory_cluster::start(runtime, &config, || Box::new(Stateless)).await;
    let leader = nodes.iter().find(|node| node.status().can_serve).expect("a leader is elected");
    // The servers of a new cluster announce their versions first. Then commands can share entries.
    let is_announced = || {
        let members = leader.status().membership;
        members.members().all(|member| member.version == members.version())
    };
    while !is_announced() {
        runtime(0).timer(runtime(0).now() + config.tick).await;
    }
    let command = Bytes::from_static(&[7; 256]);
    let mut applied = 0;
    for _ in 0..rounds {
        let proposals = (0..concurrency).map(|_| leader.propose(command.clone()));
        let outcomes = futures::future::join_all(proposals).await;
        applied += outcomes.into_iter().filter(Result::is_ok).count();
    }
    applied
}

const SEED: u64 = 1947;
