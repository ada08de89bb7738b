//! Measures how long a server needs to join and to restart, when its log is longest.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::AsyncReadExt as _;
use kontiki::runtime::{Net, Runtime};
use kontiki::storage::{FileSnapshotStore, SnapshotStore as _};
use kontiki::{BoxError, Node, typed};

use super::clients::{End, closed_loop};
use super::cluster::{Cluster, TIMEOUT, data_dir, start};
use super::states::Map;
use crate::ports;

pub(super) async fn measure<R: Runtime + Net, S: Map>(
    cluster: Cluster<R, S>,
    directory: &Path,
) -> Result<(), BoxError> {
    // The log is longest just before a snapshot is complete.
    let (end, mut longest) = (End::after(&cluster, 1, Duration::ZERO), 0);
    let log_len = |node: &Node<S>| {
        let status = node.status();
        status.applied.saturating_sub(status.snapshot.index)
    };
    let has_ended = || {
        longest = cluster.nodes.iter().map(log_len).fold(longest, u64::max);
        end.is_reached(&cluster)
    };
    closed_loop(&cluster, has_ended).await?;
    for node in &cluster.nodes {
        node.raft().configure(|settings| settings.snapshot_after_entries = 0)?;
    }
    cluster.take_snapshots().await?;
    let commands = closed_loop(&cluster, || log_len(&cluster.leader) >= longest).await?.len();

    let Cluster { runtime, mut nodes, leader, .. } = cluster;
    let addresses: Vec<_> = nodes.iter().map(|node| node.raft().address().to_owned()).collect();
    let follower = nodes.iter().position(|node| node.raft().id() != leader.raft().id());
    let follower = nodes.remove(follower.ok_or("there is no follower")?);
    let address = follower.raft().address().to_owned();
    follower.read(|_| ()).await?;
    println!("log_commands {commands}");
    follower.shutdown().await?;
    for name in ["load", "restart"] {
        let mut step = Command::new(std::env::current_exe()?);
        step.args(std::env::args().skip(1)).args([name, &address]).args(&addresses);
        if !step.status()?.success() {
            return Err(format!("the step `{name}` has failed").into());
        }
    }
    let new = ports::reserve_address()?;
    let seconds = time_to_serve::<S>(&runtime, directory, &new, &addresses);
    println!("join_seconds {}", seconds.await?);
    Ok(())
}

/// Executes a step in a new process, because memory that was used before would make it faster or
/// slower than a real restart.
pub(super) async fn step<S: Map>(
    runtime: &Arc<impl Runtime + Net>,
    directory: &Path,
    words: &[String],
) -> Result<(), BoxError> {
    let [name, address, cluster @ ..] = words else { return Err("no address".into()) };
    let seconds = match name.as_str() {
        "load" => time_to_load::<S>(runtime, &data_dir(directory, address)).await?,
        _ => time_to_serve::<S>(runtime, directory, address, cluster).await?,
    };
    println!("{name}_seconds {seconds}");
    Ok(())
}

/// Starts a server, and returns the seconds until it has completed a linearizable read.
async fn time_to_serve<S: Map>(
    runtime: &Arc<impl Runtime + Net>,
    directory: &Path,
    address: &str,
    cluster: &[String],
) -> Result<f64, BoxError> {
    let began = runtime.now();
    let node = start::<S>(runtime, directory, address, cluster, true).await?;
    node.ready(TIMEOUT).await?;
    while let Err(error) = node.read(|_| ()).await {
        if began.elapsed() > TIMEOUT {
            return Err(error.into());
        }
    }
    Ok(began.elapsed().as_secs_f64())
}

/// Returns the seconds in which the newest snapshot is read and decoded, without a node.
async fn time_to_load<S: Map>(runtime: &Arc<impl Runtime>, data: &Path) -> Result<f64, BoxError> {
    let began = runtime.now();
    let store = FileSnapshotStore::open(runtime.directory(&data.join("snapshots"))?).await?;
    let meta = store.list().await?.into_iter().next().ok_or("there is no snapshot")?;
    // The state follows the sessions; see docs/formats.md.
    let mut sessions_len = [0; 8];
    store.open(&meta, 0).await?.read_exact(&mut sessions_len).await?;
    let state = store.open(&meta, 8 + u64::from_le_bytes(sessions_len)).await?;
    let (mut machine, _state) = typed::machine(S::default());
    machine.attach(Arc::clone(runtime) as _);
    machine.restore(&meta, state).await?;
    Ok(began.elapsed().as_secs_f64())
}
