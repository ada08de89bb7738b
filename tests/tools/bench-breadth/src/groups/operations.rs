//! The group `operations`: the life cycle of an empty cluster.

use std::time::Duration;

use kontiki::{BoxError, RaftRole};

use crate::cluster::StoreCluster;
use crate::{runtime, timed};

pub(super) async fn run() -> Result<(), BoxError> {
    let mut cluster = timed::once("form a cluster", StoreCluster::start()).await?;

    let first_leader = cluster.leader()?;
    let successor = cluster.follower()?.raft().id();
    timed::once("transfer leadership", first_leader.raft().transfer_leadership(successor)).await?;
    // Let all servers learn of the new leader.
    runtime::sleep(Duration::from_millis(300)).await;

    let follower = cluster.follower()?;
    timed::once("may_stop", follower.may_stop(Duration::from_secs(30))).await?;

    let (_, leader) = cluster.take(RaftRole::Leader)?;
    timed::once("shut the leader down", leader.shutdown()).await?;
    timed::once("shut the others down", cluster.stop()).await
}
