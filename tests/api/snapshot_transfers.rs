//! Snapshots on their way from the leader to another server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki::LogId;
use kontiki::membership::ServerHealth;
use kontiki::storage::SnapshotStore as _;
use kontiki::typed::State;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::harness::{Cluster, address, id, member, on_sim};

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

/// Lets server `n` join. The result becomes `true` when it has received the state.
async fn join(cluster: &mut Cluster, n: u64) -> Arc<AtomicBool> {
    cluster.start(n).await;
    let raft = cluster.raft(n);
    cluster.spawn(async move { raft.join([address(1)]).await.unwrap() })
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

/// An operator limits the rate because snapshots fill the links.
pub(crate) async fn snapshot_rate_can_be_limited_later(mut cluster: Cluster) {
    cluster.config.request_timeout = Duration::from_secs(60);
    cluster.form(1).await;
    for _ in 0..40 {
        cluster.write(1, &"x".repeat(10_000)).await;
    }
    cluster.raft(1).configure(|settings| settings.max_snapshot_rate = 100_000).unwrap();
    cluster.pause(100).await;
    cluster.start(2).await;
    let began = cluster.runtime.now();
    cluster.raft(2).join([address(1)]).await.unwrap();
    let time = cluster.runtime.now() - began;
    assert!(time > Duration::from_secs(3), "{time:?}");
}
