//! The group `reads`: linearizable reads, and the status of a node.

use kontiki::{BoxError, Node, ReadError};

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::store::Store;

pub(super) async fn run() -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;

    for (role, node) in [("leader", cluster.leader()?), ("follower", cluster.follower()?)] {
        for clients in [1, 256] {
            let row = ClosedLoop::new(format!("read, {role}, {clients} clients"), clients);
            row.run(node.clone(), |node, _| count_keys(node)).await;
        }
    }
    ClosedLoop::new("status", 1).run(cluster.leader()?, |node, _| check_status(node)).await;

    cluster.stop().await
}

async fn count_keys(node: Node<Store>) -> Result<usize, ReadError> {
    node.read(|store| store.text.len()).await
}

async fn check_status(node: Node<Store>) -> Result<(), &'static str> {
    if node.status().term == 0 {
        return Err("the leader reports term 0");
    }
    Ok(())
}
