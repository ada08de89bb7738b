use std::{collections::BTreeMap, time::Duration};

use futures::future::join;
use kontiki::{Error, LogId, LogTime, Node, State};
use kontiki::{runtime::Runtime as _, runtime::sim::Sim, transport::Bound};
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};

const LEASE: Duration = Duration::from_secs(10);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Locks(BTreeMap<String, Lease>);

#[derive(Clone, Serialize, Deserialize)]
struct Lease {
    token: u64, // The position at which the owner has acquired the lock.
    until: LogTime,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Acquire { lock: String },
    Renew { lock: String, token: u64 },
    Release { lock: String, token: u64 },
}

impl State for Locks {
    type Command = Command;
    type Response = Option<u64>; // The token, if the client holds the lock now.

    fn apply(&mut self, at: LogId, command: Command) -> Option<u64> {
        let owner = |lock: &str| self.0.get(lock).map(|lease| lease.token);
        let (lock, token) = match command {
            Command::Acquire { lock } if owner(&lock).is_none() => (lock, at.index),
            Command::Renew { lock, token } if owner(&lock) == Some(token) => (lock, token),
            Command::Release { lock, token } if owner(&lock) == Some(token) => {
                self.0.remove(&lock);
                return None;
            }
            _ => return None,
        };
        self.0.insert(lock, Lease { token, until: LogTime::now() + LEASE });
        Some(token)
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.0.values().map(|lease| lease.until).min()
    }

    fn expire(&mut self, _at: LogId, now: LogTime) {
        self.0.retain(|_, lease| lease.until > now);
    }
}

/// Waits for a lock, and returns its token.
async fn acquire(node: &Node<Locks>, lock: &str) -> Result<u64, Error> {
    loop {
        if let Some(token) = node.propose(&Command::Acquire { lock: lock.to_owned() }).await? {
            return Ok(token);
        }
        let is_free = |locks: &Locks| (!locks.0.contains_key(lock)).then_some(());
        node.wait_until(Duration::from_secs(600), is_free).await?;
    }
}
const SERVERS: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

async fn waiting_client_gets_the_lock_of_a_crashed_owner(sim: Sim) -> Result<(), Error> {
    let (network, mut nodes) = (Network::new(sim.process(0)), Vec::new());
    for (n, address) in SERVERS {
        let node = Node::builder(sim.process(n), Locks::default())
            .in_memory()
            .transport(Bound::new(network.endpoint(address), address))
            .cluster(SERVERS.map(|(_, address)| address))
            .exactly_once();
        nodes.push(node.start().await?);
    }
    nodes[0].ready(Duration::from_secs(60)).await?;
    let token = acquire(&nodes[0], "printer").await?;
    let crash = async {
        for _ in 0..10 {
            sim.process(0).timer(sim.process(0).now() + LEASE / 2).await;
            let renew = Command::Renew { lock: "printer".to_owned(), token };
            assert_eq!(nodes[0].propose(&renew).await.ok(), Some(Some(token)));
        }
        sim.kill(1);
    };
    let (next, ()) = join(acquire(&nodes[1], "printer"), crash).await;
    assert!(next? > token);
    Ok(())
}

fn main() {
    for seed in 0..10 {
        let sim = Sim::new(seed);
        let test = waiting_client_gets_the_lock_of_a_crashed_owner(sim.clone());
        sim.run_until(Duration::from_secs(600), test).expect("it ends").expect("it succeeds");
    }
}
