//! Volumes that are missing or lost, and disaster recovery.

use std::sync::Arc;

use kontiki::host::StoppedHost;
use kontiki::recovery::StoppedServer;
use kontiki::runtime::{FileOp, Files as _, Runtime as _};
use kontiki::storage::{FileLogStore, FileSnapshotStore, StorageError};
use kontiki::{Change, ClusterId, StartError, StopReason};

use super::servers::{MARKER, Servers, Shape};
use crate::disk_faults::STORE;
use crate::machines::{LIMIT, SECOND};

/// Existing data does not replace either guard.
pub(super) async fn start_needs_the_mount_and_the_marker(servers: &mut Servers) {
    servers.shut_down(3).await;
    servers.machines.sim.set_mount_point(3, "data", false);
    let error = refusal(servers, 3).await;
    assert!(matches!(error, StorageError::NotMounted), "{error}");

    servers.machines.sim.set_mount_point(3, "data", true);
    let remove = FileOp::Remove { name: MARKER.to_owned() };
    servers.machines.sim.process(3).files("data").run(vec![remove]).await.unwrap();
    let error = refusal(servers, 3).await;
    assert!(matches!(error, StorageError::MarkerMissing { .. }), "{error}");

    servers.mount_volume(3).await;
    servers.start(3).await;
}

async fn refusal(servers: &mut Servers, n: u64) -> StorageError {
    match servers.try_start(n).await {
        Err(StartError::DataDir { source, .. }) => source,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn empty_volumes_form_no_cluster(servers: &mut Servers) {
    servers.kill_all();
    for n in 1..=3 {
        servers.machines.sim.move_directory(n, "data", "volume");
        servers.mount_volume(n).await;
    }

    // The second start finds the files of the first one.
    for _ in 0..2 {
        for n in 1..=3 {
            servers.try_start(n).await.unwrap();
        }
        servers.machines.pause(20 * SECOND).await;
        for n in 1..=3 {
            assert!(servers.server(n).raft().status().cluster.is_nil());
        }
        servers.kill_all();
    }

    for n in 1..=3 {
        servers.machines.sim.remove_directory(n, "data");
        servers.machines.sim.move_directory(n, "volume", "data");
    }
    servers.start_all().await;
}

pub(super) async fn server_stops_if_its_directory_vanishes(servers: &mut Servers) {
    servers.machines.sim.move_directory(3, "data", "volume");
    let end = servers.server(3).run_until(servers.machines.pause(LIMIT)).await;
    assert!(matches!(end, Err(StopReason::Storage(StorageError::Replaced { .. }))), "{end:?}");

    servers.write(1).await;
    servers.machines.sim.move_directory(3, "volume", "data");
    servers.start(3).await;
}

pub(super) async fn lost_server_is_replaced(servers: &mut Servers) {
    servers.machines.sim.kill(3);
    servers.work(1, 3).await;
    let removal = Change::Remove(servers.server(3).raft().id());
    servers.server(1).raft().change_membership(removal).await.unwrap();
    join_with_new_volumes(servers, &[3]).await;
}

pub(super) async fn recovery_keeps_the_data_and_skips_positions(servers: &mut Servers) {
    const POSITIONS: u64 = 1_000_000_000_000;
    const TERMS: u64 = 1_000_000;

    servers.write(1).await;
    let before = Vec::from_iter(servers.server(1).groups().iter().map(|group| group.status().last));
    servers.kill_all();
    recover_first(servers).await;
    servers.start(1).await;

    servers.write(1).await;
    for (group, old) in servers.server(1).groups().iter().zip(before) {
        let new = group.status().last;
        assert!(new.index > old.index + POSITIONS, "{new} follows {old}");
        assert!(new.term > old.term + TERMS, "{new} follows {old}");
    }
    join_with_new_volumes(servers, &[2, 3]).await;
}

/// Makes server 1 the only member of a new cluster.
async fn recover_first(servers: &Servers) {
    let process = servers.machines.sim.process(1);
    let cluster = ClusterId::from_random(process.random(), process.random());
    let log = process.files("data/log");
    let snapshots = process.files("data/snapshots");

    match servers.shape {
        Shape::Host => {
            let mut data = StoppedHost::new(log, snapshots, process).await.unwrap();
            data.recover(cluster).await.unwrap();
            data.close().await;
        }
        Shape::Node => {
            let log = FileLogStore::open(log, STORE).await.unwrap();
            let snapshots = FileSnapshotStore::open(snapshots).await.unwrap();
            let data = StoppedServer::new(Box::new(log), Arc::new(snapshots)).await.unwrap();
            data.recover(cluster).await.unwrap();
        }
    }

    // The recovery must be durable when it returns.
    servers.machines.sim.kill(1);
}

async fn join_with_new_volumes(servers: &mut Servers, joiners: &[u64]) {
    for &n in joiners {
        servers.machines.sim.remove_directory(n, "data");
        servers.mount_volume(n).await;
        servers.start(n).await;
    }
    servers.settle().await;
    servers.place_groups().await;
}
