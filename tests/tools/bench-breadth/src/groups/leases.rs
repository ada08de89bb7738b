//! The group `leases`: commands whose effect expires after a TTL.

use std::time::Duration;

use kontiki::BoxError;

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::store::Command;

pub(super) async fn run() -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    let lease = |number| Command::Lease(number, Duration::from_secs(1));
    ClosedLoop::new("lease of 1 s, 256 clients", 256).propose(cluster.leader()?, lease).await;
    cluster.stop().await
}
