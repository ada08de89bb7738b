//! The steps of the rows that restart a server or add one.

use kontiki::{BoxError, Node, RaftRole, State};

use crate::cluster::Cluster;
use crate::failures::Failures;
use crate::runtime::{self, MAX_WAIT};
use crate::server::Server as _;

/// Stops a follower after it has taken a snapshot of the whole state. Returns its slot.
pub(crate) async fn stop_follower<S: Default + State>(
    cluster: &mut Cluster<Node<S>>,
) -> Result<usize, BoxError> {
    let (slot, follower) = cluster.take(RaftRole::Follower)?;
    // After a linearizable read, the follower has applied all earlier commands.
    follower.read(|_| ()).await?;
    follower.raft().snapshot().await?;
    follower.shutdown().await?;
    Ok(slot)
}

/// Starts the server of a slot, and waits until it has completed a linearizable read.
pub(crate) async fn start_and_read<S: Default + State>(
    cluster: &Cluster<Node<S>>,
    slot: usize,
) -> Result<Node<S>, BoxError> {
    let node = cluster.start_server(slot).await?;
    node.wait_until_ready().await?;

    // A read can time out while the server installs a large snapshot.
    let deadline = runtime::now() + MAX_WAIT;
    let mut failures = Failures::default();
    loop {
        match node.read(|_| ()).await {
            Ok(()) => break,
            Err(error) if runtime::now() >= deadline => return Err(error.into()),
            failed => failures.record(failed),
        }
    }

    failures.print("reads of the next row");
    Ok(node)
}
