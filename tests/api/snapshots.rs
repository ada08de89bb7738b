use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::AsyncReadExt as _;
use kontiki::membership::ServerHealth;
use kontiki::runtime::ByteReader;
use kontiki::storage::{SnapshotMeta, SnapshotStore as _};
use kontiki::{BoxError, Command, LogId, Parts, Raft, Snapshot, StateMachine, typed};

use crate::harness::{Cluster, Journal, Server, address, id, on_sim};
use crate::stores::FaultySnapshots;

pub(crate) async fn lagging_server_catches_up_from_a_snapshot(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 20;
    cluster.config.trailing_entries = 5;
    let leader = cluster.form(3).await;
    let behind = cluster.others(leader)[0];
    cluster.network.isolate(&address(behind));
    for _ in 0..60 {
        cluster.write(leader, "x").await;
    }
    let raft = cluster.raft(leader);
    cluster.until("a snapshot is taken", |_| raft.status().counters.snapshots_taken >= 2).await;
    cluster.network.heal();
    cluster.until("the server has caught up", |c| c.lines(behind).len() == 60).await;
    assert!(cluster.raft(behind).status().counters.snapshots_installed >= 1);
    let leader = cluster.leader().await;
    assert_eq!(cluster.write(behind, "y").await, 61);
    assert_eq!(cluster.write(leader, "z").await, 62);
}

/// The leader reads the missing entries from its log store, because its cache does not hold them.
pub(crate) async fn lagging_server_catches_up_from_the_log(mut cluster: Cluster) {
    cluster.config.max_log_cache_bytes = 0;
    cluster.config.snapshot_after_entries = 0;
    let leader = cluster.form(3).await;
    let behind = cluster.others(leader)[0];
    cluster.network.isolate(&address(behind));
    for _ in 0..60 {
        cluster.write(leader, "x").await;
    }
    cluster.network.heal();
    cluster.until("the server has caught up", |c| c.lines(behind).len() == 60).await;
    assert_eq!(cluster.raft(behind).status().counters.snapshots_installed, 0);
}

pub(crate) async fn snapshot_transfer_is_limited_and_reported(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.request_timeout = Duration::from_secs(60);
    let leader = cluster.form(1).await;
    for _ in 0..40 {
        cluster.write(leader, &"x".repeat(10_000)).await;
    }
    cluster.start(2).await;
    let (raft, began) = (cluster.raft(2), cluster.runtime.now());
    let joined = cluster.spawn(async move {
        raft.join(&[address(leader)]).await.unwrap();
    });
    cluster.pause(2_000).await;
    let progress = cluster.raft(leader).status().progress;
    let second = progress.iter().find(|one| one.id == id(2)).unwrap();
    let is_halfway = (100_000..300_000).contains(&second.sent_bytes);
    assert!(is_halfway && second.snapshot_bytes > 400_000, "{second:?}");
    assert_eq!(second.health, ServerHealth::Behind);
    cluster.until("the server has joined", |_| joined.load(Ordering::SeqCst)).await;
    assert!(cluster.runtime.now() - began >= Duration::from_secs(4));
}

/// The old leader would otherwise keep the new server busy with a useless snapshot.
pub(crate) async fn snapshot_transfer_ends_with_the_leadership(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.request_timeout = Duration::from_secs(60);
    let leader = cluster.form(3).await;
    for _ in 0..40 {
        cluster.write(leader, &"x".repeat(10_000)).await;
    }
    let next = cluster.others(leader)[0];
    cluster.start(4).await;
    let (raft, began) = (cluster.raft(4), cluster.runtime.now());
    let joined = cluster.spawn(async move {
        raft.join(&[address(leader)]).await.unwrap();
    });
    cluster.pause(1_000).await;
    cluster.raft(leader).transfer_leadership(id(next)).await.unwrap();
    cluster.until("the server has joined", |_| joined.load(Ordering::SeqCst)).await;
    let time = cluster.runtime.now() - began;
    assert!(time < Duration::from_secs(7), "{time:?}");
}

pub(crate) async fn restart_loads_the_last_snapshot(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 10;
    cluster.config.trailing_entries = 0;
    cluster.form(1).await;
    let (raft, mut written) = (cluster.raft(1), Vec::new());
    for _ in 0..35 {
        cluster.write(1, "x").await;
        written.push(raft.status().applied);
    }
    // At most nine lines are missing in it.
    let is_last = |status: kontiki::Status| status.snapshot.index >= written[25];
    cluster.until("the last snapshot is taken", |_| is_last(raft.status())).await;
    let taken = raft.status().snapshot;
    drop(raft);
    cluster.start(1).await;
    cluster.leader().await;
    assert!(cluster.raft(1).status().snapshot >= taken);
    assert_eq!(cluster.write(1, "y").await, 36);
}

/// Stores its state itself, up to `applied`. Records the snapshots that it is restored from.
struct OnDisk {
    applied: LogId,
    restored: Arc<Mutex<Vec<LogId>>>,
}

#[async_trait]
impl StateMachine for OnDisk {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(self.applied)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Err("the test takes no snapshot".into())
    }

    async fn restore(&mut self, meta: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        self.restored.lock().unwrap().push(meta.log_id);
        from.read_to_end(&mut Vec::new()).await?;
        Ok(())
    }
}

/// Stops a server with two snapshots, the newer of which is damaged.
async fn damage_snapshot(cluster: &mut Cluster) -> (Server, Arc<FaultySnapshots>) {
    cluster.config.snapshot_after_entries = 10;
    cluster.config.trailing_entries = 0;
    cluster.config.snapshots_to_keep = 2;
    cluster.form(1).await;
    for _ in 0..35 {
        cluster.write(1, "x").await;
    }
    cluster.raft(1).shutdown().await.unwrap();
    let server = cluster.servers.remove(&1).unwrap();
    let all = server.snapshots.list().await.unwrap();
    assert_eq!(all.len(), 2);
    let (store, damaged) = (server.snapshots.clone(), Some(all[0].log_id));
    let snapshots =
        Arc::new(FaultySnapshots { store, damaged, ..FaultySnapshots::new(&cluster.runtime) });
    (server, snapshots)
}

pub(crate) async fn node_starts_from_the_snapshot_before_a_damaged_one(mut cluster: Cluster) {
    let (server, snapshots) = damage_snapshot(&mut cluster).await;
    let damaged = snapshots.damaged.unwrap();
    let (state_machine, journal) = typed::machine(Journal::default());
    let parts = cluster.parts(1, &server.log, &server.snapshots);
    let raft = Raft::start(Parts { state_machine, snapshots, ..parts }).await.unwrap();
    raft.ready(Duration::from_secs(60)).await.unwrap();
    assert_eq!(journal.read(|journal| journal.0.len()), 35);
    let rest = server.snapshots.list().await.unwrap();
    assert!(rest.iter().all(|meta| meta.log_id != damaged), "the damaged snapshot is removed");
}

/// The damaged snapshot has already replaced a part of the state, which was newer than the other
/// snapshot.
pub(crate) async fn state_on_disk_is_replaced_after_a_failed_restoration(mut cluster: Cluster) {
    let (server, snapshots) = damage_snapshot(&mut cluster).await;
    let (damaged, all) = (snapshots.damaged.unwrap(), server.snapshots.list().await.unwrap());
    let restored = Arc::<Mutex<Vec<LogId>>>::default();
    let applied = LogId { index: damaged.index - 1, ..damaged };
    let state_machine = Box::new(OnDisk { applied, restored: Arc::clone(&restored) });
    let parts = cluster.parts(1, &server.log, &server.snapshots);
    let raft = Raft::start(Parts { state_machine, snapshots, ..parts }).await.unwrap();
    assert_eq!(*restored.lock().unwrap(), [damaged, all[1].log_id]);
    raft.shutdown().await.unwrap();
}

pub(crate) async fn interrupted_snapshot_transfer_continues(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.request_timeout = Duration::from_secs(60);
    cluster.form(1).await;
    for _ in 0..40 {
        cluster.write(1, &"x".repeat(10_000)).await;
    }
    cluster.start(2).await;
    let (raft, began) = (cluster.raft(2), cluster.runtime.now());
    let joined = cluster.spawn(async move {
        raft.join(&[address(1)]).await.unwrap();
    });
    cluster.pause(2_000).await;
    cluster.start(1).await;
    cluster.until("the server has joined", |_| joined.load(Ordering::SeqCst)).await;
    let time = cluster.runtime.now() - began;
    assert!(time < Duration::from_millis(5_500), "the transfer started again: {time:?}");
    assert_eq!(cluster.lines(2).len(), 40);
}

/// No new command causes another snapshot, and failed transfers would postpone it.
#[test]
fn unreadable_snapshot_of_the_leader_is_replaced() {
    on_sim(|mut cluster| {
        Box::pin(async move {
            cluster.config.trailing_entries = 0;
            cluster.config.snapshots_to_keep = 1;
            let leader = cluster.form(3).await;
            cluster.settle(leader).await;
            let behind = cluster.others(leader)[0];
            cluster.network.isolate(&address(behind));
            cluster.write(leader, "a").await;
            cluster.pause(1_000).await;
            let (raft, store) = (cluster.raft(leader), &cluster.servers[&leader].snapshots);
            store.remove(&raft.snapshot().await.unwrap()).await.unwrap();
            let taken = raft.status().counters.snapshots_taken;
            cluster.network.heal();
            cluster.until("the server has caught up", |c| c.lines(behind) == ["a"]).await;
            cluster.pause(5_000).await;
            assert_eq!(raft.status().counters.snapshots_taken, taken + 1);
        })
    });
}
