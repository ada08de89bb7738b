//! Servers that lead before their election timeout.

use std::time::Duration;

use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{Change, Status};

use crate::harness::{Journal, address};
use crate::machines::{LIMIT, run, run_with_seed, start};

const TICK: Duration = Duration::from_millis(50);

#[test]
fn new_single_server_serves_before_its_first_tick() {
    run(|machines| async move {
        let builder = machines.builder(1, Journal::default()).single_server();
        let node = builder.configure(|config| config.lease_reads = true).start().await.unwrap();
        assert_eq!(node.status().membership.version().kontiki, 10);
        node.propose(&"x".to_owned()).await.unwrap();
        assert!(machines.sim.elapsed() < TICK, "{:?}", machines.sim.elapsed());
    });
}

#[test]
fn new_cluster_of_three_is_ready_before_its_first_election_timeout() {
    for seed in 0..5 {
        run_with_seed(seed, |machines| async move {
            let nodes = machines.three::<Journal>().await;
            assert!(machines.sim.elapsed() < 10 * TICK, "{:?}", machines.sim.elapsed());
            assert!(nodes.iter().all(|node| node.status().term == 2), "one election is enough");
        });
    }
}

#[test]
fn cluster_is_ready_soon_after_its_last_server_has_started() {
    for seed in 0..5 {
        run_with_seed(seed, |machines| async move {
            let mut nodes = Vec::new();
            for n in 1..=3 {
                machines.pause(3 * TICK).await;
                nodes.push(machines.member(n, Journal::default()).start().await.unwrap());
            }

            let began = machines.sim.elapsed();
            for node in &nodes {
                node.ready(LIMIT).await.unwrap();
            }
            let waited = machines.sim.elapsed() - began;
            assert!(waited < 6 * TICK, "{waited:?}");
        });
    }
}

#[test]
fn restarted_single_server_waits_for_three_heartbeats() {
    run(|machines| async move {
        machines.single(Journal::default()).await.shutdown().await.unwrap();
        let began = machines.sim.elapsed();
        machines.single(Journal::default()).await;
        let waited = machines.sim.elapsed() - began;
        assert!((6 * TICK..8 * TICK).contains(&waited), "{waited:?}");
    });
}

#[test]
fn server_with_its_data_in_memory_leads_at_once() {
    run(|machines| async move {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        for _ in 0..2 {
            let builder = machines.builder(1, Journal::default()).log_store(Box::new(log.clone()));
            let builder = builder.snapshot_store(std::sync::Arc::new(snapshots.clone()));
            start(builder.single_server()).await.shutdown().await.unwrap();
        }
        assert!(machines.sim.elapsed() < TICK, "{:?}", machines.sim.elapsed());
    });
}

/// The snapshot has two voters. The changes after it must be in force before the server campaigns.
#[test]
fn only_voter_leads_early_after_it_has_read_its_changes() {
    run(|machines| async move {
        let first = machines.growing(Journal::default()).await;
        let second = start(machines.builder(2, Journal::default()).cluster([address(1)])).await;
        let both_vote = |status: &Status| status.membership.voters().count() == 2;
        first.raft().wait_until(LIMIT, both_vote).await.unwrap();
        first.raft().snapshot().await.unwrap();
        first.raft().change_membership(Change::Demote(second.raft().id())).await.unwrap();
        machines.sim.kill(1);
        let began = machines.sim.elapsed();
        machines.growing(Journal::default()).await;
        assert!(machines.sim.elapsed() - began < 10 * TICK);
    });
}
