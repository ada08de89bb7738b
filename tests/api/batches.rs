//! Several commands in one entry of the log.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::{join, join_all};
use futures::io::Cursor;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta};
use kontiki::{
    BoxError, Change, Command, Freshness, LogId, Parts, Raft, ReadError, Snapshot, StartError,
    StateMachine, recovery, typed,
};

use crate::harness::{Cluster, Journal, Server, member};

/// Proposes lines at the same time, and returns their positions, sorted.
async fn propose(cluster: &Cluster, n: u64, count: usize) -> Vec<(LogId, String)> {
    let raft = &cluster.raft(n);
    let calls = (0..count).map(|number| async move {
        let line = format!("{n}-{number}");
        let applied = raft.propose(format!("\"{line}\"")).await.unwrap();
        (applied.log_id, line)
    });
    let mut lines = join_all(calls).await;
    lines.sort();
    lines
}

/// Returns whether two commands have consecutive positions.
fn are_neighbours(pair: &[(LogId, String)]) -> bool {
    pair[0].0.index + 1 == pair[1].0.index
}

pub(crate) async fn commands_of_one_entry_have_their_own_positions(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.settle(leader).await;
    let follower = cluster.others(leader)[0];
    let (own, forwarded) =
        join(propose(&cluster, leader, 100), propose(&cluster, follower, 100)).await;
    for lines in [&own, &forwarded] {
        assert!(lines.windows(2).any(are_neighbours), "no entry has several commands: {lines:?}");
    }
    let mut all = [own, forwarded].concat();
    all.sort();
    assert!(all.windows(2).all(|pair| pair[0].0.index < pair[1].0.index), "{all:?}");
    let sorted: Vec<String> = all.into_iter().map(|(_, line)| line).collect();
    let are_equal = |c: &Cluster| (1..=3).all(|n| c.lines(n) == sorted);
    cluster.until("all servers have the lines in the order of their positions", are_equal).await;
}

pub(crate) async fn commands_in_one_entry_count_for_the_next_snapshot(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 100;
    cluster.form(1).await;
    cluster.settle(1).await;
    let taken = |c: &Cluster| c.raft(1).status().counters.snapshots_taken;
    let before = taken(&cluster);
    propose(&cluster, 1, 150).await;
    cluster.until("a snapshot is taken", |c| taken(c) > before).await;
}

/// An application may use positions as fencing tokens.
pub(crate) async fn positions_increase_in_a_restored_cluster(mut cluster: Cluster) {
    cluster.form(1).await;
    cluster.settle(1).await;
    let old = propose(&cluster, 1, 50).await;
    let mut backup = Vec::new();
    cluster.raft(1).backup(&mut backup).await.unwrap();
    cluster.servers.remove(&1).unwrap().raft.shutdown().await.unwrap();

    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let stores = (Box::new(log.clone()), Arc::new(snapshots.clone()));
    let backup = Box::pin(Cursor::new(backup));
    recovery::restore(backup, &*cluster.runtime, stores.0, stores.1).await.unwrap();
    let (state_machine, journal) = typed::machine(Journal::default());
    let mut parts = Parts { state_machine, ..cluster.parts(2, &log, &snapshots) };
    // The restored server has a random id.
    parts.config.id = None;
    let raft = Raft::start(parts).await.unwrap();
    raft.ready(Duration::from_secs(10)).await.unwrap();
    cluster.servers.insert(2, Server { raft, journal, log, snapshots });
    let new = propose(&cluster, 2, 50).await;
    assert!(new[0].0.index > old[49].0.index, "{new:?} after {old:?}");
    assert!(new.windows(2).all(are_neighbours), "the new cluster uses the newest version at once");
    assert_eq!(cluster.lines(2).len(), 100);
}

/// Until the version rises, the previous release can read the log.
pub(crate) async fn held_version_permits_the_previous_release(mut cluster: Cluster) {
    cluster.config.kontiki_version = 1;
    let leader = cluster.form(3).await;
    cluster.raft(leader).change_membership(Change::HoldVersion(true)).await.unwrap();
    for n in 1..=3 {
        upgrade(&mut cluster, n, 2).await;
    }
    let leader = cluster.leader().await;
    let old = propose(&cluster, leader, 50).await;
    assert!(old.windows(2).all(are_neighbours), "{old:?}");
    upgrade(&mut cluster, 1, 1).await;
    cluster.write(1, "written by the previous release").await;
    upgrade(&mut cluster, 1, 2).await;
    cluster.raft(1).change_membership(Change::HoldVersion(false)).await.unwrap();
    cluster.settle(1).await;
    let new = propose(&cluster, 1, 50).await;
    assert!(new[0].0.index > old[49].0.index, "{new:?} after {old:?}");

    // Now the previous release cannot start any more.
    let server = cluster.servers.remove(&1).unwrap();
    server.raft.shutdown().await.unwrap();
    cluster.pause(1).await;
    cluster.config.kontiki_version = 1;
    let error = Raft::start(cluster.parts(1, &server.log, &server.snapshots)).await.unwrap_err();
    assert!(matches!(error, StartError::UnsupportedVersion(_)), "{error}");
}

/// Restarts a server with a release that supports this version of kontiki's data.
async fn upgrade(cluster: &mut Cluster, n: u64, version: u32) {
    cluster.config.kontiki_version = version;
    cluster.start(n).await;
    let is_known = |c: &Cluster| {
        let membership = c.raft(n).status().membership;
        membership.member(member(n).id).is_some_and(|known| known.version.kontiki == version)
    };
    cluster.until("the version is announced", is_known).await;
}

/// Stores each command immediately, unless it is blocked.
#[derive(Clone, Default)]
struct Commands {
    stored: Arc<Mutex<Vec<(LogId, Bytes)>>>,
    is_blocked: Arc<AtomicBool>,
    runtime: Option<Arc<dyn Runtime>>,
}

impl Commands {
    fn lock(&self) -> MutexGuard<'_, Vec<(LogId, Bytes)>> {
        self.stored.lock().unwrap()
    }

    /// Starts or restarts server 1 with these commands.
    async fn start(&self, cluster: &mut Cluster) {
        let (log, snapshots) = match cluster.servers.remove(&1) {
            Some(old) => {
                old.raft.shutdown().await.unwrap();
                cluster.pause(1).await;
                (old.log, old.snapshots)
            }
            None => (MemoryLogStore::new(), MemorySnapshotStore::new()),
        };
        let parts = cluster.parts(1, &log, &snapshots);
        let raft = Raft::start(Parts { state_machine: Box::new(self.clone()), ..parts });
        let (raft, journal) = (raft.await.unwrap(), typed::machine(Journal::default()).1);
        cluster.servers.insert(1, Server { raft, journal, log, snapshots });
    }

    async fn form(&self, cluster: &mut Cluster) {
        self.start(cluster).await;
        cluster.raft(1).bootstrap(vec![member(1)], "test").await.unwrap();
        cluster.leader().await;
        cluster.settle(1).await;
    }
}

#[async_trait]
impl StateMachine for Commands {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.runtime = Some(runtime);
    }

    async fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(self.lock().last().map(|(at, _)| *at).unwrap_or_default())
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let runtime = self.runtime.clone().unwrap();
        while self.is_blocked.load(Ordering::SeqCst) {
            runtime.timer(runtime.now() + Duration::from_millis(5)).await;
        }
        let responses = vec![Bytes::new(); commands.len()];
        self.lock().extend(commands.into_iter().map(|command| (command.log_id, command.data)));
        Ok(responses)
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        typed::machine(Journal::default()).0.snapshot().await
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

/// A crash can interrupt a state machine after each command.
pub(crate) async fn state_on_disk_can_end_within_an_entry(mut cluster: Cluster) {
    let commands = Commands::default();
    commands.form(&mut cluster).await;
    let lines = propose(&cluster, 1, 50).await;
    assert!(lines.windows(2).all(are_neighbours), "the commands share an entry: {lines:?}");
    let are_alone = commands.lock().iter().all(|(_, data)| data.is_unique());
    assert!(are_alone, "a command that is kept would keep others in memory");
    let all = commands.lock().clone();
    for rest in [49, 25, 1, 0] {
        cluster.raft(1).shutdown().await.unwrap();
        commands.lock().truncate(rest);
        commands.start(&mut cluster).await;
        cluster.until("the server has applied the rest", |_| commands.lock().len() >= 50).await;
        assert_eq!(*commands.lock(), all, "after a restart with {rest} commands");
    }
}

pub(crate) async fn commands_in_one_entry_count_for_the_lag(mut cluster: Cluster) {
    let commands = Commands::default();
    commands.form(&mut cluster).await;
    commands.is_blocked.store(true, Ordering::SeqCst);
    let raft = cluster.raft(1);
    let proposed = cluster.spawn(async move {
        join_all((0..50).map(|_| raft.propose("\"x\""))).await;
    });
    let is_behind = |c: &Cluster| c.raft(1).status().commit > c.raft(1).status().applied;
    cluster.until("the commands are committed", is_behind).await;
    cluster.raft(1).ensure_fresh(Freshness::MaxLag(50)).await.unwrap();
    let late = cluster.raft(1).ensure_fresh(Freshness::MaxLag(49)).await;
    assert_eq!(late, Err(ReadError::TimedOut));
    commands.is_blocked.store(false, Ordering::SeqCst);
    cluster.until("the calls have ended", |_| proposed.load(Ordering::SeqCst)).await;
    cluster.raft(1).ensure_fresh(Freshness::MaxLag(0)).await.unwrap();
}
