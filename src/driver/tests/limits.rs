//! Limits on pending work.

use std::future::Future as _;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use bytes::Bytes;

use super::fake_transport::FakeTransport;
use super::server::{TestServer, propose, respond};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::config::COMMAND_OVERHEAD_BYTES;
use crate::error::NoLeader;
use crate::results::operations::{ProposeError, ReadError};
use crate::results::status::RaftRole;
use crate::transport::{
    MessageBody, RaftKind, RaftMessage, Rejection, Reply, Request, RequestBody, RequestId, Response,
};

#[test]
fn empty_commands_are_limited() {
    let server = TestServer::new(|parts| {
        parts.config.max_command_bytes = 1;
        parts.config.max_pending_bytes = 10 * COMMAND_OVERHEAD_BYTES;
    });
    let propose = || server.call(|raft| async move { raft.propose("").await });
    let mut pending: Vec<_> = (0..10).map(|_| propose()).collect();
    server.ticks(5);
    let rejected = server.now(|raft| async move { raft.propose("").await });
    let limit = 10 * COMMAND_OVERHEAD_BYTES;
    assert_eq!(rejected, Err(ProposeError::Overloaded { limit }));
    server.ticks(305);
    for call in &mut pending {
        assert_eq!(call.poll(), Some(Err(ProposeError::NoLeader(NoLeader::default()))));
    }
    assert!(propose().poll().is_none(), "the pending commands have ended");
}

/// Returns the responses of a leader to five commands of another server, of which four fit. The
/// last one waits before it is rejected.
fn five_commands(server: &TestServer) -> Vec<Response> {
    let term = server.raft.status().term;
    for number in 1..=5 {
        server.deliver(2, MessageBody::Request(request(term, number, vec![vec![0; 1_000].into()])));
        server.turn();
    }
    let mut responses = server.responses();
    assert_eq!(responses.len(), 4);
    while responses.len() < 5 {
        server.ticks(1);
        responses.extend(server.responses());
    }
    responses
}

/// P15.
/// A leader whose disk hangs could otherwise fill its memory while its followers respond.
#[test]
fn commands_are_rejected_while_disk_is_stalled() {
    let server = TestServer::new(|parts| {
        // After an election timeout, the leader would step down.
        parts.config.request_timeout = parts.config.election_timeout / 2;
        parts.config.max_pending_bytes = 4_000;
        parts.config.max_command_bytes = 1_000;
        parts.config.max_log_cache_bytes = 0;
    });
    server.become_leader();
    server.disk.block();
    let responses = five_commands(&server);
    let appended = |response: &&Response| matches!(response.result, Ok(Reply::Appended { .. }));
    assert_eq!(responses.iter().filter(appended).count(), 4);
    assert_eq!(responses[4].result, Err(Rejection::Expired { limit: 4_000 }));
    // Commands of local callers wait, and return the reason at their deadline. Reads are not
    // affected.
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    assert!(server.wait_for(&mut read).is_ok());
    let overloaded = Err(ProposeError::Overloaded { limit: 4_000 });
    assert_eq!(server.wait_for(&mut command), overloaded);
    let mut last = server.call(|raft| async move { raft.propose("x").await });
    server.disk.unblock();
    assert!(server.wait_for(&mut last).is_ok());
}

/// They could become one write that is longer than a record of the log.
#[test]
fn unwritten_commands_are_limited() {
    let server = TestServer::new(|parts| {
        // After an election timeout, the leader would step down.
        parts.config.request_timeout = parts.config.election_timeout / 2;
        let mut limits = Limits::default();
        // The size is an estimate, and too low for the first entries.
        limits.max_unwritten_bytes.set_max(3_000);
        parts.config.limits = Arc::new(limits);
    });
    server.become_leader();
    server.disk.block();
    let responses = five_commands(&server);
    assert!(responses[..4].iter().all(|response| response.result.is_ok()), "{responses:?}");
    assert_eq!(responses[4].result, Err(Rejection::Expired { limit: 3_000 }));
}

/// A rejection would make the other servers send their commands again.
#[test]
fn commands_of_others_wait_for_the_disk() {
    let server = TestServer::new(|parts| {
        parts.config.max_pending_bytes = 4_000;
        parts.config.max_command_bytes = 1_000;
        parts.config.max_log_cache_bytes = 0;
    });
    server.become_leader();
    server.disk.block();
    let first = server.raft.status().last;
    for number in 1..=7 {
        let commands = vec![vec![0; 1_000].into()];
        server.deliver(2, MessageBody::Request(request(first.term, number, commands)));
        server.turn();
    }
    assert_eq!(server.responses().len(), 4);
    server.disk.unblock();
    let mut own = server.call(|raft| async move { raft.propose("x").await });
    assert!(server.wait_for(&mut own).is_ok());
    assert_eq!(server.raft.status().last.index, first.index + 8);
}

/// P33: entries that no follower acknowledges stay in memory.
#[test]
fn commands_are_rejected_without_a_quorum() {
    let server = TestServer::new(|parts| {
        // After an election timeout, the leader would step down.
        parts.config.request_timeout = parts.config.election_timeout / 2;
        parts.config.max_pending_bytes = 4_000;
        parts.config.max_command_bytes = 1_000;
        parts.config.max_log_cache_bytes = 0;
    });
    server.become_leader();
    let responses = five_commands(&server);
    assert!(responses[..4].iter().all(|response| response.result.is_ok()), "{responses:?}");
    assert_eq!(responses[4].result, Err(Rejection::Expired { limit: 4_000 }));
}

#[test]
fn pending_reads_are_limited() {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 3);
    let read = || server.call(|raft| async move { raft.ensure_linearizable().await });
    let mut pending = Vec::new();
    for _ in 0..3 {
        pending.push(read());
        server.turn();
    }
    let mut rejected = read();
    server.turn();
    assert_eq!(rejected.poll(), Some(Err(ReadError::Overloaded { limit: 3 })));
    server.become_leader();
    assert!(pending.iter_mut().all(|read| server.wait_for(read).is_ok()));
    // The limit applies to other servers too.
    let send_request = |number| Request {
        id: RequestId { origin: 2.into(), incarnation: 7, number },
        hops: 2,
        term: 0,
        timeout_ms: 1_000,
        body: RequestBody::ReadIndex,
    };
    (1..=4).for_each(|number| server.deliver(2, MessageBody::Request(send_request(number))));
    server.turn();
    let result = Err(Rejection::Overloaded { limit: 3 });
    assert_eq!(server.responses(), [Response { id: send_request(4).id, result }]);
}

#[test]
fn pending_requests_are_limited() {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 2);
    server.become_follower(&[]);
    let transfer = || server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    let mut calls = Vec::new();
    for _ in 0..3 {
        calls.push(transfer());
        server.turn();
    }
    let requests = server.requests();
    assert_eq!(requests.len(), 2);
    let response = Response { id: requests[0].id, result: Ok(Reply::Transferred) };
    server.deliver(2, MessageBody::Response(response));
    server.ticks(5);
    assert_eq!(calls[0].poll(), Some(Ok(())));
    // The third call is retried until another one has ended or its deadline passes.
    assert_eq!(calls[2].poll(), None);
    server.ticks(5);
    assert_eq!(calls[2].poll(), None);
    server.turn();
    assert_eq!(server.requests().len(), 1);
}

/// A wait for the next tick would limit the throughput to a few requests in each.
#[test]
fn command_is_forwarded_as_soon_as_a_request_is_free() {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 1);
    server.become_follower(&[]);

    let _transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    server.turn();
    let occupying = server.requests().remove(0);
    let _command = propose(&server, "waiting");
    server.turn();
    assert_eq!(server.requests(), []);

    respond(&server, &occupying, Ok(Reply::Transferred));
    let requests = server.requests();
    assert!(matches!(requests[..], [Request { body: RequestBody::Propose { .. }, .. }]));
}

/// A command that is forwarded just before its deadline would have an unknown outcome.
#[test]
fn command_that_waits_too_long_for_a_free_request_is_rejected() {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 1);
    server.become_follower(&[]);
    let term = server.raft.status().term;

    // Another call occupies the only request.
    let _transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    server.turn();
    let occupying = server.requests().remove(0);
    let mut command = propose(&server, "late");

    // The request becomes free five ticks before the deadline of the command.
    for _ in 0..295 {
        server.respond_to_reports();
        server.append(term, &[]);
        server.ticks(1);
    }
    respond(&server, &occupying, Ok(Reply::Transferred));
    server.ticks(2);

    let result = command.poll();
    assert!(matches!(result, Some(Err(ProposeError::Overloaded { .. }))), "{result:?}");
    assert_eq!(server.requests(), []);

    // The next command is forwarded as usual.
    let _next = propose(&server, "next");
    server.ticks(1);
    let requests = server.requests();
    assert!(matches!(requests[..], [Request { body: RequestBody::Propose { .. }, .. }]));
}

/// P34: by default, the engine sends each entry in its own message.
#[test]
fn pending_commands_share_one_append() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.sent();
    let calls: Vec<_> =
        (0..64).map(|_| server.call(|raft| async move { raft.propose("x").await })).collect();
    server.turn();
    let appends = server.sent().into_iter().filter_map(|(_, message)| match message.body {
        MessageBody::Raft(raft) if raft.kind == RaftKind::Append => Some(raft.entries.len()),
        _ => None,
    });
    assert_eq!(appends.collect::<Vec<_>>(), [64, 64]);
    assert_eq!(calls.len(), 64);
}

/// P20: a watcher has no queue that could fill.
#[test]
fn slow_watcher_sees_the_latest_status() {
    let server = TestServer::new(|_| {});
    let mut watch = server.raft.watch();
    for _ in 0..20 {
        server.become_leader();
        server.become_follower(&[]);
    }
    server.become_leader();
    let latest = server.raft.status();
    let mut watch = server.now(|_| async move {
        assert_eq!(watch.changed().await, latest);
        watch
    });
    let mut next = server.call(|_| async move { watch.changed().await.role });
    server.ticks(10);
    assert_eq!(next.poll(), None, "the status has not changed");
    server.become_follower(&[]);
    assert_eq!(next.poll(), Some(RaftRole::Follower));
}

/// P43: otherwise the log could contain a command that cannot be sent to any follower.
#[test]
fn start_fails_if_transport_limit_is_too_small() {
    let rejected = |max_command_bytes| {
        let started = TestServer::try_start(|parts| {
            parts.config.max_command_bytes = max_command_bytes;
            parts.transport = Arc::new(FakeTransport::with_max_bytes(8 << 20));
        });
        started.err().map(|error| error.to_string())
    };
    assert_eq!(rejected(4 << 20), None);
    let text = "message is 8523776 bytes long, the limit is 8388608";
    assert_eq!(rejected(5 << 20).as_deref(), Some(text));
}

struct NoopWake;

#[expect(clippy::manual_noop_waker, reason = "the test counts the references to the waker")]
impl Wake for NoopWake {
    fn wake(self: Arc<Self>) {}
}

/// Every call that waits for a leader creates a watch and drops it, even if nothing changes.
#[test]
fn dropped_watch_releases_its_waker() {
    let server = TestServer::new(|_| {});
    let noop = Arc::new(NoopWake);
    let waker = Waker::from(Arc::clone(&noop));
    let mut watch = server.raft.watch();
    let mut changed = Box::pin(watch.changed());
    assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    assert_eq!(Arc::strong_count(&noop), 3, "the waker is stored once");
    drop(changed);
    drop(watch);
    assert_eq!(Arc::strong_count(&noop), 2);
}

#[test]
fn forwarded_requests_are_limited_in_size() {
    let max = 20;
    let server = TestServer::new(|parts| {
        let mut limits = Limits::default();
        limits.max_bundle_commands.set_max(max);
        parts.config.limits = Arc::new(limits);
        parts.config.max_append_bytes = 1_000;
    });
    let propose =
        |len: usize| server.call(move |raft| async move { raft.propose(vec![0; len]).await });
    let mut pending: Vec<_> = [5_000, 600, 400, 1].into_iter().map(propose).collect();
    pending.extend((0..=max).map(|_| propose(0)));
    server.become_follower(&[]);
    let bundles: Vec<(usize, usize)> = server
        .requests()
        .into_iter()
        .map(|request| {
            let RequestBody::Propose { commands, .. } = request.body else { panic!("{request:?}") };
            (commands.len(), commands.iter().map(Bytes::len).sum())
        })
        .collect();
    assert_eq!(bundles, [(1, 5_000), (2, 1_000), (max, 1), (2, 0)]);
}

/// If the transport drops an append, the follower rejects all later ones.
#[test]
fn appends_in_flight_fit_half_of_the_transport_queue() {
    const QUEUE_BYTES: usize = 8 << 20;
    let transport = Arc::new(FakeTransport::with_queue_bytes(QUEUE_BYTES as u64));
    let mut server =
        TestServer::uninitialized(|parts| parts.transport = Arc::clone(&transport) as _);
    server.transport = transport;
    let mut formed = server.form();
    server.turn();
    assert!(formed.poll().unwrap().is_ok());
    server.become_leader();
    let command = Bytes::from(vec![0; 1 << 20]);
    let propose = |_| {
        let command = command.clone();
        server.call(|raft| async move { raft.propose(command).await })
    };
    let mut calls: Vec<_> = (0..20).map(propose).collect();
    server.turn();
    let mut bytes = [0; 2];
    for (peer, message) in server.sent() {
        let MessageBody::Raft(raft) = message.body else { continue };
        let follower = usize::from(peer.id == Some(3.into()));
        bytes[follower] += raft.entries.iter().map(|entry| entry.payload().len()).sum::<usize>();
    }
    assert_eq!(bytes, [QUEUE_BYTES / 2; 2]);
    assert!(calls.iter_mut().all(|call| server.wait_for(call).is_ok()));
}

/// Otherwise, many messages would delay ticks and local calls.
#[test]
fn messages_per_turn_are_limited() {
    let max = Limits::default().max_inbound_per_turn.max();
    for (messages, position) in [(max - 1, 1), (max, 2)] {
        let server = TestServer::new(|_| {});
        server.become_leader();
        // After this command, those of server 2 come first.
        let mut earlier = server.call(|raft| async move { raft.propose("x").await });
        assert!(server.wait_for(&mut earlier).is_ok());
        server.responses();
        let last = server.raft.status().last;
        (0..messages).for_each(|_| server.deliver(3, MessageBody::Probe(Bytes::new())));
        server.deliver(2, MessageBody::Request(request(last.term, 1, vec!["x".into()])));
        let mut call = server.call(|raft| async move { raft.propose("x").await });
        server.turn();
        let first = LogId { index: last.index + position, ..last };
        assert_eq!(server.responses()[0].result, Ok(Reply::Appended { first }));
        assert!(call.poll().is_none());
    }
}

#[test]
fn unapplied_entries_are_limited() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.state_machine.block();
    let term = server.raft.status().term;
    let eighth = Limits::default().max_unapplied_entries.max() / 8;
    let mut accepted = 0;
    for number in 1..=10 {
        let commands = vec![Bytes::new(); eighth];
        server.deliver(2, MessageBody::Request(request(term, number, commands)));
        server.turn();
        accepted += server
            .sent()
            .iter()
            .filter(|(_, message)| match &message.body {
                MessageBody::Response(response) => response.result.is_ok(),
                _ => false,
            })
            .count();
    }
    assert_eq!(accepted, 9, "eight requests reach the limit");
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    let limit = 8 * eighth;
    assert_eq!(server.wait_for(&mut command), Err(ProposeError::Overloaded { limit }));
}

/// Returns a request of server 2 to the leader of `term`, which was not forwarded.
fn request(term: u64, number: u64, commands: Vec<Bytes>) -> Request {
    Request {
        id: RequestId { origin: 2.into(), incarnation: 7, number },
        hops: 2,
        term,
        timeout_ms: 1_000,
        body: RequestBody::commands(commands),
    }
}

#[test]
fn dropped_messages_are_counted() {
    let server = TestServer::new(|parts| parts.config.max_inbound_messages = 2);
    (0..5).for_each(|_| server.deliver(2, MessageBody::Probe(Bytes::new())));
    server.turn();
    assert_eq!(server.raft.status().counters.overflowed, 3);
}

/// Each read that failed would otherwise count as pending, and their number is limited.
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
