//! Rules that the engine leaves to the driver.

use super::server::{TICK, TestServer};
use crate::error::StopReason;
use crate::transport::{MessageBody, RaftKind, RaftMessage, Request, RequestBody, RequestId};

/// P21. W6: the content of the disk after a failed write is unknown. Nothing is reported, and
/// messages that arrive together with the failure get no response.
#[test]
fn w6_failed_write_stops_all_output() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[b"a"]);
    server.sent();
    server.disk.block();
    server.log.fail_next_write();
    let term = server.raft.status().term;
    server.append(term, &[b"b"]);
    let heartbeat = RaftMessage { kind: RaftKind::Heartbeat, term, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(heartbeat));
    let id = RequestId { origin: 3.into(), incarnation: 7, number: 1 };
    let body = RequestBody::ReadIndex;
    server.deliver(3, MessageBody::Request(Request { id, hops: 0, term, timeout_ms: 1_000, body }));
    server.disk.unblock();
    server.turn();
    assert_eq!(server.sent(), []);
    assert!(matches!(server.raft.status().stop_reason, Some(StopReason::Storage(_))));
    assert_eq!(server.raft.status().counters.log_writes, 2);
}

/// W4: messages that depend on a write are sent after it, and after it was reported to the engine.
#[test]
fn w4_votes_are_requested_after_own_vote_is_durable() {
    let server = TestServer::new(|_| {});
    server.disk.block();
    while server.raft.status().term < 2 {
        server.ticks(1);
        // The pre-votes are granted, and the server writes its own vote.
        server.respond();
        server.turn();
    }
    let requested_vote_term = |server: &TestServer| {
        let sent = server.sent().into_iter().map(|(_, message)| message.body);
        sent.filter_map(|body| match body {
            MessageBody::Raft(raft) if raft.kind == RaftKind::Vote => Some(raft.term),
            _ => None,
        })
        .max()
    };
    let term = server.raft.status().term;
    assert_eq!(requested_vote_term(&server), None);
    server.disk.unblock();
    server.turn();
    assert_eq!(requested_vote_term(&server), Some(term));
    let grant = RaftMessage { kind: RaftKind::VoteResponse, term, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(grant));
    server.run();
    assert!(server.raft.status().can_serve);
}

#[test]
fn one_tick_follows_a_long_pause() {
    let server = TestServer::new(|parts| parts.config.heartbeat_interval = TICK);
    server.become_leader();
    server.sim.pause(1);
    server.ticks(20);
    server.sent();
    server.sim.resume(1);
    server.turn();
    let heartbeats = server.sent().into_iter().filter(|(_, message)| {
        matches!(&message.body, MessageBody::Raft(raft) if raft.kind == RaftKind::Heartbeat)
    });
    assert_eq!(heartbeats.count(), 2, "one for each follower");
}

/// After a long pause, pending messages are processed before an election starts.
#[test]
fn missed_ticks_count_as_one() {
    // The preferred first leader would campaign at once.
    let server = TestServer::uninitialized(|_| {});
    let mut formed = server.form_with(|members| members[1].priority = 1);
    server.turn();
    formed.poll().unwrap().unwrap();

    server.sim.pause(1);
    server.ticks(200);
    server.sim.resume(1);
    server.turn();
    assert_eq!(server.sent(), []);
    server.ticks(25);
    assert_eq!(server.sent(), []);
    server.become_leader();
}
