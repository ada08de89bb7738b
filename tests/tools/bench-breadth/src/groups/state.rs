//! The groups `small` and `large`: operations whose cost depends on the size of the state.

use std::time::Duration;

use futures::io::Cursor;
use kontiki::{BoxError, Change};

use crate::cluster::{SPARE_SLOT, StoreCluster};
use crate::{restart, runtime, store, timed};

pub(super) async fn run(keys: u64) -> Result<(), BoxError> {
    let mut cluster = StoreCluster::start().await?;
    let leader = cluster.leader()?;
    store::fill(&leader, keys).await?;
    let row = |operation: &str| format!("{keys} keys: {operation}");

    let snapshot = leader.raft().snapshot();
    let meta = timed::beside_writes(&row("snapshot at the leader"), &leader, snapshot).await?;
    timed::print_snapshot_size(&row("snapshot"), &meta);

    let mut backup = Cursor::new(Vec::new());
    timed::beside_writes(&row("backup"), &leader, leader.raft().backup(&mut backup)).await?;

    let slot = restart::stop_follower(&mut cluster).await?;
    let restart = restart::start_and_read(&cluster, slot);
    let follower = timed::beside_writes(&row("restart a follower"), &leader, restart).await?;
    cluster.insert(slot, follower);

    let join = restart::start_and_read(&cluster, SPARE_SLOT);
    let joined = timed::beside_writes(&row("join"), &leader, join).await?;
    // Let the membership changes of the join complete.
    runtime::sleep(Duration::from_secs(1)).await;

    let removal = leader.raft().change_membership(Change::Remove(joined.raft().id()));
    timed::beside_writes(&row("remove a server"), &leader, removal).await?;
    joined.shutdown().await?;

    backup.set_position(0);
    timed::once(&row("restore"), leader.raft().restore(Box::pin(backup))).await?;

    cluster.stop().await
}
