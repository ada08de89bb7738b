//! Disks that become corrupt, full or hung more than once.

use futures::future::join_all;
use kontiki::{DiskSpace, Health, ProposeError};

use super::servers::Servers;
use crate::machines::{LIMIT, SECOND};

pub(super) async fn corrupt_segment_is_healed(servers: &mut Servers) {
    let note = servers.write(1).await;
    corrupt_and_heal(servers, "log", &note).await;
}

pub(super) async fn corrupt_snapshot_is_healed(servers: &mut Servers) {
    let note = servers.write(1).await;
    for n in 1..=3 {
        servers.take_snapshots(n).await;
    }
    corrupt_and_heal(servers, "snapshots", &note).await;
}

async fn corrupt_and_heal(servers: &mut Servers, store: &str, note: &str) {
    servers.machines.pause(SECOND).await;
    let expected = findings(servers).map(|count| count + 1);
    for n in 1..=3 {
        servers.machines.flip(n, store, note).await;
    }

    let deadline = servers.machines.sim.elapsed() + LIMIT;
    while findings(servers) != expected {
        assert!(servers.machines.sim.elapsed() < deadline, "{:?}", findings(servers));
        servers.machines.pause(SECOND).await;
    }
    servers.assert_recovered().await;
    assert_eq!(findings(servers), expected);
}

/// Returns the number of corrupt files that each server has found.
fn findings(servers: &Servers) -> [u64; 3] {
    [1, 2, 3].map(|n| {
        let rafts = servers.server(n).rafts();
        rafts.iter().map(|raft| raft.status().counters.corrupt_files).sum()
    })
}

pub(super) async fn full_cluster_rejects_commands_and_serves_reads(servers: &mut Servers) {
    fill_disks(servers, &[1, 2, 3]).await;
    for n in 1..=3 {
        let groups = servers.server(n).groups();
        let note = "+rejected".to_owned();
        let results = join_all(groups.iter().map(|group| group.propose(&note))).await;
        assert_eq!(results, vec![Err(ProposeError::StorageFull); groups.len()]);
        assert_eq!(servers.server(n).raft().status().health(), Health::Ready);
        servers.assert_notes(n).await;
    }
    free_disks(servers);
}

pub(super) async fn full_leader_hands_over_and_prevents_a_stop(servers: &mut Servers) {
    fill_disks(servers, &[1]).await;
    servers.work(2, 3).await;
    for group in servers.server(1).groups() {
        assert!(!group.status().can_serve);
    }
    servers.server(2).may_stop(SECOND).await.unwrap_err();
    free_disks(servers);
}

/// Lets another process take all space, also what the servers free by compacting their logs.
async fn fill_disks(servers: &Servers, full: &[u64]) {
    for group in servers.server(1).groups() {
        group.propose(&"100000".to_owned()).await.unwrap();
    }
    for &n in full {
        servers.take_snapshots(n).await;
    }

    for _ in 0..6 {
        for &n in full {
            servers.machines.sim.set_free_disk_bytes(n, Some(0));
        }
        servers.machines.pause(2 * SECOND).await;
    }
    for &n in full {
        assert_eq!(servers.server(n).raft().status().disk_space, DiskSpace::Full);
    }
}

fn free_disks(servers: &Servers) {
    for n in 1..=3 {
        servers.machines.sim.set_free_disk_bytes(n, Some(10_000_000));
    }
}

pub(super) async fn leader_with_a_hung_disk_is_replaced(servers: &mut Servers) {
    let log = servers.machines.sim.process(1).files("data/log");
    log.set_stalled(true);
    servers.work(2, 8).await;
    for raft in servers.server(1).rafts() {
        let status = raft.status();
        assert!(!status.can_serve && status.health() != Health::Ready, "{status:?}");
    }
    log.set_stalled(false);
}
