//! Reception and installation of a leader's snapshot, also during other work.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::executor::block_on;
use futures::io::Cursor;

use super::faulty_snapshots::{Faulty, Step};
use super::gate::lock;
use super::server::{Fault, TestServer};
use crate::common::id::LogId;
use crate::error::StopReason;
use crate::handle::Raft;
use crate::runtime::ByteReader;
use crate::storage::SnapshotMeta;
use crate::transport::{MessageBody, RaftKind, RaftMessage, StreamRejected};

/// P40.
/// The snapshot replaces the entries that the state machine was about to read.
#[test]
fn installed_snapshot_replaces_pending_entries() {
    let server = TestServer::new(|parts| parts.config.max_log_cache_bytes = 0);
    server.reads.block();
    server.become_follower(&[b"a", b"b", b"c"]);
    server.ticks(1);
    let status = server.raft.status();
    assert_eq!((status.commit, status.applied), (4, 1), "the state machine waits for the log");
    let at = LogId { term: status.term, index: 100 };
    server.receive_snapshot(2, status.term, at);
    server.ticks(1);
    assert_eq!(server.raft.status().last, at);
    server.reads.unblock();
    server.ticks(1);
    assert_eq!(server.raft.status().stop_reason, None);
    assert_eq!(server.raft.status().applied, 100);
    server.append(status.term, &[b"d"]);
    server.ticks(1);
    assert_eq!(server.raft.status().applied, 101);
}

/// The old log was removed and the snapshot is not installed yet, so the engine must not run.
#[test]
fn no_election_while_installing_a_snapshot() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[b"a"]);
    server.ticks(1);
    let term = server.raft.status().term;
    server.disk.block();
    let at = LogId { term, index: 100 };
    server.receive_snapshot(2, term, at);
    server.turn();
    let now = RaftMessage { kind: RaftKind::TimeoutNow, term, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(now));
    // The server still applies its old entries.
    server.ticks(200);
    assert_eq!(server.raft.status().stop_reason, None);
    assert_eq!(server.raft.status().term, term);
    server.disk.unblock();
    server.ticks(1);
    assert_eq!(server.raft.status().applied, 100);
    assert_eq!(server.raft.status().stop_reason, None);
}

/// Checks the status after each notification.
struct Watcher(Raft, Mutex<Vec<LogId>>);

impl Wake for Watcher {
    fn wake(self: Arc<Self>) {
        lock(&self.1).push(self.0.status().snapshot);
    }
}

/// A snapshot that was captured earlier is written later.
#[test]
fn published_snapshot_never_moves_back() {
    let server = TestServer::new(|parts| parts.config.snapshot_after_entries = 2);
    server.snapshot_writes.block();
    server.become_follower(&[b"a", b"b", b"c"]);
    server.ticks(1);
    let term = server.raft.status().term;
    let at = LogId { term, index: 100 };
    server.receive_snapshot(2, term, at);
    server.ticks(1);
    assert_eq!((server.raft.status().snapshot, server.raft.status().applied), (at, 100));
    let watcher = Arc::new(Watcher(server.raft.clone(), Mutex::default()));
    let waker = Waker::from(Arc::clone(&watcher));
    let mut watch = server.raft.watch();
    let mut changed = pin!(watch.changed());
    assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    server.snapshot_writes.unblock();
    server.ticks(1);
    assert_eq!(server.raft.status().counters.snapshots_taken, 1);
    assert_eq!(*lock(&watcher.1), [at]);
}

#[test]
fn missing_log_without_snapshot_stops_the_node() {
    let server = TestServer::new(|parts| parts.config.max_log_cache_bytes = 0);
    server.fail(Fault::Compacted);
    server.become_follower(&[b"a"]);
    server.ticks(1);
    let stopped = server.raft.status().stop_reason;
    assert!(matches!(stopped, Some(StopReason::Storage(_))), "{stopped:?}");
}

/// Streams a snapshot of server 2 to server 1. Its length is eight bytes.
fn receive(server: &TestServer, index: u64, body: ByteReader) -> Result<(), StreamRejected> {
    receive_from(server, index, None, body)
}

fn receive_from(
    server: &TestServer,
    index: u64,
    snapshot_from: Option<u64>,
    body: ByteReader,
) -> Result<(), StreamRejected> {
    let status = server.raft.status();
    let log_id = LogId { term: status.term, index };
    let system = status.membership.encode();
    let raft = RaftMessage {
        kind: RaftKind::Snapshot,
        term: status.term,
        snapshot: Some(SnapshotMeta { log_id, system, size_bytes: 8 }),
        snapshot_from,
        ..RaftMessage::default()
    };
    let head = server.message(2, MessageBody::Raft(raft));
    block_on(server.inbox().receive_stream(head, body))
}

/// Returns a snapshot without sessions, whose state is empty.
fn empty_state() -> ByteReader {
    Box::pin(Cursor::new([0_u8; 8]))
}

/// Otherwise, the second one could overwrite the snapshot that is about to be restored.
#[test]
fn no_snapshot_is_received_while_another_one_is_restored() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    server.state_machine.block();
    assert_eq!(receive(&server, 100, empty_state()), Ok(()));
    server.ticks(1);
    assert_eq!(receive(&server, 200, empty_state()), Err(StreamRejected::Busy));
    server.state_machine.unblock();
    server.ticks(1);
    assert_eq!(receive(&server, 200, empty_state()), Ok(()));
}

#[test]
fn snapshot_that_cannot_be_restored_counts_as_failure() {
    let store = Faulty::default();
    store.set(Some(Step::Open));
    let server = TestServer::new(|parts| parts.snapshots = Arc::new(store));
    server.become_follower(&[]);
    assert_eq!(receive(&server, 100, empty_state()), Ok(()));
    server.ticks(1);
    assert_eq!(server.raft.status().counters.snapshot_failures, 1);
}

/// The store could not be opened again while handles of the node exist.
#[test]
fn stopped_node_drops_the_received_part_of_a_snapshot() {
    let store = Faulty::default();
    let server = TestServer::new(|parts| parts.snapshots = Arc::new(store.clone()));
    let lost = io::Error::other("the connection is lost");
    let body = futures::stream::iter([Ok([0_u8; 4]), Err(lost)]).into_async_read();
    let received = receive(&server, 100, Box::pin(body));
    assert!(matches!(received, Err(StreamRejected::Failed(_))), "{received:?}");
    assert_eq!(store.references(), 3, "the next transfer continues after this part");
    assert_eq!(server.wait_for(&mut server.call(Raft::shutdown)), Ok(()));
    assert_eq!(store.references(), 1);
}

#[test]
fn transfer_that_starts_over_drops_the_earlier_part_first() {
    let store = Faulty::default();
    let server = TestServer::new(|parts| parts.snapshots = Arc::new(store.clone()));
    let lost = io::Error::other("the connection is lost");
    let body = futures::stream::iter([Ok([0_u8; 4]), Err(lost)]).into_async_read();
    assert!(receive(&server, 100, Box::pin(body)).is_err());
    let with_one_part = store.references();

    let chunks = futures::stream::iter([io::Result::Ok([0_u8; 8])]);
    let body = chunks.inspect_ok(move |_| assert_eq!(store.references(), with_one_part));

    assert_eq!(receive_from(&server, 100, Some(0), Box::pin(body.into_async_read())), Ok(()));
}

/// Otherwise, the whole snapshot would be sent again.
#[test]
fn stored_snapshot_is_reported_to_a_busy_node() {
    let server = TestServer::new(|parts| parts.config.max_inbound_messages = 1);
    server.become_follower(&[]);
    server.deliver(2, MessageBody::Probe(Bytes::new()));
    assert_eq!(receive(&server, 100, empty_state()), Ok(()));
}
