//! Servers whose disk is slow or does not respond.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki::{Health, RaftRole};

use crate::harness::{Cluster, on_sim_with_seed};

/// P4, P61.
pub(crate) async fn leader_with_stalled_disk_is_replaced(cluster: Cluster) {
    replace_stalled_leader(cluster).await;
}

/// Returns the time from the stall to the first command that a new leader has committed.
async fn replace_stalled_leader(mut cluster: Cluster) -> Duration {
    let old = cluster.form(3).await;
    cluster.write(old, "a").await;
    let follower = cluster.others(old)[0];
    let began = cluster.runtime.now();
    cluster.logs.stalled.store(old, Ordering::Relaxed);
    // The followers commit this command without the disk of the leader.
    cluster.write(follower, "b").await;
    let is_replaced = |cluster: &Cluster| {
        let others = cluster.others(old).into_iter().map(|n| cluster.raft(n).status());
        others.into_iter().any(|status| status.role == RaftRole::Leader && status.can_serve)
    };
    cluster.until("the leader is replaced", is_replaced).await;
    cluster.write(follower, "c").await;
    let replaced_after = cluster.runtime.now() - began;
    let health = cluster.raft(old).status().health();
    assert!(matches!(health, Health::DiskStalled { .. }), "{health}");

    cluster.logs.stalled.store(0, Ordering::Relaxed);
    cluster.until("the old leader follows", |cluster| cluster.lines(old).len() == 3).await;
    cluster.write(old, "d").await;
    assert_eq!(cluster.lines(old), ["a", "b", "c", "d"]);
    let is_ready = |cluster: &Cluster| cluster.raft(old).status().health() == Health::Ready;
    cluster.until("the old leader is ready", is_ready).await;
    replaced_after
}

#[cfg(feature = "slow-tests")]
#[test]
fn stalled_leader_is_replaced_in_three_timeouts() {
    /// Whether the time was exceeded, for each seed.
    static EXCEEDED: Mutex<Vec<bool>> = Mutex::new(Vec::new());
    for seed in 0..51 {
        on_sim_with_seed(seed, |cluster| {
            Box::pin(async {
                let max = 3 * cluster.config.election_timeout;
                let is_exceeded = replace_stalled_leader(cluster).await > max;
                EXCEEDED.lock().unwrap().push(is_exceeded);
            })
        });
    }
    let exceeded = EXCEEDED.lock().unwrap().iter().filter(|is_exceeded| **is_exceeded).count();
    assert!(exceeded <= 25, "{exceeded} of 51");
}

/// The write takes longer than an election timeout, but the disk works.
pub(crate) async fn long_command_on_a_slow_disk_costs_no_leadership(mut cluster: Cluster) {
    cluster.config.max_command_bytes = 8 << 20;
    cluster.logs.slow.store(1, Ordering::SeqCst);
    cluster.form_with(3, |parts| parts).await;
    let term = cluster.raft(1).status().term;
    cluster.fill(1, 4_000_000).await;
    let status = cluster.raft(1).status();
    assert_eq!((status.role, status.term), (RaftRole::Leader, term));
}
