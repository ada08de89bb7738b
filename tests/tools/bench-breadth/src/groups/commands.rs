//! The group `commands`: small commands, batches and large commands.

use kontiki::{BoxError, Node, ProposeError};

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::store::{self, Command, HOT_KEYS, Store};

pub(super) async fn run() -> Result<(), BoxError> {
    small_commands().await?;
    large_commands("write 100 kB of text, 8 clients", large_text).await?;
    large_commands("write 100 kB as Vec<u8>, 8 clients", large_blob).await
}

async fn small_commands() -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;

    for (role, node) in [("leader", cluster.leader()?), ("follower", cluster.follower()?)] {
        for clients in [1, 256] {
            let row = ClosedLoop::new(format!("write 100 B, {role}, {clients} clients"), clients);
            row.propose(node.clone(), store::small_write).await;
        }
    }

    let row = ClosedLoop::new("write 100 B, leader, 10000 clients", 10_000);
    row.propose(cluster.leader()?, store::small_write).await;

    for size in [10, 10_000] {
        let row = ClosedLoop::new(format!("propose_many of {size}"), 1);
        row.run(cluster.leader()?, move |node, _| propose_batch(node, size)).await;
    }

    cluster.stop().await
}

/// Proposes `size` commands at once. The batch fails if any of its commands fails.
async fn propose_batch(node: Node<Store>, size: u64) -> Result<(), ProposeError> {
    let batch: Vec<Command> = (0..size).map(store::small_write).collect();
    for result in node.propose_many(&batch).await {
        result?;
    }
    Ok(())
}

async fn large_commands(name: &str, command: fn(u64) -> Command) -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    ClosedLoop::new(name, 8).propose(cluster.leader()?, command).await;
    cluster.stop().await
}

fn large_text(number: u64) -> Command {
    store::write(number % HOT_KEYS, 100_000)
}

fn large_blob(number: u64) -> Command {
    Command::Blob(number % HOT_KEYS, store::binary_data(100_000))
}
