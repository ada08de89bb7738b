//! Settings that are invalid, or change while a node runs.

use std::time::Duration;

use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{Raft, StartError};

use crate::harness::{Cluster, id};

pub(crate) async fn invalid_config_is_rejected(mut cluster: Cluster) {
    cluster.config.election_timeout = Duration::from_millis(1);
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let error = Raft::start(cluster.parts(1, &log, &snapshots)).await.unwrap_err();
    let StartError::Config(error) = error else { panic!("{error}") };
    assert_eq!(error.field, "election_timeout");
}

/// P50.
pub(crate) async fn settings_can_be_changed_while_a_node_runs(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    let raft = cluster.raft(follower);
    let invalid = raft.configure(|settings| {
        settings.snapshot_after_entries = 1;
        settings.max_snapshot_rate = 1;
    });
    assert_eq!(invalid.unwrap_err().field, "max_snapshot_rate");
    for _ in 0..9 {
        cluster.write(follower, "x").await;
    }
    cluster.pause(100).await;
    assert_eq!(raft.status().counters.snapshots_taken, 0, "the valid part has no effect either");

    let zone = || ("zone".to_owned(), "a".to_owned());
    raft.configure(|settings| {
        settings.snapshot_after_entries = 5;
        settings.metadata.extend([zone()]);
    })
    .unwrap();
    cluster.until("a snapshot is taken", |_| raft.status().counters.snapshots_taken > 0).await;
    let is_known = |cluster: &Cluster| {
        let membership = cluster.raft(leader).status().membership;
        membership.member(id(follower)).unwrap().metadata == [zone()].into()
    };
    cluster.until("the others know the metadata", is_known).await;
}

pub(crate) async fn settings_may_depend_on_the_status(mut cluster: Cluster) {
    cluster.form(1).await;
    let (raft, (done, result)) = (cluster.raft(1), std::sync::mpsc::channel());
    let change = move || {
        let priority = || i32::from(raft.status().can_serve);
        done.send(raft.configure(|settings| settings.priority = priority())).unwrap();
    };
    std::thread::Builder::new().spawn(change).unwrap();
    assert_eq!(result.recv_timeout(Duration::from_secs(300)), Ok(Ok(())));
}
