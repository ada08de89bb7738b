//! Forming and joining a cluster while a disk, a state machine or the cluster does not respond.

use super::gate::Gate;
use super::server::{Call, TestServer};
use crate::common::id::{ClusterId, LogId};
use crate::error::{NoLeader, StopReason};
use crate::handle::Raft;
use crate::membership::{Member, Membership};
use crate::results::operations::{BootstrapError, JoinError, ProposeError, ReadError};
use crate::transport::{MessageBody, RaftKind, RaftMessage, Rejection, Reply, Response};

/// Returns an uninitialized server that forms a cluster while one component hangs.
fn form_while(
    hanging: impl Fn(&TestServer) -> &Gate,
) -> (TestServer, Call<Result<ClusterId, BootstrapError>>) {
    let server = TestServer::uninitialized(|_| {});
    hanging(&server).block();
    let mut formed = server.form();
    server.ticks(1);
    assert_eq!(formed.poll(), None);
    (server, formed)
}

fn shut_down_while(hanging: impl Fn(&TestServer) -> &Gate) {
    let (server, mut formed) = form_while(hanging);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.ticks(1);
    let mut shutdown = server.call(Raft::shutdown);
    server.ticks(600);
    let stopped = StopReason::Shutdown;
    assert_eq!(formed.poll(), Some(Err(BootstrapError::Stopped(stopped.clone()))));
    assert_eq!(command.poll(), Some(Err(ProposeError::Stopped(stopped.clone()))));
    assert_eq!(read.poll(), Some(Err(ReadError::Stopped(stopped))));
    assert_eq!(shutdown.poll(), Some(Ok(())));
}

#[test]
fn shutdown_ends_while_forming_waits_for_the_disk() {
    shut_down_while(|server| &server.disk);
}

#[test]
fn shutdown_ends_while_forming_waits_for_a_snapshot() {
    shut_down_while(|server| &server.snapshot_writes);
}

#[test]
fn calls_end_at_their_deadline_while_forming_hangs() {
    let (server, mut formed) = form_while(|server| &server.disk);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.ticks(302);
    assert_eq!(formed.poll(), Some(Err(BootstrapError::Unknown)));
    assert_eq!(command.poll(), Some(Err(NoLeader::default().into())));
    assert_eq!(read.poll(), Some(Err(NoLeader::default().into())));
    server.disk.unblock();
    server.ticks(1);
    assert!(!server.raft.status().cluster.is_nil(), "the node still runs");
    server.become_leader();
}

#[test]
fn forming_takes_as_long_as_the_first_state() {
    let (server, mut formed) = form_while(|server| &server.snapshot_writes);
    server.ticks(700);
    assert_eq!(formed.poll(), None, "the state machine writes its state");
    server.snapshot_writes.unblock();
    server.ticks(1);
    assert!(formed.poll().unwrap().is_ok());
}

/// Returns an uninitialized server that has received two responses: it is accepted, and a duplicate
/// of its request is rejected.
fn join() -> (TestServer, Call<Result<(), JoinError>>) {
    let server = TestServer::uninitialized(|_| {});
    let mut joined = server.call(|raft| async move { raft.join(["a2"]).await });
    server.ticks(31);
    let requests = server.requests();
    let cluster = ClusterId::from_random(1, 2);
    let results = [Ok(Reply::Joined { cluster }), Err(Rejection::NotLeader)];
    assert_eq!(requests.len(), results.len());
    for (request, result) in requests.iter().zip(results) {
        server.deliver(2, MessageBody::Response(Response { id: request.id, result }));
        server.ticks(1);
    }
    assert_eq!(server.raft.status().cluster, cluster);
    assert_eq!(joined.poll(), None);
    (server, joined)
}

fn receive_first_snapshot(server: &TestServer) {
    let members = (1..=2).map(|n| Member::voter(n.into(), format!("a{n}")));
    server.receive_snapshot_of(&Membership::first(members), 2, 3, LogId { term: 3, index: 9 });
    server.ticks(1);
}

#[test]
fn join_returns_when_the_first_snapshot_is_restored() {
    let (server, mut joined) = join();
    server.state_machine.block();
    receive_first_snapshot(&server);
    assert_eq!(joined.poll(), None, "the state machine has not restored the snapshot");
    server.state_machine.unblock();
    server.ticks(1);
    assert_eq!(joined.poll(), Some(Ok(())));
    assert_eq!(server.raft.status().applied, 9);
}

/// The leader may have to write a large state first.
#[test]
fn join_takes_as_long_as_the_state() {
    let (server, mut joined) = join();
    let heartbeat = || RaftMessage { kind: RaftKind::Heartbeat, term: 3, ..RaftMessage::default() };
    for _ in 0..700 {
        server.deliver(2, MessageBody::Raft(heartbeat()));
        server.ticks(1);
    }
    assert_eq!(joined.poll(), None, "the cluster sends heartbeats");
    server.state_machine.block();
    receive_first_snapshot(&server);
    server.ticks(700);
    assert_eq!(joined.poll(), None, "the state machine loads the state");
    server.state_machine.unblock();
    server.ticks(1);
    assert_eq!(joined.poll(), Some(Ok(())));
}

/// The leader may be unable to write a snapshot.
#[cfg(feature = "slow-tests")]
#[test]
fn join_without_any_state_ends() {
    let (server, mut joined) = join();
    let heartbeat = || RaftMessage { kind: RaftKind::Heartbeat, term: 3, ..RaftMessage::default() };
    for _ in 0..31 * 300 {
        server.deliver(2, MessageBody::Raft(heartbeat()));
        server.ticks(1);
    }
    assert_eq!(joined.poll(), Some(Err(JoinError::CatchingUp)));
}

#[test]
fn join_returns_catching_up_at_its_deadline() {
    let (server, mut joined) = join();
    server.ticks(302);
    assert_eq!(joined.poll(), Some(Err(JoinError::CatchingUp)));
    receive_first_snapshot(&server);
    assert_eq!(server.raft.status().applied, 9);
}

/// The other listed servers may be forming a cluster with this one.
#[test]
fn bootstrap_is_rejected_if_servers_are_listed() {
    let server = TestServer::uninitialized(|parts| {
        (parts.config.id, parts.config.cluster) = (None, vec!["a1".into(), "a2".into()]);
    });
    let mut formed = server.form();
    let Err(BootstrapError::Membership(reason)) = server.wait_for(&mut formed) else {
        panic!("a cluster was formed");
    };
    // Without the list, the reason would be the random id of this server.
    assert!(reason.contains("Config::cluster"), "{reason}");
    assert!(server.raft.status().cluster.is_nil());
}
