//! A snapshot store that fails does not stop the node: the log still has all entries.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::executor::block_on;
use futures::io::AsyncWrite;

use super::faulty_snapshots::{Faulty, Step};
use super::server::{TICK, TestServer};
use crate::common::id::LogId;
use crate::results::operations::{BootstrapError, StartError};
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::{LogStore as _, MemorySnapshotStore, SnapshotMeta, SnapshotStore as _};

/// The behaviour of a captured state when it is written.
#[derive(Clone, Copy, Debug)]
enum Writes {
    Bytes,
    /// Writes bytes and ignores errors of the sink.
    BytesUnchecked,
    Error,
}

/// Counts the applied commands.
struct Machine(Writes, usize);

#[async_trait]
impl StateMachine for Machine {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<bytes::Bytes>, BoxError> {
        self.1 += commands.len();
        Ok(commands.into_iter().map(|command| command.data).collect())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Self(self.0, self.1)))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Machine {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        use futures::io::AsyncWriteExt as _;
        match self.0 {
            Writes::Bytes => Ok(sink.write_all(b"state").await?),
            Writes::BytesUnchecked => {
                let _ = sink.write_all(b"state").await;
                Ok(())
            }
            // The first snapshot is that of the empty state.
            Writes::Error if self.1 == 0 => Ok(()),
            Writes::Error => Err("the state cannot be encoded".into()),
        }
    }
}

/// Returns a leader that takes a snapshot after four entries and keeps no entries before it.
fn leader(writes: Writes) -> (TestServer, Faulty) {
    let store = Faulty::default();
    let server = TestServer::new(|parts| {
        parts.config.snapshot_after_entries = 4;
        parts.config.trailing_entries = 0;
        parts.snapshots = Arc::new(store.clone());
        parts.state_machine = Box::new(Machine(writes, 0));
    });
    server.become_leader();
    (server, store)
}

fn propose(server: &TestServer, count: usize) {
    for _ in 0..count {
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        assert!(server.wait_for(&mut command).is_ok());
    }
}

fn seconds(server: &TestServer, count: u32) {
    let ticks = Duration::from_secs(1).as_millis() / TICK.as_millis();
    for _ in 0..count * u32::try_from(ticks).unwrap() {
        server.ticks(1);
        server.run();
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn snapshot_that_cannot_be_written_is_retried() {
    let faults = [
        (Step::Create, Writes::Bytes),
        (Step::Write, Writes::Bytes),
        (Step::Write, Writes::BytesUnchecked),
        (Step::Flush, Writes::Bytes),
        (Step::Commit, Writes::Bytes),
    ];
    for (step, writes) in faults {
        let (server, store) = leader(writes);
        store.set(Some(step));
        propose(&server, 8);
        seconds(&server, 10);
        let status = server.raft.status();
        assert_eq!((status.stop_reason, status.snapshot.index), (None, 1), "{step:?}, {writes:?}");
        let attempts = store.attempts();
        assert!((3..=5).contains(&attempts), "{attempts} attempts in ten seconds, {step:?}");
        assert_eq!(status.counters.snapshot_failures, attempts as u64);
        let first = block_on(server.log.reader().read(2..3, 1));
        assert!(first.is_ok(), "the log is compacted without a snapshot: {first:?}");
        store.set(None);
        let taken = (0..17).any(|_| {
            seconds(&server, 1);
            server.raft.status().snapshot.index > 8
        });
        assert!(taken, "{step:?}, {writes:?}");
    }
}

#[test]
fn server_stays_uninitialized_if_first_snapshot_fails() {
    let store = Faulty::default();
    let server = TestServer::uninitialized(|parts| parts.snapshots = Arc::new(store.clone()));
    store.set(Some(Step::Commit));
    let mut formed = server.form();
    server.turn();
    assert!(matches!(formed.poll(), Some(Err(BootstrapError::Snapshot { .. }))));
    let status = server.raft.status();
    assert!(status.stop_reason.is_none() && status.cluster.is_nil());
    store.set(None);
    let mut formed = server.form();
    server.turn();
    assert!(formed.poll().is_some_and(|formed| formed.is_ok()));
}

#[test]
fn forming_ends_at_its_deadline_if_the_store_hangs() {
    let store = Faulty::default();
    let server = TestServer::uninitialized(|parts| parts.snapshots = Arc::new(store.clone()));
    store.creating.block();
    let mut formed = server.form();
    server.ticks(302);
    assert_eq!(formed.poll(), Some(Err(BootstrapError::Unknown)));
    store.creating.unblock();
    server.ticks(1);
    assert!(!server.raft.status().cluster.is_nil());
}

#[test]
fn removal_of_old_snapshots_is_retried() {
    for step in [Step::List, Step::Remove] {
        let (server, store) = leader(Writes::Bytes);
        store.set(Some(step));
        propose(&server, 8);
        let status = server.raft.status();
        assert_eq!(status.stop_reason, None, "{step:?}");
        assert!(status.counters.snapshots_taken > 0 && status.counters.snapshot_failures > 0);
        assert!(block_on(store.store.list()).unwrap().len() > 1);
        store.set(None);
        propose(&server, 8);
        assert_eq!(block_on(store.store.list()).unwrap().len(), 1, "{step:?}");
    }
}

/// Otherwise, they could become the state of another cluster.
#[test]
fn snapshots_without_their_log_are_rejected_at_start() {
    let snapshots = Arc::new(MemorySnapshotStore::new());
    TestServer::new(|parts| parts.snapshots = snapshots.clone());
    let started = TestServer::try_start(|parts| parts.snapshots = snapshots.clone());
    assert!(matches!(started, Err(StartError::Inconsistent(_))));
    assert_eq!(block_on(snapshots.list()).unwrap().len(), 1, "they may be all that is left");
}

#[test]
fn old_snapshots_are_removed_at_the_next_start() {
    let (server, store) = leader(Writes::Bytes);
    store.set(Some(Step::Remove));
    propose(&server, 8);
    assert!(block_on(store.store.list()).unwrap().len() > 1);
    store.set(None);
    TestServer::new(|parts| {
        parts.log = Box::new(server.log.crash(0));
        parts.snapshots = Arc::new(store.clone());
        parts.state_machine = Box::new(Machine(Writes::Bytes, 0));
    });
    assert_eq!(block_on(store.store.list()).unwrap().len(), 1);
}

#[test]
fn snapshot_is_due_after_enough_bytes() {
    let server = TestServer::new(|parts| parts.config.snapshot_after_bytes = 600_000);
    server.become_leader();
    let taken = |server: &TestServer| server.raft.status().counters.snapshots_taken;
    for (kilobytes, snapshots) in [(200, 0), (200, 0), (200, 1), (200, 1), (600, 2)] {
        let mut command =
            server.call(move |raft| async move { raft.propose(vec![0; 1_000 * kilobytes]).await });
        assert!(server.wait_for(&mut command).is_ok());
        server.ticks(1);
        assert_eq!(taken(&server), snapshots);
    }
}

#[test]
fn zero_disables_the_snapshot_byte_threshold() {
    let server = TestServer::new(|parts| parts.config.snapshot_after_bytes = 0);
    server.become_leader();
    propose(&server, 2);
    assert_eq!(server.raft.status().counters.snapshots_taken, 0);
}

#[test]
fn snapshot_is_due_after_its_time_if_entries_were_applied() {
    let server = TestServer::new(|parts| {
        parts.config.snapshot_after_time = 100 * TICK;
        parts.config.min_snapshot_interval = Duration::ZERO;
    });
    server.become_leader();
    let taken = |server: &TestServer| server.raft.status().counters.snapshots_taken;
    server.ticks(100);
    let first = taken(&server);
    server.ticks(500);
    assert_eq!(taken(&server), first, "there are no new entries");
    propose(&server, 1);
    server.ticks(1);
    assert_eq!(taken(&server), first + 1);
    propose(&server, 1);
    server.ticks(50);
    assert_eq!(taken(&server), first + 1);
    server.ticks(50);
    assert_eq!(taken(&server), first + 2);
}

#[cfg(feature = "slow-tests")]
#[test]
fn snapshots_keep_their_interval() {
    // The first threshold is reached within the interval, the second one long after it.
    for (entries, expected) in [(1, 49..=101), (120, 119..=172)] {
        let (first, second) = (snapshot_ticks(1, entries), snapshot_ticks(2, entries));
        assert!(first.iter().chain(&second).all(|ticks| expected.contains(ticks)), "{first:?}");
        assert_ne!(first, second, "servers take snapshots at the same moments");
    }
}

/// Returns the ticks between the snapshots of a server that applies one entry in each tick.
fn snapshot_ticks(seed: u64, entries: u64) -> Vec<u32> {
    let server = TestServer::new(|parts| {
        parts.config.seed = Some(seed);
        parts.config.snapshot_after_entries = entries;
        parts.config.min_snapshot_interval = 50 * TICK;
    });
    server.become_leader();
    let (mut taken, mut ticks) = (Vec::new(), 0);
    while taken.len() < 5 {
        let before = server.raft.status().counters.snapshots_taken;
        propose(&server, 1);
        ticks += 1;
        if server.raft.status().counters.snapshots_taken > before {
            taken.push(std::mem::take(&mut ticks));
        }
    }
    taken.split_off(1)
}

#[test]
fn state_that_cannot_be_encoded_stops_no_node() {
    let (server, _) = leader(Writes::Error);
    propose(&server, 8);
    let status = server.raft.status();
    assert_eq!(status.snapshot_error.as_deref(), Some("the state cannot be encoded"));
    assert_eq!((status.stop_reason, status.counters.snapshots_taken), (None, 0));
}

/// The server's own snapshots have failed repeatedly, so the next attempt follows much later.
#[test]
fn installed_snapshot_is_restored_at_once() {
    let (server, store) = leader(Writes::Bytes);
    store.set(Some(Step::Commit));
    propose(&server, 8);
    seconds(&server, 30);
    store.set(None);
    server.become_follower(&[]);
    let at = LogId { term: server.raft.status().term, index: 100 };
    server.receive_snapshot(2, at.term, at);
    server.ticks(1);
    assert_eq!(server.raft.status().applied, 100);
}

#[cfg(feature = "slow-tests")]
#[test]
fn received_snapshot_is_restored_when_readable() {
    let (server, store) = leader(Writes::Bytes);
    server.become_follower(&[b"a"]);
    store.set(Some(Step::Open));
    let at = LogId { term: server.raft.status().term, index: 100 };
    server.receive_snapshot(2, at.term, at);
    seconds(&server, 10);
    let status = server.raft.status();
    assert_eq!(status.stop_reason, None);
    assert!(status.last >= at && status.applied < 100 && store.attempts() > 2);
    store.set(None);
    seconds(&server, 61);
    propose(&server, 1);
    assert!(server.raft.status().applied > 100);
}
