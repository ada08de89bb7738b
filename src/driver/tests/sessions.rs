//! Commands of sessions: their numbers, and the outcome of several attempts.

use std::rc::Rc;

use bytes::Bytes;
use futures::executor::block_on;
use futures::lock::Mutex;

use super::server::{Call, TestServer, propose, respond};
use crate::common::id::{LogId, SessionId};
use crate::error::{NoLeader, Removed, StopReason};
use crate::handle::Raft;
use crate::results::operations::{Applied, ProposeError};
use crate::state::sessions::{CommandId, decode_command};
use crate::storage::{Entry, EntryKind, LogStore as _};
use crate::transport::{MessageBody, RaftKind, RaftMessage, Rejection, Reply, RequestBody};

/// Returns a leader that has applied one command in its own session.
pub(super) fn leader_with_session() -> TestServer {
    let server = TestServer::new(|parts| parts.config.exactly_once = true);
    server.become_leader();
    server.wait_for(&mut propose(&server, "first")).unwrap();
    server
}

/// Delivers a committed command of a session, as the leader.
fn commit(server: &TestServer, log_id: LogId, data: Bytes) {
    let append = RaftMessage {
        kind: RaftKind::Append,
        term: log_id.term,
        log_id: server.raft.status().last,
        commit: log_id.index,
        entries: vec![Entry { log_id, kind: EntryKind::Session, data }],
        ..RaftMessage::default()
    };
    server.deliver(2, MessageBody::Raft(append));
}

/// Returns the numbers of the commands in the log.
fn numbers(server: &TestServer) -> Vec<u64> {
    // A snapshot contains the first entry.
    let all = 2..server.raft.status().last.index + 1;
    let entries = block_on(server.log.reader().read(all, u64::MAX)).unwrap();
    let commands = entries.into_iter().filter(|entry| entry.kind == EntryKind::Session);
    commands.map(|entry| decode_command(entry.data).unwrap().0.number).collect()
}

#[test]
fn command_that_never_left_the_server_is_not_applied() {
    let server = leader_with_session();
    // Server 2 leads, and fails.
    server.become_follower(&[]);
    server.ticks(200);
    assert_eq!(server.raft.status().leader, None);
    let mut own = propose(&server, "x");
    let id = CommandId { session: SessionId::from_random(1, 1), number: 1 };
    let mut of_client = server.call(move |raft| async move { raft.propose_once(id, "x").await });
    server.ticks(299);
    assert!(own.poll().is_none() && of_client.poll().is_none());
    server.ticks(3);
    let no_leader = Some(Err(ProposeError::NoLeader(NoLeader::default())));
    assert_eq!((own.poll(), of_client.poll()), (no_leader.clone(), no_leader));
}

/// The leader may still append the command, although later attempts have no effect.
#[test]
fn forwarded_command_without_response_is_unknown() {
    let server = leader_with_session();
    server.become_follower(&[]);
    let mut command = propose(&server, "x");
    server.turn();
    assert_eq!(server.requests().len(), 1);
    server.ticks(302);
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
}

/// After `NoLeader`, the caller would retry at this server forever.
#[test]
fn unresolved_command_hides_neither_a_removal_nor_a_stop() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let next = CommandId { session: SessionId::from_random(1, 1), number: 1 };

    // A resumed session cannot know whether its first command was applied.
    let propose_after_unknown = || {
        let mut call = server.call(move |raft| async move {
            let mut session = raft.resume_session(next);
            assert_eq!(session.propose("earlier").await, Err(ProposeError::Unknown));
            session.propose("new").await
        });
        server.wait_for(&mut call)
    };

    let removed = Removed::new(7, false);
    server.raft.shared().record_removal(removed);
    assert_eq!(propose_after_unknown(), Err(ProposeError::Removed(removed)));

    server.wait_for(&mut server.shut_down()).unwrap();
    assert_eq!(propose_after_unknown(), Err(ProposeError::Stopped(StopReason::Shutdown)));
}

/// The first attempt may have been applied before the session expired.
#[test]
fn expired_session_does_not_hide_an_unknown_outcome() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let id = CommandId { session: SessionId::from_random(1, 1), number: 1 };
    let attempt = |outcomes: &[Result<(), Rejection>]| {
        let mut call = server.call(move |raft| async move { raft.propose_once(id, "x").await });
        for outcome in outcomes {
            server.turn();
            let request = server.requests().remove(0);
            let RequestBody::Propose { commands, .. } = &request.body else { panic!() };
            let status = server.raft.status();
            let log_id = LogId { term: status.term, index: status.last.index + 1 };
            let result = outcome.clone().map(|()| Reply::Appended { first: log_id });
            let is_appended = result.is_ok();
            respond(&server, &request, result);
            if is_appended {
                commit(&server, log_id, commands[0].clone());
            }
            // The caller makes the next attempt after one tick.
            for _ in 0..3 {
                if let Some(result) = call.poll() {
                    return Some(result);
                }
                server.ticks(1);
            }
        }
        None
    };
    assert_eq!(attempt(&[Ok(())]), Some(Err(ProposeError::SessionExpired)));
    let unknown = Some(Err(ProposeError::Unknown));
    assert_eq!(attempt(&[Err(Rejection::Unknown), Ok(())]), unknown);
}

/// A number that is never applied would end the session later.
#[test]
fn numbers_of_commands_without_effect_are_used_again() {
    let server = leader_with_session();
    server.become_follower(&[]);
    for _ in 0..3 {
        let mut rejected = propose(&server, "too large for the leader");
        server.turn();
        let request = server.requests().remove(0);
        respond(&server, &request, Err(Rejection::TooLarge { max_bytes: 9 }));
        assert!(matches!(rejected.poll(), Some(Err(ProposeError::TooLarge { .. }))));
    }
    server.become_leader();
    server.wait_for(&mut propose(&server, "x")).unwrap();
    assert_eq!(numbers(&server), [1, 2]);
}

#[test]
fn command_is_retried_after_its_caller_has_gone() {
    let server = leader_with_session();
    server.become_follower(&[]);
    let command = propose(&server, "x");
    server.turn();
    let first = server.requests().remove(0);
    drop(command);
    respond(&server, &first, Err(Rejection::Unknown));
    server.ticks(2);
    let second = server.requests().remove(0);
    assert_eq!(second.body, first.body);
    // It does not delay the end of the node.
    assert_eq!(server.wait_for(&mut server.call(Raft::shutdown)), Ok(()));
}

/// The first attempt may still be applied, so another command must not get its number.
#[test]
fn number_of_an_unknown_command_is_not_used_again() {
    let server = leader_with_session();
    server.become_follower(&[]);
    let mut command = propose(&server, "too large for the leader");
    server.turn();
    let first = server.requests().remove(0);
    respond(&server, &first, Err(Rejection::Unknown));
    // The caller makes the next attempt after one tick.
    assert_eq!(command.poll(), None);
    server.ticks(2);
    assert_eq!(command.poll(), None);
    server.turn();
    let second = server.requests().remove(0);
    respond(&server, &second, Err(Rejection::TooLarge { max_bytes: 9 }));
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    server.become_leader();
    server.wait_for(&mut propose(&server, "y")).unwrap();
    assert_eq!(numbers(&server), [1, 3]);
}

/// How an attempt to propose a command ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outcome {
    Applied,
    /// The caller stops waiting.
    Dropped,
    /// It has no effect, and is retried.
    Overloaded,
    /// It has no effect, and is not retried.
    TooLarge,
    Unknown,
}

#[derive(Debug)]
struct Attempt {
    number: u64,
    command: Bytes,
    outcome: Outcome,
}

type Proposal = Call<Result<Applied, ProposeError>>;

impl Attempt {
    fn may_have_effect(&self) -> bool {
        !matches!(self.outcome, Outcome::Overloaded | Outcome::TooLarge)
    }
}

/// Proposes one new command after the other at a follower. Their attempts have these outcomes, and
/// two more are applied. Checks the result of each call, and returns the attempts.
fn play(
    server: &TestServer,
    outcomes: [Outcome; 3],
    propose: impl Fn(Bytes) -> Proposal,
) -> Vec<Attempt> {
    server.become_follower(&[]);
    let (mut attempts, mut call) = (Vec::new(), None);
    let mut commands = (0_u8..).map(|number| Bytes::from(vec![number]));
    for outcome in outcomes.into_iter().chain([Outcome::Applied; 2]) {
        let request = loop {
            let (command, pending): &mut (Bytes, Proposal) = call.get_or_insert_with(|| {
                commands.next().map(|command| (command.clone(), propose(command))).unwrap()
            });
            if let Some(result) = pending.poll() {
                check_result(command, &result, &attempts);
                call = None;
            }
            // The leader stays in contact.
            server.append(server.raft.status().term, &[]);
            match server.requests().pop() {
                Some(request) => break request,
                None => server.ticks(1),
            }
        };
        let RequestBody::Propose { commands, .. } = &request.body else { panic!("{request:?}") };
        let (id, command) = decode_command(commands[0].clone()).unwrap();
        attempts.push(Attempt { number: id.number, command, outcome });
        let status = server.raft.status();
        let first = LogId { term: status.term, index: status.last.index + 1 };
        let result = match outcome {
            Outcome::Applied => Ok(Reply::Appended { first }),
            Outcome::Dropped | Outcome::Unknown => Err(Rejection::Unknown),
            Outcome::Overloaded => Err(Rejection::Expired { limit: 1 }),
            Outcome::TooLarge => Err(Rejection::TooLarge { max_bytes: 0 }),
        };
        call.take_if(|_| outcome == Outcome::Dropped);
        respond(server, &request, result);
        if outcome == Outcome::Applied {
            commit(server, first, commands[0].clone());
            server.turn();
        }
    }
    attempts
}

/// Checks that the result of a call is true for all attempts of its command.
fn check_result(command: &Bytes, result: &Result<Applied, ProposeError>, attempts: &[Attempt]) {
    let own = || attempts.iter().filter(|attempt| attempt.command == *command);
    let is_applied = own().any(|attempt| attempt.outcome == Outcome::Applied);
    let has_no_effect = !own().any(Attempt::may_have_effect);
    let reported = (result.is_ok(), result.as_ref().is_err_and(ProposeError::is_not_applied));
    assert_eq!(reported, (is_applied, has_no_effect), "{result:?} after {attempts:?}");
}

/// Checks that a command keeps its number, and that the next command gets the same one exactly if
/// no attempt had an effect.
fn check_numbers(attempts: &[Attempt]) {
    for (at, next) in attempts.iter().enumerate().skip(1) {
        let last = &attempts[at - 1];
        let mut earlier = attempts[..at].iter().filter(|attempt| attempt.number == last.number);
        let advances = next.command != last.command && earlier.any(Attempt::may_have_effect);
        assert_eq!(next.number, last.number + u64::from(advances), "{attempts:?}");
    }
}

/// Returns all sequences of three outcomes.
fn sequences(outcomes: &[Outcome]) -> Vec<[Outcome; 3]> {
    let all = || outcomes.iter().copied();
    all().flat_map(|a| all().flat_map(move |b| all().map(move |c| [a, b, c]))).collect()
}

#[test]
fn own_session_survives_all_sequences_of_outcomes() {
    use Outcome::{Applied, Overloaded, TooLarge, Unknown};
    for outcomes in sequences(&[Applied, Overloaded, TooLarge, Unknown]) {
        let server = leader_with_session();
        let propose = |command| server.call(|raft| async move { raft.propose(command).await });
        check_numbers(&play(&server, outcomes, propose));
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn client_session_survives_all_sequences_of_outcomes() {
    use Outcome::{Applied, Dropped, Overloaded, TooLarge, Unknown};
    for outcomes in sequences(&[Applied, Dropped, Overloaded, TooLarge, Unknown]) {
        let server = TestServer::new(|_| {});
        server.become_leader();
        let session = server.wait_for(&mut server.call(|raft| async move { raft.session().await }));
        let session = Rc::new(Mutex::new(session.unwrap()));
        let propose = |command| {
            let session = Rc::clone(&session);
            server.call(|_| async move { session.lock().await.propose(command).await })
        };
        let attempts = play(&server, outcomes, propose);
        check_numbers(&attempts);
        let is_in_order =
            |pair: &[Attempt]| pair[0].number == pair[1].number || pair[0].outcome == Applied;
        assert!(attempts.windows(2).all(is_in_order), "{attempts:?}");
    }
}
