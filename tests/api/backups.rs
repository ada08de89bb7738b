//! Snapshots on demand, backups, and new clusters that start from them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join;
use futures::io::Cursor;
use kontiki::backup::RestoreError;
use kontiki::recovery::restore;
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotStore as _};
use kontiki::{Parts, Raft, StartError};

use crate::harness::{Cluster, address};
use crate::stores::FaultySnapshots;

pub(crate) async fn snapshot_is_taken_on_demand(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 0;
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.write(follower, "a").await;
    let applied = cluster.raft(follower).status().applied;
    let meta = cluster.raft(follower).snapshot().await.unwrap();
    assert!(meta.log_id.index >= applied);
    assert_eq!(cluster.raft(follower).status().snapshot, meta.log_id);
    assert_eq!(cluster.raft(follower).snapshot().await.unwrap(), meta, "nothing has changed");
    assert!(cluster.raft(leader).status().snapshot < meta.log_id);
}

pub(crate) async fn backup_creates_a_new_cluster(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    // The state has several parts in the archive.
    let long: String = (0..10_000).map(|number| number.to_string()).collect();
    for _ in 0..4 {
        cluster.write(leader, &long).await;
    }
    let mut backup = Vec::new();
    let included = cluster.raft(cluster.others(leader)[0]).backup(&mut backup).await.unwrap();
    let old = cluster.raft(leader).status();
    assert!(included.index <= old.last.index);
    cluster.write(leader, "after the backup").await;
    for n in 1..=3 {
        cluster.servers.remove(&n).unwrap().raft.shutdown().await.unwrap();
    }

    cluster.start(4).await;
    let server = cluster.servers.remove(&4).unwrap();
    server.raft.shutdown().await.unwrap();
    cluster.pause(1).await;
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let restore_to = async |bytes: Vec<u8>| {
        let (log, snapshots) = (Box::new(log.clone()), Arc::new(snapshots.clone()));
        restore(Box::pin(Cursor::new(bytes)), &*cluster.runtime, log, snapshots).await
    };
    // A damaged backup leaves no data.
    for (position, name) in [(backup.len() / 2, "content"), (backup.len() - 6, "checksum")] {
        let mut damaged = backup.clone();
        damaged[position] ^= 1;
        let result = restore_to(damaged).await;
        assert!(matches!(result, Err(RestoreError::Archive(_))), "{name}: {result:?}");
    }
    let truncated = restore_to(backup[..backup.len() - 600].to_vec()).await;
    assert!(matches!(truncated, Err(RestoreError::Archive(_))), "{truncated:?}");
    restore_to(backup.clone()).await.unwrap();
    assert!(matches!(restore_to(backup).await, Err(RestoreError::NotEmpty)));

    // The harness sets the ids of servers, but this one has a random id.
    let (machine, state) = kontiki::typed::machine(crate::harness::Journal::default());
    let mut parts = cluster.parts(4, &log, &snapshots);
    (parts.config.id, parts.state_machine) = (None, machine);
    let raft = Raft::start(parts).await.unwrap();
    raft.ensure_linearizable().await.unwrap();
    assert_eq!(state.read(|journal| journal.0.clone()), vec![long; 4]);
    assert_ne!(raft.status().cluster, old.cluster);
    let announced = |status: &kontiki::Status| status.membership.member_at(&address(4)).is_some();
    raft.wait_until(Duration::from_secs(5), announced).await.unwrap();
    cluster.start(5).await;
    cluster.raft(5).join(&[address(4)]).await.unwrap();
    cluster.until("the new server has the state", |c| c.lines(5).len() == 4).await;
}

/// An operator may copy the snapshots of another cluster to restore them.
pub(crate) async fn copied_snapshot_is_not_ignored(mut cluster: Cluster) {
    cluster.form(1).await;
    for _ in 0..9 {
        cluster.write(1, "x").await;
    }
    let meta = cluster.raft(1).snapshot().await.unwrap();
    let old = cluster.servers.remove(&1).unwrap();
    old.raft.shutdown().await.unwrap();
    cluster.start(2).await;
    let raft = cluster.raft(2);
    raft.bootstrap(vec![crate::harness::member(2)], "other").await.unwrap();
    raft.shutdown().await.unwrap();
    let new = cluster.servers.remove(&2).unwrap();
    let mut copy = new.snapshots.create(meta.clone()).await.unwrap();
    let state = old.snapshots.open(&meta, 0).await.unwrap();
    futures::io::copy(state, &mut copy).await.unwrap();
    copy.commit().await.unwrap();
    let error = Raft::start(cluster.parts(2, &new.log, &new.snapshots)).await.unwrap_err();
    assert!(
        matches!(&error, StartError::Inconsistent(text) if text.contains("restore")),
        "{error}"
    );
}

/// The newer snapshot replaces the one that the backup is about to read.
pub(crate) async fn backup_continues_with_a_newer_snapshot(mut cluster: Cluster) {
    let snapshots =
        Arc::new(FaultySnapshots { is_slow: true, ..FaultySnapshots::new(&cluster.runtime) });
    cluster.form_with(1, |parts| Parts { snapshots, ..parts }).await;
    cluster.write(1, "a").await;
    let raft = cluster.raft(1);
    let newer = async {
        cluster.pause(100).await;
        cluster.write(1, "b").await;
        raft.snapshot().await.unwrap()
    };
    let (included, newer) = join(raft.backup(&mut Vec::new()), newer).await;
    assert!(included.unwrap() >= newer.log_id);
}

/// The transfer of a large state to a new server may take hours.
pub(crate) async fn backup_does_not_wait_for_a_transfer(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.request_timeout = Duration::from_secs(60);
    cluster.form(1).await;
    for _ in 0..40 {
        cluster.write(1, &"x".repeat(10_000)).await;
    }
    cluster.start(2).await;
    let raft = cluster.raft(2);
    let joined = cluster.spawn(async move { raft.join([address(1)]).await.unwrap() });
    cluster.pause(1_000).await;
    let began = cluster.runtime.now();
    cluster.back_up(1, "new").await;
    let time = cluster.runtime.now() - began;
    assert!(time < Duration::from_secs(1), "{time:?}");
    assert!(!joined.load(Ordering::SeqCst), "the transfer has ended");
}

/// The follower does not know yet that the command is committed.
pub(crate) async fn backup_contains_acknowledged_commands(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.raft(cluster.others(leader)[0]);
    cluster.pause(1_000).await;
    cluster.delay_messages(20);
    let written = cluster.raft(leader).propose("\"a\"").await.unwrap().log_id;
    let included = follower.backup(&mut Vec::new()).await.unwrap();
    assert!(included >= written, "the backup ends at {included}, before {written}");
}

pub(crate) async fn failed_restoration_of_a_backup_can_be_repeated(mut cluster: Cluster) {
    cluster.form(1).await;
    cluster.write(1, "a").await;
    let mut backup = Vec::new();
    cluster.raft(1).backup(&mut backup).await.unwrap();
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let restore_to = async |log: MemoryLogStore| {
        let (log, snapshots) = (Box::new(log), Arc::new(snapshots.clone()));
        restore(Box::pin(Cursor::new(backup.clone())), &*cluster.runtime, log, snapshots).await
    };
    log.fail_next_write();
    let failed = restore_to(log.clone()).await;
    assert!(matches!(failed, Err(RestoreError::Storage(_))), "{failed:?}");
    restore_to(log.crash(0)).await.unwrap();
}
