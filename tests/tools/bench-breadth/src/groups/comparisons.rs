//! The group `comparisons`: what it costs that the servers compare their states.

use std::time::Duration;

use fastrand::Rng;
use kontiki::{BoxError, Node, ProposeError};

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::store::{self, Store, VALUE_BYTES};
use crate::{NAME_WIDTH, cpu, timed};

pub(super) async fn run() -> Result<(), BoxError> {
    measure(1_000, 500).await?;
    measure(1_000_000, 5).await
}

/// Times `count` requested comparisons. The CPU time of one gives the share of those that the
/// servers begin themselves under full load.
async fn measure(keys: u64, count: u32) -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    let leader = cluster.leader()?;
    store::fill(&leader, keys).await?;
    let row = |operation: &str| format!("{keys} keys: {operation}");

    timed::beside_writes(&row("snapshot at the leader"), &leader, leader.raft().snapshot()).await?;
    let cpu_before = cpu::seconds();
    timed::beside_writes(&row(&format!("{count} comparisons")), &leader, compare(&leader, count))
        .await?;
    let cpu_of_one = (cpu::seconds() - cpu_before) / f64::from(count);
    cluster.stop().await?;

    // A new cluster compares most often.
    let cluster = StoreCluster::start().await?;
    let leader = cluster.leader()?;
    store::fill(&leader, keys).await?;
    let comparisons = || leader.status().counters.state_comparisons;
    let (compared_before, cpu_before) = (comparisons(), cpu::seconds());

    let overwrite = move |number| store::write(Rng::with_seed(number).u64(..keys), VALUE_BYTES);
    ClosedLoop::new(row("full load"), 64)
        .duration(DURATION)
        .propose(leader.clone(), overwrite)
        .await;

    let compared = comparisons() - compared_before;
    let percent = 100.0 * compared as f64 * cpu_of_one / (cpu::seconds() - cpu_before);
    let name = row("comparisons under full load");
    println!("{name:NAME_WIDTH$} count={compared} cpu_percent={percent:.2}");
    cluster.stop().await
}

async fn compare(node: &Node<Store>, count: u32) -> Result<(), ProposeError> {
    for _ in 0..count {
        node.raft().compare_states().await?;
    }
    Ok(())
}

const DURATION: Duration = Duration::from_secs(40);
