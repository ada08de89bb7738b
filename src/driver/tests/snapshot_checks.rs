//! A snapshot in a file is decoded after the captured state was dropped, and before its commit.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::server::TestServer;
use crate::results::event::EventKind;
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, Command, Decoder, Snapshot, StateMachine};
use crate::storage::{FileSnapshotStore, SnapshotMeta, SnapshotSink, SnapshotStore, StorageError};

/// What the state machine, its decoder and the store share with the test.
#[derive(Debug, Default)]
struct Probe {
    /// The captured states that exist.
    captured: AtomicUsize,
    /// Their number when the decoder began to read the last time.
    captured_while_decoding: AtomicUsize,
    is_undecodable: AtomicBool,
    is_disk_unreadable: AtomicBool,
}

struct Machine(Arc<Probe>);

#[async_trait]
impl StateMachine for Machine {
    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        Some(self.0.clone())
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.0.captured.fetch_add(1, Ordering::Relaxed);
        Ok(Box::new(Self(Arc::clone(&self.0))))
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
        let written = sink.write_all(&state()).await;
        self.0.captured.fetch_sub(1, Ordering::Relaxed);
        Ok(written?)
    }
}

#[async_trait]
impl Decoder for Probe {
    fn check_command(&self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    async fn check_snapshot(&self, mut snapshot: ByteReader) -> Result<(), BoxError> {
        let captured = self.captured.load(Ordering::Relaxed);
        self.captured_while_decoding.store(captured, Ordering::Relaxed);
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes).await?;
        let is_valid = bytes == state() && !self.is_undecodable.load(Ordering::Relaxed);
        if is_valid { Ok(()) } else { Err("this is another state".into()) }
    }
}

/// Several chunks of a file, and a part of one.
fn state() -> Vec<u8> {
    (0..300_000_u32).map(|at| (at % 251) as u8).collect()
}

/// Files whose unfinished snapshots may be unreadable.
#[derive(Debug)]
struct Store(FileSnapshotStore, Arc<Probe>);

struct Sink(Box<dyn SnapshotSink>, Arc<Probe>);

#[async_trait]
impl SnapshotStore for Store {
    async fn create(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotSink>, StorageError> {
        Ok(Box::new(Sink(self.0.create(meta).await?, Arc::clone(&self.1))))
    }

    async fn list(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.0.list().await
    }

    async fn open(&self, meta: &SnapshotMeta, from: u64) -> Result<ByteReader, StorageError> {
        self.0.open(meta, from).await
    }

    async fn remove(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        self.0.remove(meta).await
    }
}

#[async_trait]
impl SnapshotSink for Sink {
    async fn commit(self: Box<Self>) -> Result<SnapshotMeta, StorageError> {
        self.0.commit().await
    }

    async fn read_back(&mut self, from: u64) -> Result<Option<ByteReader>, StorageError> {
        if !self.1.is_disk_unreadable.load(Ordering::Relaxed) {
            return self.0.read_back(from).await;
        }
        let chunks = [Ok(vec![0]), Err(io::Error::other("a bad sector"))];
        Ok(Some(Box::pin(futures::stream::iter(chunks).into_async_read())))
    }
}

impl AsyncWrite for Sink {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

/// A leader that has applied a command since its first snapshot.
struct Leader {
    server: TestServer,
    store: Arc<Store>,
    probe: Arc<Probe>,
}

impl Leader {
    fn new() -> Self {
        let (probe, sim) = (Arc::new(Probe::default()), crate::runtime::sim::Sim::new(1));
        let open = FileSnapshotStore::open(sim.process(1).files("snapshots"));
        let files = sim.run_until(Duration::from_secs(1), open).unwrap().unwrap();
        let store = Arc::new(Store(files, Arc::clone(&probe)));
        let server = TestServer::in_sim(sim, |parts| {
            parts.state_machine = Box::new(Machine(Arc::clone(&probe)));
            parts.snapshots = store.clone();
        });
        server.wait_for(&mut server.form()).unwrap();
        server.become_leader();
        server.wait_for(&mut server.call(|raft| async move { raft.propose("x").await })).unwrap();
        Self { server, store, probe }
    }

    /// Requests a snapshot that fails, and returns the event.
    fn fail_snapshot(&self) -> EventKind {
        let Self { server, store, .. } = self;
        let (first, mut events) = (server.raft.status().snapshot, server.raft.events());
        while events.try_next().is_some() {}
        server.wait_for(&mut server.call(|raft| async move { raft.snapshot().await })).unwrap_err();
        let store = Arc::clone(store);
        let stored =
            server.sim.run_until(Duration::from_secs(1), async move { store.list().await });
        let stored: Vec<_> = stored.unwrap().unwrap().iter().map(|meta| meta.log_id).collect();
        assert_eq!(stored, [first], "a restart must not find the rejected snapshot");
        events.try_next().unwrap().kind
    }
}

#[test]
fn check_needs_no_third_copy_of_the_state() {
    let Leader { server, probe, .. } = Leader::new();
    probe.captured_while_decoding.store(usize::MAX, Ordering::Relaxed);
    server.wait_for(&mut server.call(|raft| async move { raft.snapshot().await })).unwrap();
    assert_eq!(probe.captured_while_decoding.load(Ordering::Relaxed), 0);
}

#[test]
fn undecodable_snapshot_is_never_committed() {
    let leader = Leader::new();
    leader.probe.is_undecodable.store(true, Ordering::Relaxed);
    let event = leader.fail_snapshot();
    assert!(
        matches!(&event, EventKind::StateNotSaved { reason } if reason.contains("another state"))
    );
}

/// A fault of the state would stop the commands of all servers when the log is full.
#[test]
fn unreadable_file_is_no_fault_of_the_state() {
    let leader = Leader::new();
    leader.probe.is_disk_unreadable.store(true, Ordering::Relaxed);
    let event = leader.fail_snapshot();
    assert!(
        matches!(&event, EventKind::SnapshotFailed { reason } if reason.contains("bad sector"))
    );
}
