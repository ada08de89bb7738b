//! Two rare events in one operation, for example a snapshot while a command waits for its response.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Cursor};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kontiki::backup::RestoreError;
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta};
use kontiki::{
    BootstrapError, BoxError, Change, Command, Parts, ProposeError, Raft, RaftRole, Snapshot,
    StateMachine,
};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, address, id, member};
use crate::second_terms::slow;
use crate::stores::FaultySnapshots;

/// A client repeats a superseded command, but this one was applied. The response of the leader
/// arrives after a snapshot that contains the command.
pub(crate) async fn command_in_a_snapshot_is_not_superseded(mut cluster: Cluster) {
    cluster.config.election_timeout = Duration::from_secs(3);
    cluster.config.trailing_entries = 0;
    let leader = cluster.form(3).await;
    let late = cluster.others(leader)[0];
    cluster.pause(1_000).await;
    cluster.delay_messages(10);
    let node = cluster.node(leader);
    cluster.spawn(async move { assert_eq!(node.propose(&"earlier".to_owned()).await, Ok(1)) });
    // The server applies the earlier command while the leader receives the next one.
    cluster.pause(25).await;
    let events = async {
        cluster.pause(9).await;
        cluster.delay_messages(1_000);
        cluster.pause(6).await;
        cluster.network.set_faults(Faults::default());
        cluster.network.isolate(&address(late));
        cluster.until("the leader has applied it", |c| c.lines(leader).len() == 2).await;
        cluster.raft(leader).snapshot().await.unwrap();
        cluster.network.heal();
        cluster.until("the server has the state", |c| c.lines(late).len() == 2).await;
        cluster.pause(1_000).await;
        cluster.write(leader, "later").await;
    };
    let payment = "payment".to_owned();
    let (paid, ()) = join(cluster.node(late).propose(&payment), events).await;
    assert_eq!(paid, Err(ProposeError::Unknown));
}

/// The command was committed, but a snapshot replaces the log before the server has read it.
pub(crate) async fn command_in_a_replaced_log_is_not_superseded(mut cluster: Cluster) {
    cluster.config.max_log_cache_bytes = 0;
    cluster.config.trailing_entries = 0;
    cluster.form_with(3, |parts| parts).await;
    cluster.logs.blocked.store(3, Ordering::SeqCst);
    let events = async {
        let reads = |c: &Cluster| c.raft(3).status().commit > c.raft(3).status().applied;
        cluster.until("server 3 reads its log", reads).await;
        cluster.network.isolate(&address(3));
        cluster.write(1, "next").await;
        cluster.raft(1).snapshot().await.unwrap();
        cluster.network.heal();
        let is_installed = |c: &Cluster| c.raft(3).status().counters.snapshots_installed > 0;
        cluster.until("server 3 has a snapshot", is_installed).await;
        cluster.logs.blocked.store(0, Ordering::SeqCst);
        cluster.until("server 3 has the state", |c| c.lines(3).len() == 2).await;
        cluster.write(1, "last").await;
    };
    let payment = "payment".to_owned();
    let (paid, ()) = join(cluster.node(3).propose(&payment), events).await;
    assert_eq!(paid, Err(ProposeError::Unknown));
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

pub(crate) async fn joining_server_forms_no_cluster(mut cluster: Cluster) {
    cluster.form(1).await;
    cluster.start(2).await;
    cluster.delay_messages(20);
    let raft = cluster.raft(2);
    let joined = cluster.spawn(async move { raft.join([address(1)]).await.unwrap() });
    cluster.pause(10).await;
    let formed = cluster.raft(2).bootstrap(vec![member(2)], "other").await;
    assert_eq!(formed, Err(BootstrapError::AlreadyInitialized));
    cluster.until("the server has joined", |_| joined.load(Ordering::SeqCst)).await;
}

/// The server receives the beginning of a backup in the log, and the new state in a snapshot. Its
/// own snapshots must wait only until then.
pub(crate) async fn snapshot_replaces_a_missed_restoration(mut cluster: Cluster) {
    cluster.config.trailing_entries = 0;
    let leader = cluster.form(3).await;
    let late = cluster.others(leader)[0];
    cluster.pause(1_000).await;
    let backup = cluster.back_up(leader, "a").await;
    let take_snapshot = |cluster: &Cluster| {
        let raft = cluster.raft(late);
        cluster.spawn(async move { drop(raft.snapshot().await.unwrap()) })
    };
    let raft = cluster.raft(leader);
    let isolation = async {
        cluster.pause(500).await;
        let first = take_snapshot(&cluster);
        cluster.pause(10).await;
        cluster.network.isolate(&address(late));
        first
    };
    let (restored, first) = join(raft.restore(slow(&cluster, backup, 1_500)), isolation).await;
    restored.unwrap();
    assert!(!first.load(Ordering::SeqCst), "a snapshot was taken during the restoration");
    raft.snapshot().await.unwrap();
    cluster.network.heal();
    cluster.until("the first call has ended", |_| first.load(Ordering::SeqCst)).await;

    let next = raft.change_membership(Change::HoldVersion(true)).await.unwrap().index();
    let has_applied = |c: &Cluster| c.raft(late).status().applied >= next;
    cluster.until("the server has applied another entry", has_applied).await;
    let second = take_snapshot(&cluster);
    cluster.until("the second call has ended", |_| second.load(Ordering::SeqCst)).await;
}

/// The outage hides whether the last part of the backup has arrived.
pub(crate) async fn restoration_survives_the_loss_of_a_leader(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    let backup = cluster.back_up(leader, "a").await;
    cluster.write(leader, "b").await;
    cluster.pause(1_000).await;
    let outage = async {
        cluster.pause(900).await;
        cluster.network.set_faults(Faults { loss: 1.0, ..Faults::default() });
        cluster.pause(700).await;
        cluster.network.set_faults(Faults::default());
    };
    let raft = cluster.raft(follower);
    let (restored, ()) = join(raft.restore(slow(&cluster, backup, 5_000)), outage).await;
    restored.unwrap();
    assert_eq!(cluster.lines(follower), ["a"]);
}

/// For example, an operator sends the signal to stop twice.
pub(crate) async fn second_shutdown_keeps_the_transfer(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.pause(1_000).await;
    let raft = cluster.raft(leader);
    assert_eq!(join(raft.clone().shutdown(), raft.shutdown()).await, (Ok(()), Ok(())));
    let leads = |n: &u64| cluster.raft(*n).status().role == RaftRole::Leader;
    assert!(cluster.others(leader).iter().any(leads), "the cluster waits for an election");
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

/// The new leader has not heard of the third server yet.
pub(crate) async fn new_leader_accepts_a_safe_change(mut cluster: Cluster) {
    let old = cluster.form(3).await;
    let (new, third) = (cluster.others(old)[0], cluster.others(old)[1]);
    cluster.pause(1_000).await;
    cluster.network.partition(&address(new), &address(third));
    cluster.raft(old).transfer_leadership(id(new)).await.unwrap();
    let recovery = async {
        cluster.pause(50).await;
        cluster.network.heal();
    };
    let raft = cluster.raft(new);
    let (changed, ()) = join(raft.change_membership(Change::Remove(id(old))), recovery).await;
    changed.unwrap();
}

pub(crate) async fn commands_continue_after_a_failed_restoration(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let follower = cluster.raft(cluster.others(leader)[0]);
    let mut backup = cluster.back_up(leader, "a").await;
    backup.truncate(backup.len() - 9);
    let restored = follower.restore(Box::pin(Cursor::new(backup))).await;
    assert!(matches!(restored, Err(RestoreError::Archive(_))), "{restored:?}");
    assert_eq!(cluster.write(leader, "b").await, 2);
}

/// The first server leads again, and still knows the restoration of its earlier term.
pub(crate) async fn earlier_restoration_does_not_affect_a_later_one(mut cluster: Cluster) {
    let first = cluster.form(3).await;
    let (second, third) = (cluster.others(first)[0], cluster.others(first)[1]);
    let backup = cluster.back_up(first, "a").await;
    cluster.raft(first).restore(Box::pin(Cursor::new(backup.clone()))).await.unwrap();
    cluster.raft(first).transfer_leadership(id(second)).await.unwrap();
    let raft = cluster.raft(third);
    let events = async {
        cluster.pause(500).await;
        cluster.raft(second).transfer_leadership(id(first)).await.unwrap();
        // The leader learns of the restoration from its next part.
        cluster.pause(1_000).await;
        let rejected = cluster.raft(first).propose("\"b\"").await;
        assert_eq!(rejected, Err(ProposeError::StateReplaced));
    };
    let (restored, ()) = join(raft.restore(slow(&cluster, backup, 3_000)), events).await;
    restored.unwrap();
    assert_eq!(cluster.lines(third), ["a"]);
}

/// Loads a state in five seconds.
struct SlowMachine(Box<dyn StateMachine>, Arc<dyn Runtime>);

#[async_trait]
impl StateMachine for SlowMachine {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.0.attach(runtime);
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.0.apply(commands).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.0.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        self.1.timer(self.1.now() + Duration::from_secs(5)).await;
        self.0.restore(meta, from).await
    }
}

pub(crate) async fn second_restoration_allows_no_commands(mut cluster: Cluster) {
    let change = |parts: Parts| {
        let runtime = Arc::clone(&parts.runtime);
        Parts { state_machine: Box::new(SlowMachine(parts.state_machine, runtime)), ..parts }
    };
    cluster.form_with(1, change).await;
    let backup = cluster.back_up(1, "a").await;
    let raft = cluster.raft(1);
    let first = raft.restore(Box::pin(Cursor::new(backup.clone())));
    let second = async {
        cluster.pause(1_000).await;
        let _ = raft.restore(slow(&cluster, backup, 6_000)).await;
    };
    let client = async {
        cluster.pause(4_500).await;
        assert_eq!(raft.propose("\"b\"").await, Err(ProposeError::StateReplaced));
    };
    let (first, _) = join(first, join(second, client)).await;
    first.unwrap();
}

pub(crate) async fn dead_restoration_does_not_end_the_current_one(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let (next, third) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let line: String = (0..10_000).map(|number| number.to_string()).collect();
    let backup = cluster.back_up(leader, &line).await;
    let (raft, other) = (cluster.raft(leader), cluster.raft(third));
    let first = other.restore(slow(&cluster, backup.clone(), 60_000));
    let second = async {
        cluster.pause(1_100).await;
        let (half, end, now) = (backup.len() / 2, backup.len() - 9, cluster.runtime.now());
        let pieces = [(0, 0..half), (500, half..end), (5_000, end..backup.len())];
        let pieces = pieces.map(|(ms, range)| {
            (cluster.runtime.timer(now + Duration::from_millis(ms)), backup[range].to_vec())
        });
        let reader = stream::iter(pieces).then(|(timer, piece)| async move {
            timer.await;
            Ok::<_, std::io::Error>(piece)
        });
        raft.restore(Box::pin(reader.boxed().into_async_read())).await
    };
    let events = async {
        cluster.pause(1_300).await;
        raft.transfer_leadership(id(next)).await.unwrap();
        cluster.pause(800).await;
        let rejected = cluster.raft(next).propose("\"b\"").await;
        assert_eq!(rejected, Err(ProposeError::StateReplaced));
    };
    let (first, (second, ())) = join(first, join(second, events)).await;
    assert!(matches!(first, Err(RestoreError::Interrupted)), "{first:?}");
    second.unwrap();
}

pub(crate) async fn shutdown_during_a_transfer_leaves_a_leader(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let others = cluster.others(leader);
    cluster.pause(1_000).await;
    let raft = cluster.raft(leader);
    let transfer = raft.transfer_leadership(id(others[0]));
    let (_, stopped) = join(transfer, raft.clone().shutdown()).await;
    assert_eq!(stopped, Ok(()));
    assert!(others.iter().any(|n| cluster.raft(*n).status().role == RaftRole::Leader));
}

/// Every prefix of a text is valid.
#[derive(Clone, Default)]
struct Text(Arc<Mutex<Texts>>);

#[derive(Default)]
struct Texts {
    current: Vec<u8>,
    checked: Option<Vec<u8>>,
}

struct Captured(Vec<u8>);

async fn read(mut from: ByteReader) -> Result<Vec<u8>, BoxError> {
    let mut text = Vec::new();
    from.read_to_end(&mut text).await?;
    Ok(text)
}

#[async_trait]
impl Snapshot for Captured {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(sink.write_all(&self.0).await?)
    }
}

#[async_trait]
impl StateMachine for Text {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut state = self.0.lock().unwrap();
        commands.iter().for_each(|command| state.current.extend_from_slice(&command.data));
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Captured(self.0.lock().unwrap().current.clone())))
    }

    async fn check(&mut self, snapshot: ByteReader) -> Result<(), BoxError> {
        let text = read(snapshot).await?;
        self.0.lock().unwrap().checked = Some(text);
        Ok(())
    }

    async fn restore_checked(&mut self, _: &SnapshotMeta) -> Result<bool, BoxError> {
        let mut state = self.0.lock().unwrap();
        let Some(checked) = state.checked.take() else { return Ok(false) };
        state.current = checked;
        Ok(true)
    }

    async fn restore(&mut self, _: &SnapshotMeta, snapshot: ByteReader) -> Result<(), BoxError> {
        let text = read(snapshot).await?;
        self.0.lock().unwrap().current = text;
        Ok(())
    }
}

pub(crate) async fn ended_restoration_checks_no_other_one(mut cluster: Cluster) {
    cluster.config.max_command_bytes = 1_000;
    let (mut rafts, mut texts) = (Vec::new(), Vec::new());
    for n in 1..=3 {
        let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
        let text = Text::default();
        let state_machine = Box::new(text.clone());
        let parts = Parts { state_machine, ..cluster.parts(n, &log, &snapshots) };
        rafts.push(Raft::start(parts).await.unwrap());
        texts.push(text);
    }
    for raft in &rafts {
        raft.bootstrap((1..=3).map(member).collect(), "test").await.unwrap();
    }
    rafts[0].ready(Duration::from_secs(10)).await.unwrap();
    cluster.pause(1_000).await;
    rafts[0].transfer_leadership(id(1)).await.unwrap();
    let (mut short, mut long) = (Vec::new(), Vec::new());
    rafts[0].propose("a").await.unwrap();
    rafts[0].backup(&mut short).await.unwrap();
    for _ in 0..30 {
        rafts[0].propose("x".repeat(900)).await.unwrap();
    }
    rafts[0].backup(&mut long).await.unwrap();
    cluster.delay_messages(10);
    let second = async {
        cluster.pause(1_200).await;
        rafts[1].restore(Box::pin(Cursor::new(long))).await
    };
    let first = rafts[2].restore(slow(&cluster, short, 1_700));
    let (first, second) = join(first, second).await;
    assert!(matches!(first, Err(RestoreError::Interrupted)), "{first:?}");
    second.unwrap();
    cluster.pause(1_000).await;
    let lengths: Vec<usize> =
        texts.iter().map(|text| text.0.lock().unwrap().current.len()).collect();
    assert_eq!(lengths, [27_001; 3]);
}
