//! Servers that the cluster has removed.

use super::server::TestServer;
use crate::common::id::{ClusterId, NodeId};
use crate::common::limits::Limits;
use crate::error::Removed;
use crate::membership::{Change, ChangeOptions, Member, MembershipError};
use crate::results::operations::{ProposeError, ReadError, TransferError};
use crate::storage::MemorySnapshotStore;
use crate::transport::{
    Admission, MessageBody, Rejection, Request, RequestBody, RequestId, Response,
};

fn request(server: &TestServer, number: u64, body: RequestBody) -> Request {
    let id = RequestId { origin: 3.into(), incarnation: 7, number };
    Request { id, hops: 2, term: server.raft.status().term, timeout_ms: 1_000, body }
}

fn propose(server: &TestServer, number: u64) -> Request {
    request(server, number, RequestBody::commands(["x"]))
}

fn deliver(server: &TestServer, request: &Request) -> Vec<Response> {
    server.sent();
    server.deliver(3, MessageBody::Request(request.clone()));
    server.turn();
    server.responses()
}

/// Removes server 3. Returns the index of the removal.
fn remove(server: &TestServer) -> u64 {
    let change = Change::Remove(3.into());
    let mut removed = server.call(|raft| async move { raft.change_membership(change).await });
    server.wait_for(&mut removed).unwrap().index()
}

#[test]
fn requests_of_removed_server_are_rejected() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let index = remove(&server);
    let last = server.raft.status().last;
    let change = Change::Demote(2.into());
    let bodies = [
        RequestBody::commands(["x"]),
        RequestBody::ReadIndex,
        RequestBody::Change { change, options: ChangeOptions::default() },
        RequestBody::Transfer { to: 2.into() },
    ];
    for (number, body) in (1..).zip(bodies) {
        let request = request(&server, number, body);
        let rejected = Response {
            id: request.id,
            result: Err(Rejection::Removed(Removed::new(index, false))),
        };
        assert_eq!(deliver(&server, &request), [rejected]);
    }
    assert_eq!(server.raft.status().last, last);
}

/// The server could not apply them, so their callers would not learn the outcome.
#[test]
fn pending_commands_of_removed_server_are_not_proposed() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.state_machine.block();
    let eighth = Limits::default().max_unapplied_entries.max() / 8;
    for number in 1..=9 {
        let commands = vec![""; eighth];
        let mut request = request(&server, number, RequestBody::commands(commands));
        request.id.origin = 2.into();
        server.deliver(2, MessageBody::Request(request));
        server.turn();
    }
    assert_eq!(deliver(&server, &propose(&server, 1)), [], "the leader is overloaded");
    remove(&server);
    let last = server.raft.status().last.index;
    server.state_machine.unblock();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    assert!(server.wait_for(&mut command).is_ok());
    assert_eq!(server.raft.status().last.index, last + 1);
}

/// "Removed" means that the command was not applied. This would be wrong if a duplicate was
/// applied.
#[test]
fn duplicate_of_applied_command_is_not_rejected() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let request = propose(&server, 1);
    assert!(matches!(deliver(&server, &request)[..], [Response { result: Ok(_), .. }]));
    server.run();
    remove(&server);
    assert_eq!(deliver(&server, &request), []);
}

#[test]
fn command_of_earlier_start_is_not_rejected() {
    let snapshots = std::sync::Arc::new(MemorySnapshotStore::new());
    let server = TestServer::new(|parts| parts.snapshots = snapshots.clone());
    server.become_leader();
    let request = propose(&server, 1);
    assert!(matches!(deliver(&server, &request)[..], [Response { result: Ok(_), .. }]));
    server.run();
    remove(&server);
    let log = Box::new(server.log.crash(0));
    let server = TestServer::new(|parts| (parts.snapshots, parts.log) = (snapshots, log));
    server.become_leader();
    let unknown = Response { id: request.id, result: Err(Rejection::Unknown) };
    assert_eq!(deliver(&server, &request), [unknown]);
}

#[test]
fn only_removed_server_learns_of_its_removal() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let cluster = server.raft.status().cluster;
    let admission = |cluster, n: u64| server.inbox().accepts(cluster, n.into());
    assert_eq!(admission(cluster, 3), Admission::Accepted);
    server.disk.block();
    let change = Change::Remove(3.into());
    let mut removed = server.call(|raft| async move { raft.change_membership(change).await });
    server.run();
    assert_eq!(admission(cluster, 3), Admission::Accepted, "a restart could lose the removal");
    server.disk.unblock();
    let index = server.wait_for(&mut removed).unwrap().index();
    assert_eq!(admission(cluster, 3), Admission::Removed(Removed::new(index, false)));
    assert_eq!(
        admission(ClusterId::NIL, 3),
        Admission::Accepted,
        "the server was initialized again"
    );
    assert_eq!(admission(ClusterId::from_random(9, 9), 3), Admission::Rejected);
    assert_eq!(admission(cluster, 2), Admission::Accepted);
    assert_eq!(admission(cluster, 4), Admission::Accepted, "the server is unknown");
}

#[test]
fn removed_server_rejects_requests() {
    let server = TestServer::new(|_| {});
    let removed = Removed::new(9, false);
    let propose = |server: &TestServer| server.call(|raft| async move { raft.propose("x").await });
    let start_read =
        |server: &TestServer| server.call(|raft| async move { raft.ensure_linearizable().await });
    let (mut command, mut read) = (propose(&server), start_read(&server));
    server.ticks(1);
    assert!(command.poll().is_none() && read.poll().is_none(), "there is no leader");
    for _ in 0..2 {
        server.inbox().removed(2.into(), Removed::new(9, false));
        server.turn();
        assert_eq!(command.poll(), Some(Err(ProposeError::Removed(removed))));
        assert_eq!(read.poll(), Some(Err(ReadError::Removed(removed))));
        (command, read) = (propose(&server), start_read(&server));
    }
    assert_eq!(server.raft.status().removed, Some(removed));
    let change = Change::Remove(3.into());
    let change = server.now(|raft| async move { raft.change_membership(change).await });
    assert_eq!(change, Err(MembershipError::Removed(removed)));
    let transfer = server.now(|raft| async move { raft.transfer_leadership(2.into()).await });
    assert_eq!(transfer, Err(TransferError::Removed(removed)));
    let error = ProposeError::Removed(removed);
    assert!(error.is_not_applied() && !error.is_retriable());
}

#[test]
fn command_of_removed_server_fails_at_once() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.turn();
    for request in server.requests() {
        let result = Err(Rejection::Removed(Removed::new(9, false)));
        server.deliver(2, MessageBody::Response(Response { id: request.id, result }));
    }
    server.turn();
    let removed = Removed::new(9, false);
    assert_eq!(command.poll(), Some(Err(ProposeError::Removed(removed))));
    assert_eq!(read.poll(), Some(Err(ReadError::Removed(removed))));
    assert_eq!(server.raft.status().removed, None, "only a handshake is evidence");
}

/// An unknown host can make a member connect to it with a request to join that is rejected.
#[test]
fn only_a_member_can_report_a_removal() {
    let server = TestServer::new(|_| {});
    server.inbox().removed(4.into(), Removed::new(u64::MAX, false));
    assert_eq!(server.raft.status().removed, None);
    server.inbox().removed(2.into(), Removed::new(9, false));
    assert_eq!(server.raft.status().removed, Some(Removed::new(9, false)));
}

/// A lagging server may report the removal of an id that was added again.
#[test]
fn outdated_removal_report_is_ignored() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let change = Change::Add(Member::learner(4.into(), "a4"));
    let mut added = server.call(|raft| async move { raft.change_membership(change).await });
    let index = server.wait_for(&mut added).unwrap().index();
    server.inbox().removed(2.into(), Removed::new(index - 1, false));
    server.turn();
    assert_eq!(server.raft.status().removed, None);
    server.inbox().removed(2.into(), Removed::new(index + 1, false));
    server.turn();
    assert_eq!(server.raft.status().removed, Some(Removed::new(index + 1, false)));
}

/// A learner starts no elections, so it would not connect to a member otherwise.
#[test]
fn silent_server_probes_the_members() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    server.sent();
    let probed = |server: &TestServer| {
        let sent = server.sent().into_iter();
        // Other probes carry reports to the leader.
        let is_empty = |body: &_| matches!(body, MessageBody::Probe(content) if content.is_empty());
        let probes = sent.filter(|(_, message)| is_empty(&message.body));
        probes.filter_map(|(peer, _)| peer.id).collect::<Vec<_>>()
    };
    server.ticks(29);
    assert_eq!(probed(&server), []);
    server.ticks(2);
    assert_eq!(probed(&server), [NodeId::from(2), NodeId::from(3)]);
}
