//! Several commands of one call, which are proposed as one atomic batch.

use std::sync::Arc;

use bytes::Bytes;

use super::server::{Call, TestServer, respond};
use super::sessions::leader_with_session;
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::results::operations::{Applied, ProposeError};
use crate::storage::Entry;
use crate::transport::{
    MessageBody, RaftKind, RaftMessage, Rejection, Reply, Request, RequestBody,
};

/// Returns a follower that sends this many commands in one request.
fn follower(max_commands: usize) -> TestServer {
    let mut limits = Limits::default();
    limits.max_bundle_commands.set_max(max_commands);
    let server = TestServer::new(|parts| parts.config.limits = Arc::new(limits));
    server.become_follower(&[]);
    server
}

fn propose(
    server: &TestServer,
    commands: &'static [&'static str],
) -> Call<Vec<Result<Applied, ProposeError>>> {
    server.call(move |raft| async move { raft.propose_many(commands.iter().copied()).await })
}

fn commands_of(request: &Request) -> &[Bytes] {
    let RequestBody::Propose { commands, .. } = &request.body else { panic!("{request:?}") };
    commands
}

/// Returns the text of all commands in each request.
fn texts(requests: &[Request]) -> Vec<String> {
    let text = |command: &Bytes| String::from_utf8_lossy(command).into_owned();
    requests.iter().map(|request| commands_of(request).iter().map(text).collect()).collect()
}

/// Acts as a leader that appends all commands of a request, and replicates the first ones. Returns
/// the position of the first one.
fn append(server: &TestServer, request: &Request, replicated: usize) -> LogId {
    let RequestBody::Propose { kind, commands } = &request.body else { panic!("{request:?}") };
    let last = server.raft.status().last;
    let first = LogId { term: server.raft.status().term, index: last.index + 1 };
    respond(server, request, Ok(Reply::Appended { first }));
    let entries = (first.index..).zip(&commands[..replicated]).map(|(index, command)| Entry {
        log_id: LogId { index, ..first },
        kind: *kind,
        data: command.clone(),
    });
    let append = RaftMessage {
        kind: RaftKind::Append,
        term: first.term,
        log_id: last,
        commit: last.index + replicated as u64,
        entries: entries.collect(),
        ..RaftMessage::default()
    };
    server.deliver(2, MessageBody::Raft(append));
    server.ticks(1);
    first
}

#[test]
fn atomic_batch_is_forwarded_in_one_request() {
    let server = follower(4);
    let batches: [&[&str]; 4] = [&["x"], &["y"], &["a", "b", "c"], &["z"]];
    let _calls = batches.map(|batch| propose(&server, batch));
    server.turn();
    assert_eq!(texts(&server.requests()), ["xy", "abcz"]);
}

/// The limit of the leader may be lower than that of this server.
#[test]
fn atomic_batch_is_rejected_as_a_whole() {
    let server = follower(10);
    let mut batch = propose(&server, &["a", "too long", "b"]);
    server.turn();
    let request = server.requests().remove(0);
    respond(&server, &request, Err(Rejection::TooLarge { max_bytes: 7 }));
    let too_large = Err(ProposeError::TooLarge { bytes: 8, max_bytes: 7 });
    assert_eq!(batch.poll(), Some(vec![too_large; 3]));
    assert_eq!(server.requests(), []);
}

#[test]
fn later_part_waits_for_the_earlier_one() {
    let server = follower(2);
    let mut call = propose(&server, &["a", "b", "c"]);
    server.turn();
    let requests = server.requests();
    assert_eq!(texts(&requests), ["ab"]);
    append(&server, &requests[0], 2);
    assert!(call.poll().is_none());
    server.turn();
    let requests = server.requests();
    assert_eq!(texts(&requests), ["c"]);
    append(&server, &requests[0], 1);
    assert!(call.poll().unwrap().iter().all(Result::is_ok));

    let mut call = propose(&server, &["a", "b", "c"]);
    server.turn();
    respond(&server, &server.requests()[0], Err(Rejection::Unknown));
    let skipped = ProposeError::Skipped { index: 0, source: Arc::new(ProposeError::Unknown) };
    let unknown = ProposeError::Unknown;
    assert_eq!(call.poll(), Some(vec![Err(unknown.clone()), Err(unknown), Err(skipped)]));
    assert_eq!(server.requests(), []);
}

/// The leader fails after it has replicated the first two commands.
#[test]
fn rest_of_a_unit_is_repeated_with_its_numbers() {
    let server = leader_with_session();
    server.become_follower(&[]);
    let mut call = propose(&server, &["a", "b", "c"]);
    server.turn();
    let batch = server.requests().remove(0);
    let first = append(&server, &batch, 2);
    server.become_follower(&[b"other"]);
    server.ticks(1);
    assert!(call.poll().is_none());
    // The caller makes the next attempt after one tick.
    server.ticks(2);
    assert!(call.poll().is_none());
    server.turn();
    let rest = server.requests().remove(0);
    assert_eq!(commands_of(&rest), &commands_of(&batch)[2..]);
    append(&server, &rest, 1);
    let results = call.poll().unwrap().into_iter();
    let positions: Vec<u64> = results.map(|result| result.unwrap().log_id.index).collect();
    assert_eq!(positions, [first.index, first.index + 1, first.index + 3]);
}
