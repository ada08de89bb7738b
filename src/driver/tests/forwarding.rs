//! Flow control of commands that a follower forwards to the leader.

use std::sync::Arc;

use bytes::Bytes;

use super::server::{Call, TICK, TestServer, respond};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::results::operations::{Applied, ProposeError, ReadError};
use crate::transport::{MessageBody, Rejection, Reply, Request, RequestBody, RequestId, Response};

/// Returns server 1, which follows server 2 and has `count` commands of 1 MiB to forward.
fn follower_with_commands(count: u64) -> (TestServer, Vec<Call<Result<Applied, ProposeError>>>) {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let command = Bytes::from(vec![0; MIB]);
    let propose = |_| {
        let command = command.clone();
        server.call(|raft| async move { raft.propose(command).await })
    };
    let calls = (0..count).map(propose).collect();
    server.turn();
    (server, calls)
}

fn bytes_of(request: &Request) -> usize {
    let RequestBody::Propose { commands, .. } = &request.body else { return 0 };
    commands.iter().map(Bytes::len).sum()
}

/// Advances the time by one tick, in which the leader responds to reports and sends a heartbeat.
fn tick(server: &TestServer) {
    server.ticks(1);
    server.respond_to_reports();
    server.append(server.raft.status().term, &[]);
}

fn appended(index: u64) -> Result<Reply, Rejection> {
    Ok(Reply::Appended { first: LogId { term: 9, index } })
}

#[test]
fn overloaded_leader_receives_single_probes() {
    rejecting_leader_receives_single_probes(&Rejection::Overloaded { limit: 7 });
}

/// During a leadership transfer, the leader rejects all commands.
#[test]
fn leader_in_transfer_receives_single_probes() {
    rejecting_leader_receives_single_probes(&Rejection::NotLeader);
}

fn rejecting_leader_receives_single_probes(rejection: &Rejection) {
    let pending = 20;
    let (server, _calls) = follower_with_commands(pending);
    let mut bytes = 0;
    for _ in 0..100 {
        for request in server.requests() {
            bytes += bytes_of(&request);
            respond(&server, &request, Err(rejection.clone()));
        }
        tick(&server);
    }
    assert!(bytes > MAX_BYTES, "some probes were sent");
    assert!(bytes < 2 * MIB * pending as usize, "{bytes} bytes were sent in {:?}", 100 * TICK);
    // When a probe is accepted, all commands follow.
    let mut accepted = 0;
    for _ in 0..100 {
        for request in server.requests() {
            accepted += 1;
            // A position that is applied already makes room for the next command.
            respond(&server, &request, appended(1));
        }
        tick(&server);
    }
    assert_eq!(accepted, pending);
}

#[test]
fn caller_learns_that_the_leader_is_overloaded() {
    let (server, mut calls) = follower_with_commands(1);
    for _ in 0..302 {
        for request in server.requests() {
            respond(&server, &request, Err(Rejection::Overloaded { limit: 7 }));
        }
        tick(&server);
    }
    assert_eq!(calls[0].poll(), Some(Err(ProposeError::Overloaded { limit: 7 })));
}

#[test]
fn reader_learns_that_the_leader_is_overloaded() {
    let (server, _) = follower_with_commands(0);
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    for _ in 0..302 {
        tick(&server);
        for request in server.requests() {
            respond(&server, &request, Err(Rejection::Overloaded { limit: 7 }));
        }
    }
    assert!(matches!(read.poll(), Some(Err(ReadError::Overloaded { limit: 7 }))));
}

#[test]
fn expired_command_is_forwarded_again_if_it_has_time() {
    let (server, mut calls) = follower_with_commands(1);
    let request = server.requests().remove(0);
    respond(&server, &request, Err(Rejection::Expired { limit: 7 }));
    let again = server.requests().remove(0);
    (0..160).for_each(|_| tick(&server));
    respond(&server, &again, Err(Rejection::Expired { limit: 7 }));
    assert_eq!(server.requests(), [], "half of the time has passed");
    assert_eq!(calls[0].poll(), Some(Err(ProposeError::Overloaded { limit: 7 })));
}

#[test]
fn bytes_of_forwarded_commands_in_flight_are_limited() {
    let (server, _calls) = follower_with_commands(20);
    let first = server.requests();
    assert_eq!(first.iter().map(bytes_of).sum::<usize>(), 3 * MIB, "commands have an overhead");
    server.ticks(3);
    assert_eq!(server.requests(), []);
    respond(&server, &first[0], appended(100));
    assert_eq!(server.requests().len(), 1, "a response allows the next request");
    server.report_unreachable(3);
    server.turn();
    assert_eq!(server.requests(), [], "server 3 does not lead");
    // Commands that an earlier leader has not responded to do not count.
    server.become_follower(&[]);
    assert_eq!(server.requests().iter().map(bytes_of).sum::<usize>(), 3 * MIB);
}

#[test]
fn one_command_above_the_limit_is_forwarded() {
    let server = TestServer::new(|parts| parts.config.max_command_bytes = 2 * MAX_BYTES);
    server.become_follower(&[]);
    let command = vec![0; MAX_BYTES + 1];
    let _call = server.call(|raft| async move { raft.propose(command).await });
    server.turn();
    assert_eq!(server.requests().len(), 1);
}

/// The limit of the leader may be lower than that of this server.
#[test]
fn only_the_command_that_is_too_large_is_rejected() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let propose =
        |len: usize| server.call(move |raft| async move { raft.propose(vec![0; len]).await });
    let mut calls = [propose(9), propose(10), propose(8)];
    server.turn();
    let request = server.requests().remove(0);
    assert_eq!(bytes_of(&request), 27);
    respond(&server, &request, Err(Rejection::TooLarge { max_bytes: 9 }));
    let too_large = ProposeError::TooLarge { bytes: 10, max_bytes: 9 };
    assert_eq!(calls.each_mut().map(Call::poll), [None, Some(Err(too_large)), None]);
    assert_eq!(bytes_of(&server.requests()[0]), 17);
}

#[test]
fn leader_reports_its_command_size_limit() {
    let server = TestServer::new(|parts| parts.config.max_command_bytes = 9);
    server.become_leader();
    server.sent();
    let id = RequestId { origin: 2.into(), incarnation: 7, number: 1 };
    let body = RequestBody::commands([vec![0; 10]]);
    let term = server.raft.status().term;
    server.deliver(2, MessageBody::Request(Request { id, hops: 2, term, timeout_ms: 1_000, body }));
    server.turn();
    let result = Err(Rejection::TooLarge { max_bytes: 9 });
    assert_eq!(server.responses(), [Response { id, result }]);
}

const MIB: usize = 1 << 20;
/// The default of the internal limit.
const MAX_BYTES: usize = 4 * MIB;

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
