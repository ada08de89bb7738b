//! Servers whose disk is full.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::io::{AsyncWrite, AsyncWriteExt as _};

use super::fake_transport::FakeTransport;
use super::gate::lock;
use super::server::{Fault, TICK, TestServer};
use crate::common::id::{GroupId, LogId};
use crate::config::Config;
use crate::driver::HostShare;
use crate::membership::Member;
use crate::results::operations::ProposeError;
use crate::runtime::sim::Sim;
use crate::runtime::{ByteReader, Runtime as _};
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::{FileLogStore, FileSnapshotStore, FileStoreConfig, SnapshotMeta};
use crate::transport::probe::{Probe, SpaceMessage};
use crate::transport::{MessageBody, RaftKind, RaftMessage, StreamRejected};
use crate::{DatabaseSpace, Parts, Raft};

/// A state whose snapshot has 2 MB.
struct Large;

#[async_trait]
impl StateMachine for Large {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Self))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Large {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(sink.write_all(&[7; 2_000_000]).await?)
    }
}

#[test]
fn server_whose_snapshot_does_not_fit_continues() {
    let sim = Sim::new(1);
    let (process, disk) = (sim.process(1), sim.clone());
    let done = sim.run_until(Duration::from_secs(3600), async move {
        let snapshots = FileSnapshotStore::open(process.files("snapshots")).await.unwrap();
        let segments = FileStoreConfig { segment_bytes: 64 << 10 };
        let log = FileLogStore::open(process.files("log"), segments).await.unwrap();
        let mut config = Config::default();
        config.id = Some(1.into());
        config.address = "a1".into();
        config.snapshot_after_entries = 20;
        config.trailing_entries = 1;
        config.min_snapshot_interval = Duration::ZERO;
        let raft = Raft::start(Parts {
            config,
            group: GroupId::default(),
            runtime: process.clone(),
            transport: Arc::new(FakeTransport::default()),
            log: Box::new(log.with_snapshots(&snapshots)),
            snapshots: Arc::new(snapshots),
            state_machine: Box::new(Large),
        });
        let raft = raft.await.unwrap();
        raft.bootstrap(vec![Member::voter(1.into(), "a1")], "test").await.unwrap();
        disk.set_free_disk_bytes(1, Some(1_500_000));
        let (mut accepted, mut rejected) = (0, 0);
        while rejected < 5 {
            match raft.propose(vec![1; 2_000]).await {
                Err(error) => {
                    assert_eq!(error, ProposeError::StorageFull);
                    rejected += 1;
                }
                Ok(_) => accepted += 1,
            }
        }
        assert!((10..100).contains(&accepted), "{accepted} commands took the snapshot's space");
        raft.ensure_linearizable().await.unwrap();
        let failures = raft.status().counters.snapshot_failures;
        assert!(failures > 0, "{failures}");

        disk.set_free_disk_bytes(1, Some(5_000_000));
        raft.propose("x").await.unwrap();
        raft.snapshot().await.unwrap();
        raft.shutdown().await.unwrap();
    });
    assert_eq!(done, Ok(()));
}

#[test]
fn full_leader_rejects_commands_only_if_the_others_need_it() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let propose = || server.call(|raft| async move { raft.propose("x").await });
    let run_without_server_3 = |ticks| {
        for _ in 0..ticks {
            server.ticks(1);
            while server.respond_as(&[2]) {
                server.turn();
            }
        }
    };
    run_without_server_3(100);
    server.fail(Fault::Full);
    let mut command = propose();
    run_without_server_3(5);
    assert!(command.poll().is_some_and(|result| result.is_ok()), "this write shows the full disk");
    let mut command = propose();
    run_without_server_3(305);
    assert_eq!(command.poll(), Some(Err(ProposeError::StorageFull)));
    let mut command = propose();
    server.clear_fault();
    run_without_server_3(200);
    assert!(command.poll().is_some_and(|result| result.is_ok()), "there is space again");
}

#[test]
fn follower_rejects_a_snapshot_until_its_database_has_space_to_load_it() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[b"a"]);
    let status = server.raft.status();
    let at = LogId { term: status.term, index: 100 };

    let transfer_with = |available_bytes| {
        server.raft.set_database_space(DatabaseSpace { available_bytes, reserved_bytes: 0 });
        let transfer = server.stream_snapshot(&status.membership, 2, status.term, at);
        let (task, result) = transfer.remote_handle();
        server.sim.process(1).spawn(Box::pin(task));
        server.ticks(1);
        result.now_or_never().expect("the transfer has ended")
    };

    // The snapshot has 8 bytes, and its file may be on the volume of the database.
    let reason = "the database has no disk space to load 8 bytes".to_owned();
    assert_eq!(transfer_with(15), Err(StreamRejected::Failed(reason)));
    assert_eq!(server.raft.status().last, status.last);

    assert_eq!(transfer_with(16), Ok(()));
    assert_eq!(server.raft.status().applied, at.index);
}

/// The commands take their size twice: in the log, and in the database.
#[test]
fn follower_that_catches_up_leaves_space_for_the_growth_of_its_database() {
    let server = follower_with_database(100_000);
    let before = server.raft.status();

    let command: &[u8] = &[7; 1_000];
    server.append(before.term, &[command; 90]);
    server.ticks(10);

    let stored = server.raft.status().last.index - before.last.index;
    assert!((45..=55).contains(&stored), "{stored} commands do not take half of the space");
}

#[test]
fn follower_with_a_database_stores_a_single_command_that_fits_only_once() {
    let server = follower_with_database(100_000);
    let before = server.raft.status();

    server.append(before.term, &[&[7; 70_000]]);
    server.ticks(10);

    assert_eq!(server.raft.status().last.index, before.last.index + 1);
}

/// Returns a follower whose log is in files, and whose database may grow by `spare_bytes`.
fn follower_with_database(spare_bytes: u64) -> TestServer {
    let sim = Sim::new(1);
    sim.set_free_disk_bytes(1, Some(10 * spare_bytes));
    let segments = FileStoreConfig { segment_bytes: 16 << 10 };
    let open = FileLogStore::open(sim.process(1).files("log"), segments);
    let log = sim.run_until(Duration::from_secs(1), open).unwrap().unwrap();

    let server = TestServer::in_sim(sim, |parts| parts.log = Box::new(log));
    server.wait_for(&mut server.form()).unwrap();
    server.become_follower(&[b"a"]);
    server.ticks(10);

    let space = DatabaseSpace { available_bytes: 2 * spare_bytes, reserved_bytes: spare_bytes };
    server.raft.set_database_space(space);
    server
}

#[test]
fn leader_pauses_between_failed_transfers_until_its_follower_has_space() {
    let mut election_timeout = Duration::ZERO;
    let server = TestServer::new(|parts| {
        parts.config.snapshot_after_entries = 4;
        parts.config.trailing_entries = 0;
        election_timeout = parts.config.election_timeout;
    });
    server.become_leader();
    let ticks_per_timeout = election_timeout.as_millis() / TICK.as_millis();

    // Server 3 misses entries that the leader then compacts.
    for _ in 0..3 * ticks_per_timeout {
        drop(server.call(|raft| async move { raft.propose("x").await }));
        server.ticks(1);
        server.respond_as(&[2]);
    }

    let count_transfers = |space: SpaceMessage, timeouts: u128| {
        let term = server.raft.status().term;
        let alive = RaftMessage { kind: RaftKind::HeartbeatResponse, term, ..Default::default() };
        for _ in 0..timeouts * ticks_per_timeout {
            server.deliver(3, MessageBody::Probe(Probe::Space(space.clone()).encode()));
            server.deliver(3, MessageBody::Raft(alive.clone()));
            server.ticks(1);
            server.respond_as(&[2]);
        }
        server.transport.started_streams.swap(0, Ordering::Relaxed)
    };

    let full = SpaceMessage::Full { is_compacting: false, spare_bytes: 0, snapshot_bytes: 0 };
    let while_full = count_transfers(full, 9);
    assert!((4..=5).contains(&while_full), "{while_full} transfers in nine election timeouts");

    let with_space = count_transfers(SpaceMessage::Available, 1);
    assert!(with_space > 5, "{with_space} transfers in one election timeout");
}

/// The rest of the space is for all groups of the host. Their nodes would stop together.
#[test]
fn full_leader_in_a_host_lets_another_server_lead() {
    let server = TestServer::in_host(&HostShare::new(1 << 20, 1), |_| {});
    server.become_leader();
    server.fail(Fault::Full);
    let propose = || server.call(|raft| async move { raft.propose("x").await });
    assert!(server.wait_for(&mut propose()).is_ok(), "this write shows that the disk is full");
    let mut command = propose();
    let hands_over = || {
        server.ticks(1);
        let is_asked = lock(&server.transport.sent).iter().any(|(_, message)| {
            let MessageBody::Raft(raft) = &message.body else { return false };
            raft.kind == RaftKind::TimeoutNow
        });
        server.run();
        is_asked
    };
    assert!((0..200).any(|_| hands_over()));
    server.become_follower(&[]);
    assert!(command.poll().is_none());
    assert_eq!(server.requests().len(), 1, "the new leader accepts the command");
}
