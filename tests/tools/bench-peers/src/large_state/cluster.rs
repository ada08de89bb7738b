//! Three servers in one process, each started as in the README.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::try_join_all;
use kontiki::runtime::{Net, Runtime};
use kontiki::{BoxError, Node, RaftRole};
use kontiki_transport_tcp::Tcp;

use super::states::{Map, command};
use crate::ports;

pub(super) struct Cluster<R, S> {
    pub(super) runtime: Arc<R>,
    pub(super) nodes: Vec<Node<S>>,
    pub(super) leader: Node<S>,
    pub(super) keys: u64,
}

impl<R: Runtime + Net, S: Map> Cluster<R, S> {
    /// Starts a cluster whose state has `keys` keys. Each server has just taken a snapshot.
    pub(super) async fn start(
        runtime: &Arc<R>,
        directory: &Path,
        keys: u64,
        exactly_once: bool,
    ) -> Result<Self, BoxError> {
        let addresses: Vec<String> =
            (0..3).map(|_| ports::reserve_address()).collect::<Result<_, _>>()?;
        let start = |address| start(runtime, directory, address, &addresses, exactly_once);
        let nodes: Vec<Node<S>> = try_join_all(addresses.iter().map(|it| start(it))).await?;
        try_join_all(nodes.iter().map(|node| node.ready(TIMEOUT))).await?;
        let leader = nodes.iter().find(|node| node.status().role == RaftRole::Leader);
        let leader = leader.ok_or("no server leads")?.clone();
        for first in (0..keys).step_by(1_000) {
            let commands: Vec<_> = (first..keys.min(first + 1_000)).map(command).collect();
            leader.propose_many(&commands).await.into_iter().try_for_each(|it| it.map(drop))?;
        }
        let cluster = Self { runtime: Arc::clone(runtime), nodes, leader, keys };
        cluster.take_snapshots().await?;
        Ok(cluster)
    }

    /// Lets each server take a snapshot of all commands.
    pub(super) async fn take_snapshots(&self) -> Result<(), BoxError> {
        for node in &self.nodes {
            // The server may be in the middle of an older snapshot, for which reads wait.
            while node.read(|_| ()).await.is_err() {}
            node.raft().snapshot().await?;
        }
        Ok(())
    }

    /// Returns the number of snapshots that each server has taken.
    pub(super) fn snapshots(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.status().counters.snapshots_taken).collect()
    }

    pub(super) fn term(&self) -> u64 {
        self.nodes.iter().map(|node| node.status().term).max().unwrap_or_default()
    }

    /// Runs `task` on the runtime of the servers, like a request of an application.
    pub(super) fn spawn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        task: F,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        self.runtime.spawn(Box::pin(async move { drop(sender.send(task.await)) }));
        result
    }
}

/// Starts the server with this address.
pub(super) async fn start<S: Map>(
    runtime: &Arc<impl Runtime + Net>,
    directory: &Path,
    address: &str,
    cluster: &[String],
    exactly_once: bool,
) -> Result<Node<S>, BoxError> {
    let builder = Node::builder(Arc::clone(runtime), S::default())
        .data_dir(data_dir(directory, address))
        .transport(Tcp::listen(address))
        .cluster(cluster);
    Ok(if exactly_once { builder.exactly_once() } else { builder }.start().await?)
}

pub(super) fn data_dir(directory: &Path, address: &str) -> PathBuf {
    directory.join(address.replace(':', "-"))
}

pub(super) const TIMEOUT: Duration = Duration::from_secs(600);
