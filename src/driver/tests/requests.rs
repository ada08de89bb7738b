//! Requests between servers.

use std::sync::Arc;

use super::server::TestServer;
use crate::common::id::{ClusterId, GroupId, LogId, NodeId};
use crate::error::NoLeader;
use crate::results::operations::{ProposeError, ReadError};
use crate::storage::MemorySnapshotStore;
use crate::transport::{
    Message, MessageBody, RaftKind, RaftMessage, Rejection, Reply, Request, RequestBody, RequestId,
    Response,
};

/// Returns a command of server `origin` for the leader of `term`, which was not forwarded.
fn propose(term: u64, origin: u64, number: u64) -> Request {
    Request {
        id: RequestId { origin: origin.into(), incarnation: 7, number },
        hops: 2,
        term,
        timeout_ms: 1_000,
        body: RequestBody::commands(["x"]),
    }
}

#[test]
fn duplicate_request_is_executed_once() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let (last, term) = (server.raft.status().last, server.raft.status().term);
    server.deliver(2, MessageBody::Request(propose(term, 2, 1)));
    server.turn();
    server.deliver(2, MessageBody::Request(propose(term, 2, 1)));
    server.turn();
    let first = LogId { index: last.index + 1, ..last };
    assert_eq!(server.raft.status().last, first);
    let response = Response { id: propose(term, 2, 1).id, result: Ok(Reply::Appended { first }) };
    assert_eq!(server.responses(), [response]);
    // A different number or a different sender makes a different request.
    server.deliver(2, MessageBody::Request(propose(term, 2, 2)));
    server.deliver(3, MessageBody::Request(propose(term, 3, 1)));
    server.turn();
    assert_eq!(server.raft.status().last.index, first.index + 2);
}

fn reject(server: &TestServer, request: &Request) {
    let response = Response { id: request.id, result: Err(Rejection::NotLeader) };
    server.deliver(2, MessageBody::Response(response));
    server.turn();
}

/// During a leadership transfer, a leader rejects everything for up to an election timeout.
#[test]
fn rejected_read_is_retried_at_the_next_tick() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.turn();
    // The pause before the command is sent again doubles.
    for count in [2, 2, 1] {
        let requests = server.requests();
        assert_eq!(requests.len(), count, "{requests:?}");
        requests.iter().for_each(|request| reject(&server, request));
        assert_eq!(server.requests(), []);
        server.ticks(1);
    }
    // A new leader receives the request immediately.
    server.requests().iter().for_each(|request| reject(&server, request));
    server.become_follower(&[]);
    assert_eq!(server.requests().len(), 2);
    assert!(command.poll().is_none() && read.poll().is_none());
}

#[test]
fn late_rejection_does_not_end_a_later_read() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.turn();
    let old = server.requests();
    server.become_follower(&[]);
    let new = server.requests();
    reject(&server, &old[0]);
    let index = server.raft.status().applied;
    let response = Response { id: new[0].id, result: Ok(Reply::ReadAt { index }) };
    server.deliver(2, MessageBody::Response(response));
    server.turn();
    assert_eq!(read.poll().unwrap().unwrap(), index);
}

#[test]
fn duplicate_for_earlier_leader_has_no_effect() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let (last, term) = (server.raft.status().last, server.raft.status().term);
    let old = propose(term - 1, 2, 1);
    server.sent();
    server.deliver(2, MessageBody::Request(old.clone()));
    server.turn();
    assert_eq!(server.raft.status().last, last);
    assert_eq!(server.responses(), [Response { id: old.id, result: Err(Rejection::NotLeader) }]);
}

/// The response to the first copy is lost, and the restarted leader rejects the second copy. The
/// command was applied, so its caller must not receive an error that guarantees the opposite.
#[test]
fn restarted_leader_responds_unknown_to_duplicates() {
    let snapshots = Arc::new(MemorySnapshotStore::new());
    let server = TestServer::new(|parts| parts.snapshots = snapshots.clone());
    server.become_leader();
    let request = propose(server.raft.status().term, 2, 1);
    server.deliver(2, MessageBody::Request(request.clone()));
    server.turn();
    assert!(matches!(
        server.responses()[..],
        [Response { result: Ok(Reply::Appended { .. }), .. }]
    ));
    let log = Box::new(server.log.crash(0));
    let server = TestServer::new(|parts| (parts.snapshots, parts.log) = (snapshots, log));
    let later = propose(request.term + 1, 2, 2);
    for request in [&request, &later] {
        server.deliver(2, MessageBody::Request(request.clone()));
    }
    server.turn();
    let unknown = Response { id: request.id, result: Err(Rejection::Unknown) };
    let rejected = Response { id: later.id, result: Err(Rejection::NotLeader) };
    assert_eq!(server.responses(), [unknown, rejected]);
}

/// The deduplicator remembers a limited number of senders.
#[test]
fn evicted_request_yields_unknown() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let term = server.raft.status().term;
    let request = propose(term, 2, 1);
    server.deliver(2, MessageBody::Request(request.clone()));
    server.turn();
    assert!(matches!(
        server.responses()[..],
        [Response { result: Ok(Reply::Appended { .. }), .. }]
    ));
    server.run();
    // The server does not lead any more.
    server.become_follower(&[]);
    for incarnation in 1_000..2_024 {
        let id = RequestId { incarnation, ..request.id };
        let probe = Request { id, body: RequestBody::ReadIndex, ..propose(term + 1, 2, 1) };
        server.deliver(2, MessageBody::Request(probe));
        server.turn();
    }
    server.sent();
    let id = RequestId { incarnation: 2_023, number: 2, ..request.id };
    let never_sent_before = Request { id, ..propose(term + 1, 2, 2) };
    for request in [&never_sent_before, &request] {
        server.deliver(2, MessageBody::Request(request.clone()));
    }
    server.turn();
    let rejected = Response { id: never_sent_before.id, result: Err(Rejection::NotLeader) };
    let unknown = |id| Response { id, result: Err(Rejection::Unknown) };
    assert_eq!(server.responses(), [rejected, unknown(request.id)]);
    // The server leads again, in a later term.
    server.become_leader();
    let last = server.raft.status().last;
    let sibling = propose(term, 3, 1);
    server.sent();
    server.deliver(3, MessageBody::Request(sibling.clone()));
    server.turn();
    assert_eq!(server.responses(), [unknown(sibling.id)]);
    assert_eq!(server.raft.status().last, last);
    let now = propose(server.raft.status().term, 3, 3);
    server.deliver(3, MessageBody::Request(now));
    server.turn();
    assert!(matches!(
        server.responses()[..],
        [Response { result: Ok(Reply::Appended { .. }), .. }]
    ));
}

#[test]
fn requeued_commands_keep_their_deadlines() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let mut old = server.call(|raft| async move { raft.propose("old").await });
    server.turn();
    server.ticks(10);
    let mut new = server.call(|raft| async move { raft.propose("new").await });
    server.turn();
    let requests = server.requests();
    assert_eq!(requests.len(), 2);
    requests.iter().for_each(|request| reject(&server, request));
    // The commands are sent again in one request, with the later deadline.
    server.ticks(1);
    let requests = server.requests();
    let timeouts: Vec<_> = requests.iter().map(|request| request.timeout_ms).collect();
    assert_eq!(timeouts, [2_990]);
    reject(&server, &requests[0]);
    // Without a leader, each command ends at its own deadline.
    for _ in 0..80 {
        server.ticks(1);
        server.requests().iter().for_each(|request| reject(&server, request));
    }
    assert_eq!(server.raft.status().leader, None);
    server.ticks(208);
    assert_eq!(old.poll(), None);
    server.ticks(2);
    assert_eq!(old.poll(), Some(Err(ProposeError::NoLeader(NoLeader::default()))));
    assert_eq!(new.poll(), None);
    server.ticks(10);
    assert_eq!(new.poll(), Some(Err(ProposeError::NoLeader(NoLeader::default()))));
}

#[test]
fn request_is_forwarded_twice_at_most() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let term = server.raft.status().term;
    for (number, hops) in [(1, 2), (2, 1)] {
        server.deliver(3, MessageBody::Request(Request { hops, ..propose(term, 3, number) }));
        server.turn();
        let forwarded = server.requests();
        assert_eq!(forwarded, [Request { hops: hops - 1, ..propose(term, 3, number) }]);
    }
    server.deliver(3, MessageBody::Request(Request { hops: 0, ..propose(term, 3, 3) }));
    server.turn();
    let rejected = Response { id: propose(term, 3, 3).id, result: Err(Rejection::NotLeader) };
    assert_eq!(server.responses(), [rejected]);
}

/// P28: a late response can only end its own attempt.
#[test]
fn response_to_earlier_attempt_does_not_end_a_read() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.turn();
    let old = server.requests();
    server.become_follower(&[]);
    let new = server.requests();
    let index = server.raft.status().applied;
    let earlier_start = RequestId { incarnation: new[0].id.incarnation ^ 1, ..new[0].id };
    for id in [old[0].id, earlier_start, RequestId { origin: 2.into(), ..new[0].id }] {
        let response = Response { id, result: Ok(Reply::ReadAt { index }) };
        server.deliver(2, MessageBody::Response(response));
        server.turn();
        assert_eq!(read.poll(), None, "{id:?}");
    }
    let response = Response { id: new[0].id, result: Ok(Reply::ReadAt { index }) };
    server.deliver(2, MessageBody::Response(response));
    server.turn();
    assert_eq!(read.poll().unwrap().unwrap(), index);
}

/// P30: in each of these cases the engine drops a read silently.
#[test]
fn read_expires_without_response_of_a_leader() {
    let no_leader = |_: &TestServer| {};
    let silent_leader = |server: &TestServer| {
        let term = server.raft.status().term.max(2);
        let kind = RaftKind::Heartbeat;
        server.deliver(2, MessageBody::Raft(RaftMessage { kind, term, ..RaftMessage::default() }));
    };
    let leader_without_commit = |server: &TestServer| {
        for (peer, message) in server.sent() {
            let MessageBody::Raft(raft) = message.body else { continue };
            let kind = match raft.kind {
                RaftKind::PreVote => RaftKind::PreVoteResponse,
                RaftKind::Vote => RaftKind::VoteResponse,
                RaftKind::Heartbeat => RaftKind::HeartbeatResponse,
                _ => continue,
            };
            let from = if peer.address == "a2" { 2 } else { 3 };
            let context = raft.context;
            let response = RaftMessage { kind, term: raft.term, context, ..RaftMessage::default() };
            server.deliver(from, MessageBody::Raft(response));
        }
    };
    let cases: [&dyn Fn(&TestServer); 3] = [&no_leader, &silent_leader, &leader_without_commit];
    for (case, act) in cases.into_iter().enumerate() {
        let server = TestServer::new(|_| {});
        for _ in 0..100 {
            act(&server);
            server.ticks(1);
        }
        assert_eq!(server.raft.status().leader.is_some(), case > 0, "{case}");
        let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
        for _ in 0..298 {
            act(&server);
            server.ticks(1);
        }
        assert_eq!(read.poll(), None, "{case}");
        act(&server);
        server.ticks(4);
        assert_eq!(read.poll(), Some(Err(ReadError::NoLeader(NoLeader::default()))), "{case}");
    }
}

/// P12, P38: an address may have been given to another server.
#[test]
fn misdirected_requests_are_dropped_and_counted() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let before = server.raft.status();
    let heartbeat = RaftMessage { kind: RaftKind::Heartbeat, term: 9, ..RaftMessage::default() };
    let good = server.message(2, MessageBody::Raft(heartbeat));
    let mut twin = NodeId::from(2).to_bytes();
    twin[15] = 1;
    let bad = [
        Message { to: Some(3.into()), ..good.clone() },
        Message { cluster: ClusterId::from_random(9, 9), ..good.clone() },
        Message { group: GroupId(9), ..good.clone() },
        Message { from: 1.into(), ..good.clone() },
        Message { from: NodeId::from_bytes(twin).unwrap(), ..good.clone() },
    ];
    for (count, message) in (1..).zip(bad) {
        server.deliver_message(message);
        server.ticks(1);
        assert_eq!(server.raft.status().counters.misdirected, count);
    }
    assert_eq!(server.raft.status().term, before.term);
    server.deliver_message(good);
    server.turn();
    assert_eq!(server.raft.status().term, 9);
}
