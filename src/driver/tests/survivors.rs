//! Effects of single lines that no other quick test noticed, as a search for weak tests has found.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::executor::block_on;
use futures::io::Cursor;

use super::faulty_snapshots::{Faulty, Step};
use super::server::{TestServer, append, leader, propose, respond};
use crate::common::id::{ClusterId, LogId, NodeId};
use crate::common::limits::Limits;
use crate::driver::InternalEntry;
use crate::error::{Removed, StopReason};
use crate::handle::Raft;
use crate::membership::{Change, Cluster, Introduction, Member, MembershipError};
use crate::results::event::{EventKind, StepDownReason};
use crate::results::operations::{ProposeError, TransferError};
use crate::runtime::ByteReader;
use crate::storage::{EntryKind, MemorySnapshotStore, SnapshotMeta};
use crate::transport::{
    Message, MessageBody, RaftKind, RaftMessage, Rejection, Reply, Request, RequestBody, RequestId,
    Response, StreamRejected,
};

/// Streams a snapshot of server 2 to server 1. Its length is eight bytes.
fn receive(server: &TestServer, index: u64, body: ByteReader) -> Result<(), StreamRejected> {
    let status = server.raft.status();
    let log_id = LogId { term: status.term, index };
    let system = status.membership.encode();
    let raft = RaftMessage {
        kind: RaftKind::Snapshot,
        term: status.term,
        snapshot: Some(SnapshotMeta { log_id, system, size_bytes: 8 }),
        ..RaftMessage::default()
    };
    let head = server.message(2, MessageBody::Raft(raft));
    block_on(server.inbox().receive_stream(head, body))
}

/// Returns a snapshot without sessions, whose state is empty.
fn empty_state() -> ByteReader {
    Box::pin(Cursor::new([0_u8; 8]))
}

/// Responds, as server 2 at `address`, to requests for its introduction.
fn introduce(server: &TestServer, address: &str, introduction: &Introduction) {
    for (peer, message) in server.sent() {
        let MessageBody::Request(request) = message.body else { continue };
        if peer.address != address {
            continue;
        }
        let reply = Reply::Introduced { introduction: introduction.encode() };
        let response = Response { id: request.id, result: Ok(reply) };
        let message = server.message(2, MessageBody::Response(response));
        let (cluster, from_address) = (ClusterId::NIL, "".into());
        server.deliver_message(Message { cluster, to: None, from_address, ..message });
    }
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

/// Handles may exist long after the runtime has dropped the tasks of the node.
#[test]
fn stopped_node_keeps_no_messages() {
    let server = TestServer::new(|_| {});
    let content: Arc<[u8]> = [7; 100].into();
    let message = || MessageBody::Probe(Bytes::from_owner(Arc::clone(&content)));
    server.deliver(2, message());
    server.sim.kill(1);
    server.deliver(2, message());
    assert_eq!(Arc::strong_count(&content), 1);
}

/// The error guarantees that the change was not made.
#[test]
fn change_that_a_stopped_node_has_not_started_is_not_unknown() {
    let server = TestServer::new(|_| {});
    let change = Change::Remove(3.into());
    let mut changed = server.call(|raft| async move { raft.change_membership(change).await });
    server.sim.kill(1);
    assert_eq!(changed.poll(), Some(Err(MembershipError::Stopped(StopReason::Shutdown))));
}

#[test]
fn dropped_messages_are_counted() {
    let server = TestServer::new(|parts| parts.config.max_inbound_messages = 2);
    (0..5).for_each(|_| server.deliver(2, MessageBody::Probe(Bytes::new())));
    server.turn();
    assert_eq!(server.raft.status().counters.overflowed, 3);
}

#[test]
fn cluster_is_formed_with_a_server_that_starts_late() {
    let addresses = ["a1", "a2"].map(str::to_owned).to_vec();
    let introduction = Introduction { id: 2.into(), addresses: addresses.clone(), cluster: None };
    let server = TestServer::uninitialized(|parts| {
        (parts.config.id, parts.config.cluster) = (None, addresses);
    });
    // The first round of requests ends after 30 ticks.
    server.ticks(40);
    let is_formed = (0..100).any(|_| {
        server.ticks(1);
        introduce(&server, "a2", &introduction);
        !server.raft.status().cluster.is_nil()
    });
    assert!(is_formed, "{:?}", server.raft.status().join_error);
}

/// If both servers have moved, neither can reach the other at the address in the membership.
#[test]
fn member_is_found_at_a_listed_address() {
    let snapshots = Arc::new(MemorySnapshotStore::new());
    let before = TestServer::new(|parts| parts.snapshots = snapshots.clone());
    let server = TestServer::new(|parts| {
        parts.log = Box::new(before.log.clone());
        parts.snapshots = snapshots;
        parts.config.id = None;
        parts.config.cluster = ["a1", "elsewhere"].map(str::to_owned).into();
    });
    let status = server.raft.status();
    let cluster = Some(Cluster { id: status.cluster, membership: status.membership });
    let introduction = Introduction { id: 2.into(), addresses: Vec::new(), cluster };
    // A server that receives nothing for 30 ticks contacts the listed addresses.
    for _ in 0..40 {
        server.ticks(1);
        introduce(&server, "elsewhere", &introduction);
    }
    server.report_unreachable(2);
    server.ticks(70);
    let sent = server.sent().into_iter().filter(|(peer, _)| peer.id == Some(2.into()));
    let mut addresses: Vec<String> = sent.map(|(peer, _)| peer.address).collect();
    addresses.dedup();
    assert_eq!(addresses, ["elsewhere"]);
}

#[test]
fn address_of_a_member_that_has_not_moved_stays_taken() {
    let server = leader();
    let listed = server.raft.status().membership.member(2.into()).cloned().unwrap();
    let update = Change::Update(Member { address: "a3".into(), ..listed });
    let mut updated = server.call(|raft| async move { raft.change_membership(update).await });
    let taken = MembershipError::AddressTaken { address: "a3".into(), id: 3.into() };
    assert_eq!(server.wait_for(&mut updated), Err(taken));
}

/// Each read that failed would otherwise count as pending, and their number is limited.
#[cfg(unix)]
#[test]
fn follower_catches_up_when_the_leader_has_descriptors_again() {
    use super::server::Fault;
    let server = TestServer::new(|parts| parts.config.max_log_cache_bytes = 0);
    server.become_leader();
    let mut command = propose(&server, "x");
    server.turn();
    while server.respond_as(&[2]) {
        server.turn();
    }
    assert!(command.poll().is_some_and(|result| result.is_ok()));
    // Server 3 has missed the command, and is reachable again.
    server.report_unreachable(3);
    let term = server.raft.status().term;
    let sends_entries = || {
        let kind = RaftKind::HeartbeatResponse;
        let response = RaftMessage { kind, term, ..RaftMessage::default() };
        server.deliver(3, MessageBody::Raft(response));
        server.turn();
        server.sent().into_iter().any(|(peer, message)| {
            let MessageBody::Raft(raft) = message.body else { return false };
            peer.id == Some(3.into()) && !raft.entries.is_empty()
        })
    };
    server.fail(Fault::Descriptors);
    for _ in 0..=Limits::default().max_fetches.max() {
        assert!(!sends_entries());
    }
    server.clear_fault();
    assert!(sends_entries());
}

/// The response to a read would end the command, too.
#[test]
fn command_of_removed_server_fails_without_a_read() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let mut command = propose(&server, "x");
    server.turn();
    let removed = Removed::new(9, false);
    respond(&server, &server.requests().remove(0), Err(Rejection::Removed(removed)));
    assert_eq!(command.poll(), Some(Err(ProposeError::Removed(removed))));
}

/// The other server can then send them to the new leader. Without a response, their outcome would
/// be unknown.
#[test]
fn replaced_leader_rejects_the_commands_that_still_wait() {
    let mut limits = Limits::default();
    limits.max_unapplied_entries.set_max(1);
    let server = TestServer::new(|parts| parts.config.limits = Arc::new(limits));
    server.become_leader();
    let term = server.raft.status().term;
    let id = |number| RequestId { origin: 2.into(), incarnation: 7, number };
    for number in 1..=3 {
        let (id, body) = (id(number), RequestBody::commands(["x"]));
        let request = Request { id, hops: 2, term, timeout_ms: 1_000, body };
        server.deliver(2, MessageBody::Request(request));
        server.turn();
    }
    assert_eq!(server.responses().len(), 2, "the last command exceeds the limit");
    server.become_follower(&[]);
    let rejected = Response { id: id(3), result: Err(Rejection::NotLeader) };
    assert_eq!(server.responses(), [rejected]);
}

/// Server 2 replaces entries of server 1, and appends commands that server 1 has forwarded.
#[test]
fn callers_of_replaced_and_of_later_commands_learn_their_outcome() {
    let server = leader();
    let committed = server.raft.status().last;
    let mut replaced: Vec<_> = (0..6).map(|_| propose(&server, "old")).collect();
    server.turn();
    let term = committed.term + 1;
    append(&server, term, committed, Vec::new());
    let mut forwarded = [1, 8].map(|offset| {
        let call = propose(&server, "new");
        server.turn();
        let first = LogId { term, index: committed.index + offset };
        respond(&server, &server.requests().remove(0), Ok(Reply::Appended { first }));
        call
    });
    let mut entries = vec![(EntryKind::Application, Bytes::from("new")); 8];
    // The state machine receives the commands before and after an internal entry separately.
    entries[6] = (EntryKind::System, Bytes::new());
    append(&server, term, committed, entries);
    for call in &mut forwarded {
        assert_eq!(call.poll().unwrap().unwrap().response[..], [3]);
    }
    for call in &mut replaced {
        assert_eq!(call.poll(), Some(Err(ProposeError::Superseded)));
    }
}

#[test]
fn failed_transfer_is_not_the_reason_for_a_later_election() {
    let server = leader();
    let mut transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    assert_eq!(server.wait_for(&mut transfer), Err(TransferError::TimedOut));
    let term = server.raft.status().term;
    server.become_follower(&[]);
    let mut events = server.raft.events();
    let events: Vec<_> = std::iter::from_fn(|| events.try_next()).map(|event| event.kind).collect();
    let replaced = EventKind::SteppedDown { term, reason: StepDownReason::Replaced };
    assert!(events.contains(&replaced), "{events:?}");
}

/// Otherwise, a correct server would stop after a command has changed the state.
#[test]
fn states_at_different_positions_are_not_compared() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let report = |n: u64, at, digest| {
        let server = NodeId::from(n).raft_id();
        let entry = InternalEntry::ReportState { server, at, digest: [digest; 32] };
        (EntryKind::System, entry.encode())
    };
    let status = server.raft.status();
    let reports = vec![report(2, 5, 0), report(3, 5, 0), report(1, 9, 1)];
    append(&server, status.term, status.last, reports);
    server.ticks(1);
    let status = server.raft.status();
    assert_eq!((status.stop_reason, status.counters.state_comparisons), (None, 1));
}

#[test]
fn leader_counts_the_entries_that_it_commits() {
    let server = leader();
    server.ticks(1);
    let before = server.raft.status().counters.commits;
    for _ in 0..3 {
        server.wait_for(&mut propose(&server, "x")).unwrap();
    }
    server.ticks(1);
    assert_eq!(server.raft.status().counters.commits, before + 3);
}

#[cfg(feature = "metrics")]
#[test]
fn leader_records_the_time_of_its_commits() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || drop(leader()));
    let text = recorder.handle().render();
    assert!(text.contains("raft_commitTime_count"), "{text}");
}

/// Otherwise, the whole snapshot would be sent again.
#[test]
fn stored_snapshot_is_reported_to_a_busy_node() {
    let server = TestServer::new(|parts| parts.config.max_inbound_messages = 1);
    server.become_follower(&[]);
    server.deliver(2, MessageBody::Probe(Bytes::new()));
    assert_eq!(receive(&server, 100, empty_state()), Ok(()));
}
