//! The last row of the group `large`: how long scheduled snapshots delay commands.

use std::time::Duration;

use fastrand::Rng;
use kontiki::BoxError;

use crate::NAME_WIDTH;
use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::store::{self, VALUE_BYTES};

/// Overwrites random keys in a new cluster. The column `max` of the row is the slowest command.
pub(super) async fn run(keys: u64) -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    let leader = cluster.leader()?;
    store::fill(&leader, keys).await?;
    let before = snapshots_taken(&cluster);

    let overwrite = move |number| store::write(Rng::with_seed(number).u64(..keys), VALUE_BYTES);
    let row = ClosedLoop::new(format!("{keys} keys: slowest command under full load"), 64);
    row.duration(DURATION).propose(leader, overwrite).await;

    let after = snapshots_taken(&cluster);
    let taken: Vec<u64> = after.iter().zip(&before).map(|(after, before)| after - before).collect();
    let name = format!("{keys} keys: snapshots under full load");
    println!("{name:NAME_WIDTH$} per_server={taken:?}");
    if taken.contains(&0) {
        println!("    a server completed no snapshot, so the slowest command may be too low");
    }

    cluster.stop().await
}

fn snapshots_taken(cluster: &StoreCluster) -> Vec<u64> {
    cluster.servers().map(|node| node.status().counters.snapshots_taken).collect()
}

/// The run does not end with the first snapshots. Later ones can cost more, because the writes
/// fragment the heap.
const DURATION: Duration = Duration::from_secs(40);
