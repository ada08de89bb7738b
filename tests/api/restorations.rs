//! Backups that replace the state of a running cluster.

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
    BoxError, Change, Command, LogId, Parts, ProposeError, Raft, Snapshot, State, StateMachine,
};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, address, id, member};

/// P17.
pub(crate) async fn restored_state_replaces_that_of_all_servers(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 5;
    cluster.config.trailing_entries = 0;
    let leader = cluster.form(3).await;
    let (follower, behind) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let long: String = (0..10_000).map(|number| number.to_string()).collect();
    for line in ["a", &long] {
        cluster.write(leader, line).await;
    }
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    for _ in 0..9 {
        cluster.write(leader, "lost").await;
    }
    cluster.network.isolate(&address(behind));
    let before = cluster.raft(follower).status();
    let backup = Box::pin(Cursor::new(backup));
    let at = cluster.raft(follower).restore(backup).await.unwrap();
    assert!(at.index > before.commit);
    assert_eq!(cluster.lines(follower), ["a", &long]);
    assert_eq!(cluster.write(leader, "b").await, 3);
    cluster.network.heal();
    let is_restored = |c: &Cluster| (1..=3).all(|n| c.lines(n) == ["a", &long, "b"]);
    cluster.until("all servers have the restored state", is_restored).await;
    let after = cluster.raft(follower).status();
    assert_eq!((after.cluster, after.membership.voters().count()), (before.cluster, 3));
    for n in 1..=3 {
        cluster.start(n).await;
    }
    cluster.until("the state survives a restart", is_restored).await;
}

/// The backup stops in the middle, and the leader fails.
pub(crate) async fn interrupted_restoration_has_no_effect(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 0;
    let leader = cluster.form(3).await;
    let (follower, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.write(leader, "a").await;
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    cluster.write(leader, "b").await;
    let raft = cluster.raft(follower);
    let restoring = cluster.spawn(async move {
        let _ = raft.restore(stalled(backup)).await;
    });
    cluster.pause(100).await;
    // Commands could depend on the state that is about to be replaced.
    for n in [leader, follower] {
        let result = cluster.raft(n).propose("\"x\"").await;
        assert_eq!(result, Err(ProposeError::StateReplaced));
    }
    cluster.servers.remove(&leader);
    cluster.leader().await;
    assert_eq!(cluster.write(other, "c").await, 3);
    assert!(!restoring.load(Ordering::SeqCst));
    cluster.raft(other).snapshot().await.unwrap();
}

/// Commands and snapshots are possible again after a failure.
pub(crate) async fn abandoned_restoration_ends(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    cluster.write(leader, "a").await;
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    backup.truncate(backup.len() - 9);
    let result = cluster.raft(leader).restore(Box::pin(Cursor::new(backup))).await;
    assert!(matches!(result, Err(RestoreError::Archive(_))), "{result:?}");
    let snapshot = cluster.raft(leader).snapshot().await.unwrap();
    assert!(snapshot.log_id.index > 3);
    assert_eq!(cluster.write(leader, "b").await, 2);

    // The caller gives up without an error. The leader ends the upload after a timeout.
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    let raft = cluster.raft(leader);
    let restoring = Box::pin(raft.restore(stalled(backup)));
    let timeout = cluster.runtime.timer(cluster.runtime.now() + Duration::from_millis(100));
    drop(futures::future::select(restoring, timeout).await);
    assert_eq!(raft.propose("\"x\"").await, Err(ProposeError::StateReplaced));
    let last = raft.status().last;
    assert!(raft.snapshot().await.unwrap().log_id > last);
    assert_eq!(cluster.write(leader, "c").await, 3);
}

/// A server that is removed during a restore never learns that it has ended, so it must not let
/// its callers wait for that.
pub(crate) async fn server_removed_during_a_restoration_refuses_snapshots(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let removed = cluster.others(leader)[0];
    cluster.write(removed, "a").await;
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    let raft = cluster.raft(leader);
    let restoring = cluster.spawn(async move { drop(raft.restore(stalled(backup)).await) });
    cluster.pause(100).await;
    cluster.raft(leader).change_membership(Change::Remove(id(removed))).await.unwrap();
    let is_removed = |c: &Cluster| c.raft(removed).status().removed.is_some();
    cluster.until("the server knows that it was removed", is_removed).await;
    assert!(!restoring.load(Ordering::SeqCst), "the restoration continues");

    let error = cluster.raft(removed).snapshot().await.unwrap_err();
    assert!(error.to_string().contains("use a member of the cluster"), "{error}");
}

/// The leader ends an upload from which it receives nothing.
pub(crate) async fn slow_backup_is_restored(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    cluster.write(leader, "a").await;
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    cluster.write(leader, "b").await;
    let rest = backup.split_off(backup.len() / 2);
    let pause = cluster.runtime.timer(cluster.runtime.now() + 5 * cluster.config.request_timeout);
    let late = Box::pin(async move {
        pause.await;
        Ok::<_, std::io::Error>(rest)
    });
    let parts = stream::iter([Ok(backup)]).chain(stream::once(late));
    let backup = futures::TryStreamExt::into_async_read(Box::pin(parts));
    let follower = cluster.others(leader)[0];
    cluster.raft(follower).restore(Box::pin(backup)).await.unwrap();
    assert_eq!(cluster.lines(follower), ["a"]);
}

/// Returns a reader that stops after these bytes, but does not end.
fn stalled(bytes: Vec<u8>) -> ByteReader {
    let bytes = stream::iter([Ok::<_, std::io::Error>(bytes)]);
    let stalled = bytes.chain(stream::pending());
    Box::pin(futures::TryStreamExt::into_async_read(Box::pin(stalled)))
}

#[derive(Clone, serde::Deserialize, serde::Serialize)]
struct Other(bool);

impl State for Other {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

pub(crate) async fn backup_of_another_application_is_rejected(mut cluster: Cluster) {
    cluster.form(1).await;
    cluster.write(1, "a").await;
    let (log, snapshots) = (MemoryLogStore::new(), MemorySnapshotStore::new());
    let mut parts = cluster.parts(2, &log, &snapshots);
    parts.state_machine = kontiki::typed::machine(Other(true)).0;
    let other = Raft::start(parts).await.unwrap();
    other.bootstrap(vec![member(2)], "other").await.unwrap();
    let mut backup = Vec::new();
    other.backup(&mut backup).await.unwrap();
    let result = cluster.raft(1).restore(Box::pin(Cursor::new(backup))).await;
    assert!(matches!(result, Err(RestoreError::Rejected { .. })), "{result:?}");
    cluster.pause(5_000).await;
    assert_eq!(cluster.write(1, "b").await, 2);
}

pub(crate) async fn simultaneous_restorations_are_not_mixed(mut cluster: Cluster) {
    cluster.form(1).await;
    let mut backups = Vec::new();
    for line in ["a", "b"] {
        cluster.write(1, line).await;
        backups.push(Vec::new());
        cluster.raft(1).backup(backups.last_mut().unwrap()).await.unwrap();
    }
    let (mut feed, bytes) = futures::channel::mpsc::unbounded::<std::io::Result<Vec<u8>>>();
    let middle = backups[0].len() - 9;
    let rest = backups[0].split_off(middle);
    futures::SinkExt::send(&mut feed, Ok(backups[0].clone())).await.unwrap();
    let slow = Box::pin(futures::TryStreamExt::into_async_read(bytes));
    let raft = cluster.raft(1);
    let interrupted = cluster.spawn(async move {
        let result = raft.restore(slow).await;
        assert!(matches!(result, Err(RestoreError::Interrupted)), "{result:?}");
    });
    cluster.pause(100).await;
    cluster.raft(1).restore(Box::pin(Cursor::new(backups[1].clone()))).await.unwrap();
    futures::SinkExt::send(&mut feed, Ok(rest)).await.unwrap();
    drop(feed);
    let ended = |_: &Cluster| interrupted.load(Ordering::SeqCst);
    cluster.until("the first restoration has ended", ended).await;
    assert_eq!(cluster.lines(1), ["a", "b"]);
    assert_eq!(cluster.write(1, "c").await, 3);
}

/// A leader rejects commands while it restores a state. It loses its leadership at each moment of
/// the restoration, and leads again.
pub(crate) async fn lost_restoration_ends_with_the_leadership(mut cluster: Cluster) {
    let mut leader = cluster.form(3).await;
    cluster.write(leader, "a").await;
    let mut backup = Vec::new();
    cluster.raft(leader).backup(&mut backup).await.unwrap();
    let delay = Duration::from_millis(20)..Duration::from_millis(21);
    cluster.network.set_faults(Faults { delay, ..Faults::default() });
    for moment in (0..300).step_by(20) {
        let (raft, backup) = (cluster.raft(leader), backup.clone());
        let ended = cluster.spawn(async move {
            // The outcome depends on the moment.
            let _ = raft.restore(Box::pin(Cursor::new(backup))).await;
        });
        cluster.pause(moment).await;
        cluster.network.isolate(&address(leader));
        cluster.pause(4_000).await;
        cluster.network.heal();
        cluster.until("the restoration ends", |_| ended.load(Ordering::SeqCst)).await;
        let second = cluster.leader().await;
        assert_ne!(second, leader);
        cluster.write(second, "b").await;

        // The new leader refuses the transfer until it has heard from the old one again.
        cluster.pause(2_000).await;
        cluster.raft(second).transfer_leadership(id(leader)).await.unwrap();
        cluster.write(leader, "c").await;
        leader = cluster.leader().await;
    }
}

/// Returns a reader that reaches the end of a backup only after this time.
fn slow(cluster: &Cluster, mut backup: Vec<u8>, ms: u64) -> ByteReader {
    let end = backup.split_off(backup.len() - 9);
    let pause = cluster.runtime.timer(cluster.runtime.now() + Duration::from_millis(ms));
    let late = async move {
        pause.await;
        Ok::<_, std::io::Error>(end)
    };
    Box::pin(stream::iter([Ok(backup)]).chain(stream::once(late)).into_async_read())
}

/// The leader tracks the restoration again, but its last part of the first term is long ago.
pub(crate) async fn restoration_continues_under_a_former_leader(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let (next, third) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    let backup = cluster.back_up(leader, "a").await;
    cluster.write(leader, "b").await;
    let raft = cluster.raft(third);
    let restoring = raft.restore(slow(&cluster, backup, 8_000));
    let transfers = async {
        cluster.pause(500).await;
        cluster.raft(leader).transfer_leadership(id(next)).await.unwrap();
        cluster.pause(4_000).await;
        cluster.raft(next).transfer_leadership(id(leader)).await.unwrap();
    };
    let (restored, ()) = join(restoring, transfers).await;
    restored.unwrap();
    assert_eq!(cluster.lines(third), ["a"]);
}

/// An operator starts a second restoration, because the first one hangs.
pub(crate) async fn failed_restoration_does_not_end_another_one(mut cluster: Cluster) {
    cluster.form(1).await;
    let backup = cluster.back_up(1, "a").await;
    cluster.write(1, "b").await;
    let raft = cluster.raft(1);
    let first = raft.restore(slow(&cluster, backup.clone(), 60_000));
    let second = async {
        cluster.pause(500).await;
        raft.restore(slow(&cluster, backup, 3_000)).await
    };
    let (first, second) = join(first, second).await;
    assert!(matches!(first, Err(RestoreError::Interrupted)), "{first:?}");
    second.unwrap();
    assert_eq!(cluster.lines(1), ["a"]);
}

/// A new leader would accept commands until the next part arrives, and they end the restoration.
pub(crate) async fn preferred_server_leads_after_a_restoration(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let preferred = cluster.others(leader)[0];
    let backup = cluster.back_up(leader, "a").await;
    cluster.write(leader, "b").await;
    let raft = cluster.raft(leader);
    let restoring = raft.restore(slow(&cluster, backup, 6_000));
    let clients = async {
        cluster.pause(100).await;
        cluster.raft(preferred).configure(|settings| settings.priority = 1).unwrap();
        for _ in 0..50 {
            cluster.pause(100).await;
            assert_eq!(raft.propose("\"c\"").await, Err(ProposeError::StateReplaced));
        }
    };
    let (restored, ()) = join(restoring, clients).await;
    restored.unwrap();
    assert_eq!(cluster.lines(leader), ["a"]);
    let leads = |c: &Cluster| c.raft(preferred).status().can_serve;
    cluster.until("the preferred server leads", leads).await;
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

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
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

/// Every prefix of a text is valid.
#[derive(Clone, Default)]
struct Text(Arc<Mutex<Texts>>);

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

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[derive(Default)]
struct Texts {
    current: Vec<u8>,
    checked: Option<Vec<u8>>,
}

struct Captured(Vec<u8>);

#[async_trait]
impl Snapshot for Captured {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(sink.write_all(&self.0).await?)
    }
}

async fn read(mut from: ByteReader) -> Result<Vec<u8>, BoxError> {
    let mut text = Vec::new();
    from.read_to_end(&mut text).await?;
    Ok(text)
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
