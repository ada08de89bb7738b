//! Results of forwarded commands. A caller never receives a success for a command that was not
//! applied, or a definite failure for a command that may have been applied.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncWrite;

use super::gate::lock;
use super::server::{Call, TestServer, append, leader, propose, respond};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::common::position::Positions;
use crate::common::version::Version;
use crate::config::Config;
use crate::error::Removed;
use crate::membership::Change;
use crate::results::operations::{Applied, ProposeError};
use crate::runtime::ByteReader;
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::{MessageBody, RaftKind, RaftMessage, Rejection, Reply, RequestId, Response};

type Outcome = Result<Applied, ProposeError>;

/// Returns server 1, which has forwarded a command to server 2, the leader.
fn forwarded() -> (TestServer, Call<Outcome>, RequestId) {
    forwarded_by(TestServer::new(|_| {}))
}

fn forwarded_by(server: TestServer) -> (TestServer, Call<Outcome>, RequestId) {
    server.become_follower(&[]);
    let call = server.call(|raft| async move { raft.propose("four").await });
    server.turn();
    let id = server.requests()[0].id;
    (server, call, id)
}

fn response(server: &TestServer, id: RequestId, result: Result<Reply, Rejection>) {
    server.deliver(2, MessageBody::Response(Response { id, result }));
    server.turn();
}

fn appended(server: &TestServer, id: RequestId, first: LogId) {
    response(server, id, Ok(Reply::Appended { first }));
}

#[test]
fn forwarded_command_gets_the_local_response() {
    let (server, mut call, id) = forwarded();
    let term = server.raft.status().term;
    let position = LogId { term, index: 3 };
    appended(&server, id, position);
    server.append(term, &[b"other"]);
    assert_eq!(call.poll(), None);
    server.append(term, &[b"four"]);
    server.ticks(1);
    let applied = call.poll().unwrap().unwrap();
    assert_eq!((applied.log_id, &applied.response[..]), (position, &[4][..]));
}

#[test]
fn entry_of_another_term_supersedes_the_command() {
    let (server, mut call, id) = forwarded();
    let old = server.raft.status().term;
    appended(&server, id, LogId { term: old, index: 2 });
    server.append(old + 1, &[b"other"]);
    server.ticks(1);
    assert_eq!(call.poll(), Some(Err(ProposeError::Superseded)));
}

#[test]
fn late_response_of_leader_is_matched() {
    for (behind, expected) in [(0, Err(ProposeError::Superseded)), (1, Ok(vec![4]))] {
        let (server, mut call, id) = forwarded();
        let term = server.raft.status().term;
        server.append(term + 1, &[b"four"]);
        server.ticks(1);
        appended(&server, id, LogId { term: term + behind, index: 2 });
        let outcome = call.poll().unwrap().map(|applied| applied.response.to_vec());
        assert_eq!(outcome, expected);
    }
}

/// Server 2 has returned to the previous release, and leads while the change that begins batches is
/// not committed. It returns the indexes of entries, which are no positions.
#[test]
fn index_from_previous_release_yields_unknown() {
    for is_late in [false, true] {
        let server = TestServer::new(|parts| parts.config.kontiki_version = Version::BATCHES);
        let (server, mut call, id) = forwarded_by(server);
        let status = server.raft.status();
        let at = |offset| LogId { term: status.term, index: status.last.index + offset };
        let version = Version { kontiki: Version::BATCHES, application: 1 };
        let mut upgraded = status.membership.clone();
        upgraded.members.values_mut().for_each(|member| member.version = version);
        let raised = upgraded.plan(&Change::RaiseVersion).unwrap().unwrap();
        let append = RaftMessage {
            kind: RaftKind::Append,
            term: status.term,
            log_id: status.last,
            commit: at(3).index,
            entries: vec![
                Entry::change(at(1), &raised.encode()),
                Entry { log_id: at(2), kind: EntryKind::Empty, data: Bytes::new() },
                Entry::application(at(3), b"four"),
            ],
            ..RaftMessage::default()
        };
        if !is_late {
            appended(&server, id, at(3));
        }
        server.deliver(2, MessageBody::Raft(append));
        server.ticks(1);
        assert!(server.raft.status().applied > Positions::PER_ENTRY, "the command is applied");
        if is_late {
            appended(&server, id, at(3));
        }
        assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
    }
}

#[test]
fn discarded_response_yields_unknown() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[b"old"]);
    server.ticks(1);
    let mut call = server.call(|raft| async move { raft.propose("four").await });
    server.turn();
    let id = server.requests()[0].id;
    appended(&server, id, LogId { term: server.raft.status().term, index: 2 });
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
}

#[test]
fn unknown_outcome_at_leader_yields_unknown() {
    let (server, mut call, id) = forwarded();
    response(&server, id, Err(Rejection::Unknown));
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
    server.ticks(2);
    assert_eq!(server.requests(), [], "the command is not sent again");
}

#[test]
fn lost_response_yields_unknown_without_retry() {
    let (server, mut call, _) = forwarded();
    // The leader fails, and another one is elected soon.
    server.become_follower(&[]);
    server.ticks(29);
    assert_eq!(call.poll(), None);
    server.ticks(2);
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
    assert_eq!(server.requests(), []);
}

#[test]
fn response_to_earlier_start_is_ignored() {
    let (server, mut call, id) = forwarded();
    let old = RequestId { incarnation: !id.incarnation, ..id };
    response(&server, old, Err(Rejection::Unknown));
    response(&server, RequestId { origin: 3.into(), ..id }, Err(Rejection::Unknown));
    assert_eq!(call.poll(), None);
}

#[test]
fn command_covered_by_snapshot_yields_unknown() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let mut call = server.call(|raft| async move { raft.propose("four").await });
    server.turn();
    let at = LogId { term: server.raft.status().term + 1, index: 100 };
    server.receive_snapshot(2, at.term, at);
    server.ticks(1);
    assert_eq!(server.raft.status().applied, 100);
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
}

/// A limited number of responses is kept for callers whose log position is not known yet.
#[test]
fn evicted_response_yields_unknown() {
    let (server, mut call, id) = forwarded();
    let term = server.raft.status().term;
    server.append(term, &[b"four"]);
    let kept = Limits::default().max_recent_responses.max();
    let many = vec![&b""[..]; kept];
    server.append(term, &many);
    server.ticks(1);
    assert_eq!(server.raft.status().applied, 2 + kept as u64);
    appended(&server, id, LogId { term, index: 2 });
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
    let (server, mut call, id) = forwarded();
    server.append(term, &[b"four"]);
    server.append(term, &many[1..]);
    server.ticks(1);
    appended(&server, id, LogId { term, index: 2 });
    assert_eq!(call.poll().unwrap().unwrap().response[..], [4]);
}

/// Responds to every command with 100 kB; each response in memory holds a reference.
struct LongResponses(Arc<()>);

struct LongResponse(#[expect(dead_code, reason = "only counted")] Arc<()>);

impl AsRef<[u8]> for LongResponse {
    fn as_ref(&self) -> &[u8] {
        &[0; 100_000]
    }
}

#[async_trait]
impl StateMachine for LongResponses {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        // This machine and the test have a reference, too.
        assert!(Arc::strong_count(&self.0) <= 10 + 2, "too many responses are kept");
        let respond = |_| Bytes::from_owner(LongResponse(Arc::clone(&self.0)));
        Ok(commands.iter().map(respond).collect())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(EmptySnapshot))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

struct EmptySnapshot;

#[async_trait]
impl Snapshot for EmptySnapshot {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn bytes_of_kept_responses_are_limited() {
    keep_long_responses(|_| {});
    // The state machine gets the entries in many parts, which are read from the log.
    keep_long_responses(|config| {
        config.max_log_cache_bytes = 0;
        let mut limits = Limits::default();
        limits.max_apply_read_bytes.set_max(500);
        config.limits = Arc::new(limits);
    });
}

fn keep_long_responses(configure: fn(&mut Config)) {
    let responses = Arc::new(());
    let server = TestServer::new(|parts| {
        parts.state_machine = Box::new(LongResponses(Arc::clone(&responses)));
        parts.config.max_command_bytes = 1_000;
        parts.config.max_pending_bytes = 1_000_000;
        configure(&mut parts.config);
    });
    let references = Arc::strong_count(&responses);
    let (server, mut call, id) = forwarded_by(server);
    let term = server.raft.status().term;
    for round in 1..=2 {
        server.append(term, &[&b"x"[..]; 1_000]);
        server.ticks(1);
        assert_eq!(server.raft.status().applied, 1 + 1_000 * round);
        assert_eq!(Arc::strong_count(&responses) - references, 5);
    }
    appended(&server, id, LogId { term, index: 2 });
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
}

#[test]
fn response_during_a_restore_yields_unknown() {
    let (server, mut call, id) = forwarded();
    let term = server.raft.status().term;
    server.state_machine.block();
    server.receive_snapshot(2, term, LogId { term, index: 100 });
    server.ticks(1);
    appended(&server, id, LogId { term, index: 50 });
    server.state_machine.unblock();
    server.ticks(1);
    assert_eq!(call.poll(), Some(Err(ProposeError::Unknown)));
}

/// Records for each call whether it returns responses.
struct Receivers(Arc<Mutex<Vec<bool>>>);

#[async_trait]
impl StateMachine for Receivers {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        lock(&self.0).push(true);
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn apply_without_responses(&mut self, _: Vec<Command>) -> Result<(), BoxError> {
        lock(&self.0).push(false);
        Ok(())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(EmptySnapshot))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[test]
fn responses_are_needed_where_callers_are() {
    let start = || {
        let receivers = Arc::new(Mutex::new(Vec::new()));
        let machine = Receivers(Arc::clone(&receivers));
        (TestServer::new(|parts| parts.state_machine = Box::new(machine)), receivers)
    };
    let (server, receivers) = start();
    server.become_follower(&[b"other"]);
    server.ticks(1);
    assert_eq!(*lock(&receivers), [false]);
    // The position of the forwarded command is not known yet.
    let (server, _call, _) = forwarded_by(server);
    server.append(server.raft.status().term, &[b"four"]);
    server.ticks(1);
    assert_eq!(*lock(&receivers), [false, true]);

    let (server, receivers) = start();
    server.become_leader();
    let mut call = server.call(|raft| async move { raft.propose("four").await });
    server.wait_for(&mut call).unwrap();
    assert_eq!(*lock(&receivers), [true]);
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
