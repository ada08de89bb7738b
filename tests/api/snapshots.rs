use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::AsyncReadExt as _;
use kontiki::runtime::ByteReader;
use kontiki::storage::{FileSnapshotStore, SnapshotMeta, SnapshotStore as _};
use kontiki::typed::{self, State};
use kontiki::{BoxError, Command, LogId, Parts, ProposeError, Raft, Snapshot, StateMachine};
use serde::{Deserialize, Serialize};

use crate::harness::{Cluster, Journal, Server, member};
use crate::stores::FaultySnapshots;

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

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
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

/// An operator shortens the interval because the log grows.
pub(crate) async fn shorter_snapshot_interval_takes_effect_at_once(mut cluster: Cluster) {
    cluster.config.min_snapshot_interval = Duration::from_secs(24 * 3_600);
    cluster.config.snapshot_after_entries = 5;
    cluster.form(1).await;
    for _ in 0..9 {
        cluster.write(1, "x").await;
    }
    cluster.pause(1_000).await;
    let raft = cluster.raft(1);
    assert_eq!(raft.status().counters.snapshots_taken, 0);
    raft.configure(|settings| settings.min_snapshot_interval = Duration::ZERO).unwrap();
    let is_taken = |_: &Cluster| raft.status().counters.snapshots_taken > 0;
    cluster.until("a snapshot is taken", is_taken).await;
}

/// Files accept only a part of a long write.
pub(crate) async fn long_state_is_saved_in_files(mut cluster: Cluster) {
    let files = cluster.runtime.directory(Path::new("snapshots")).unwrap();
    let snapshots = Arc::new(FileSnapshotStore::open(files).await.unwrap());
    cluster.form_with(1, |parts| Parts { snapshots, ..parts }).await;
    cluster.fill(1, 200_000).await;
    cluster.raft(1).snapshot().await.unwrap();
}

/// Otherwise, the full log would reject commands until a restart.
pub(crate) async fn snapshot_is_retried_when_the_store_works(mut cluster: Cluster) {
    cluster.config.max_log_bytes = 20_000;
    let store = cluster.form_with_faults(1).await;
    cluster.fill(30, 1_000).await;
    store.is_full.store(true, Ordering::SeqCst);
    cluster.raft(1).snapshot().await.unwrap_err();
    let rejected = cluster.node(1).propose(&"x".to_owned()).await;
    assert!(matches!(rejected, Err(ProposeError::LogFull { .. })), "{rejected:?}");
    store.is_full.store(false, Ordering::SeqCst);
    let is_taken = |c: &Cluster| c.raft(1).status().snapshot_error.is_none();
    cluster.until("a snapshot is taken", is_taken).await;
    cluster.fill(1, 1_000).await;
}

pub(crate) async fn broken_snapshot_store_stops_no_cluster(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 10;
    cluster.config.max_log_bytes = 20_000;
    let store = cluster.form_with_faults(3).await;
    store.is_full.store(true, Ordering::SeqCst);
    cluster.fill(30, 1_000).await;
    cluster.pause(100).await;
    assert!(cluster.raft(1).status().snapshot_error.is_some());
    cluster.fill(1, 1_000).await;
}

/// The newest one may be damaged at the next start.
pub(crate) async fn restart_keeps_the_earlier_snapshots(mut cluster: Cluster) {
    cluster.config.snapshots_to_keep = 3;
    cluster.form(1).await;
    for _ in 0..3 {
        cluster.write(1, "x").await;
        cluster.raft(1).snapshot().await.unwrap();
    }
    cluster.start(1).await;
    assert_eq!(cluster.servers[&1].snapshots.list().await.unwrap().len(), 3);
}

pub(crate) async fn entries_before_a_restart_count_for_the_next_snapshot(mut cluster: Cluster) {
    cluster.config.snapshot_after_bytes = 100_000;
    cluster.form(1).await;
    cluster.fill(8, 10_000).await;
    assert_eq!(cluster.raft(1).status().counters.snapshots_taken, 0);
    cluster.start(1).await;
    cluster.fill(4, 10_000).await;
    let is_taken = |c: &Cluster| c.raft(1).status().counters.snapshots_taken > 0;
    cluster.until("a snapshot is taken", is_taken).await;
}

/// JSON stores NaN as `null`, which cannot be read back.
#[derive(Clone, Deserialize, Serialize)]
struct Price(f64);

impl State for Price {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {
        self.0 = f64::NAN;
    }
}

/// The check needs memory for a second copy of the state.
pub(crate) async fn check_of_snapshots_can_be_switched_off(mut cluster: Cluster) {
    cluster.config.check_snapshots = false;
    let node = cluster.start_with(1, Price(1.0)).await;
    node.raft().bootstrap(vec![member(1)], "test").await.unwrap();
    node.propose(&()).await.unwrap();
    node.raft().snapshot().await.unwrap();
}
