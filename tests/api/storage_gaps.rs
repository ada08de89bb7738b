//! Snapshots and logs after failures, after restarts and during long transfers.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::io::Cursor;
use kontiki::backup::RestoreError;
use kontiki::recovery::restore;
use kontiki::storage::{
    FileSnapshotStore, MemoryLogStore, MemorySnapshotStore, SnapshotStore as _,
};
use kontiki::typed::State;
use kontiki::{LogId, Parts, ProposeError, RaftRole};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::harness::{Cluster, address, id, member};

/// Lets server `n` join. The result becomes `true` when it has received the state.
async fn join(cluster: &mut Cluster, n: u64) -> Arc<AtomicBool> {
    cluster.start(n).await;
    let raft = cluster.raft(n);
    cluster.spawn(async move { raft.join([address(1)]).await.unwrap() })
}

/// Files accept only a part of a long write.
pub(crate) async fn long_state_is_saved_in_files(mut cluster: Cluster) {
    let files = cluster.runtime.directory(Path::new("snapshots")).unwrap();
    let snapshots = Arc::new(FileSnapshotStore::open(files).await.unwrap());
    cluster.form_with(1, |parts| Parts { snapshots, ..parts }).await;
    cluster.fill(1, 200_000).await;
    cluster.raft(1).snapshot().await.unwrap();
}

/// Each server writes its pages in another order, as those of a `HashMap`.
#[derive(Clone)]
struct Book {
    pages: BTreeMap<String, String>,
    is_reversed: bool,
}

impl Serialize for Book {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.is_reversed {
            true => to.collect_map(self.pages.iter().rev()),
            false => to.collect_map(&self.pages),
        }
    }
}

impl<'de> Deserialize<'de> for Book {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(Self { pages: BTreeMap::deserialize(from)?, is_reversed: false })
    }
}

impl State for Book {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: LogId, page: String) {
        self.pages.insert(page[..2].to_owned(), page);
    }
}

/// Both leaders have a snapshot of the same entry, but with other bytes.
pub(crate) async fn transfer_continues_only_after_equal_bytes(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.snapshot_after_entries = 0;
    cluster.config.trailing_entries = 0;
    let mut nodes = Vec::new();
    for n in 1..=3 {
        let book = Book { pages: BTreeMap::new(), is_reversed: n == 2 };
        nodes.push(cluster.start_with(n, book).await);
    }
    for node in &nodes {
        let members = (1..=3).map(member).collect();
        node.raft().bootstrap(members, "test").await.unwrap();
    }
    nodes[0].ready(Duration::from_secs(10)).await.unwrap();
    cluster.pause(1_000).await;
    nodes[0].raft().transfer_leadership(id(1)).await.unwrap();
    cluster.network.isolate(&address(3));
    for number in 10..50 {
        let page = format!("{number}{}", "x".repeat(10_000));
        nodes[0].propose(&page).await.unwrap();
    }
    cluster.pause(1_000).await;
    let snapshot = nodes[0].raft().snapshot().await.unwrap();
    assert_eq!(nodes[1].raft().snapshot().await.unwrap(), snapshot);

    cluster.network.heal();
    cluster.pause(2_000).await;
    let progress = nodes[0].raft().status().progress;
    assert!(progress.iter().any(|one| one.sent_bytes > 100_000), "{progress:?}");
    nodes[0].raft().transfer_leadership(id(2)).await.unwrap();
    let has_all = |_: &Cluster| nodes[2].read_stale(|book| book.pages.len()) == 40;
    cluster.until("server 3 has all pages", has_all).await;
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

/// A new snapshot usually waits until the receiver has the last one.
pub(crate) async fn snapshots_limit_the_log_during_a_transfer(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.max_trailing_bytes = 100_000;
    cluster.config.snapshot_after_entries = 5;
    cluster.form(1).await;
    cluster.fill(40, 10_000).await;
    join(&mut cluster, 2).await;
    cluster.pause(1_000).await;
    let before = cluster.raft(1).status().counters.snapshots_taken;
    cluster.fill(20, 10_000).await;
    cluster.pause(100).await;
    let status = cluster.raft(1).status();
    assert!(status.progress.iter().any(|one| one.snapshot_bytes > 0), "the transfer has ended");
    assert!(status.counters.snapshots_taken > before, "the log has no limit");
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

/// A server behind a bad link would begin again after each interruption, and never join.
pub(crate) async fn interrupted_transfer_is_not_replaced(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.request_timeout = Duration::from_secs(60);
    cluster.config.snapshot_after_entries = 5;
    let store = cluster.form_with_faults(1).await;
    cluster.fill(40, 10_000).await;
    store.breaks.store(true, Ordering::SeqCst);
    let began = cluster.runtime.now();
    let joined = join(&mut cluster, 2).await;
    cluster.pause(1_000).await;
    cluster.fill(10, 1).await;
    cluster.until("the server has joined", |_| joined.load(Ordering::SeqCst)).await;
    assert!(!store.breaks.load(Ordering::SeqCst), "the transfer was not interrupted");
    let time = cluster.runtime.now() - began;
    assert!(time < Duration::from_millis(5_500), "the transfer started again: {time:?}");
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

/// Several servers may need the state after an outage.
pub(crate) async fn transfers_share_one_rate(mut cluster: Cluster) {
    cluster.config.max_snapshot_rate = 100_000;
    cluster.config.request_timeout = Duration::from_secs(60);
    cluster.form(1).await;
    cluster.fill(40, 10_000).await;
    let began = cluster.runtime.now();
    let joined = [join(&mut cluster, 2).await, join(&mut cluster, 3).await];
    let have_joined = |_: &Cluster| joined.iter().all(|one| one.load(Ordering::SeqCst));
    cluster.until("both servers have joined", have_joined).await;
    let time = cluster.runtime.now() - began;
    assert!(time >= Duration::from_secs(7), "{time:?} for two states of 400 kB");
}
