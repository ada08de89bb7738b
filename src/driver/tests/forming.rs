//! The states of a server on its way into a cluster. The test acts as server 2 at the address "a2".

use std::sync::Arc;

use super::server::{Fault, TestServer, respond};
use crate::common::id::{ClusterId, LogId};
use crate::error::Removed;
use crate::membership::{Cluster, Introduction, Member, Membership, MembershipError};
use crate::results::operations::{BootstrapError, JoinError};
use crate::storage::MemorySnapshotStore;
use crate::transport::{Message, MessageBody, Rejection, Reply, RequestBody, Response};
use crate::{Parts, Status};

/// Starts a server with the list of "a1", its own address, and "a2".
fn listed(prepare: impl FnOnce(&mut Parts)) -> TestServer {
    TestServer::uninitialized(|parts| {
        (parts.config.id, parts.config.cluster) = (None, addresses());
        prepare(parts);
    })
}

fn addresses() -> Vec<String> {
    ["a1", "a2"].map(str::to_owned).to_vec()
}

/// Runs the server while server 2 responds to it, until its status fulfils the condition. Server 2
/// reports this cluster, and responds to requests to join with `joined`.
fn run_until(
    server: &TestServer,
    cluster: Option<&Cluster>,
    joined: &Result<Reply, Rejection>,
    holds: impl Fn(&Status) -> bool,
) -> bool {
    let introduction = Introduction {
        id: 2.into(),
        addresses: addresses(),
        cluster: cluster.cloned(),
        fingerprint: None,
    };
    (0..100).any(|_| {
        server.ticks(1);
        for request in server.requests() {
            let result = match request.body {
                RequestBody::Join { .. } => joined.clone(),
                _ => Ok(Reply::Introduced { introduction: introduction.encode() }),
            };
            server.deliver(2, MessageBody::Response(Response { id: request.id, result }));
        }
        holds(&server.raft.status())
    })
}

/// Returns whether the server forms a cluster with server 2, which has none.
fn forms(server: &TestServer) -> bool {
    let not_a_member = Err(Rejection::NotLeader);
    run_until(server, None, &not_a_member, |status| !status.cluster.is_nil())
}

#[test]
fn search_continues_after_a_failed_call_to_join() {
    let server = listed(|_| {});
    let mut joined = server.call(|raft| async move { raft.join(["a9"]).await });
    server.ticks(302);
    let addresses = vec!["a9".to_owned()];
    assert_eq!(joined.poll(), Some(Err(JoinError::NoResponse { addresses })));
    assert!(forms(&server));
    assert_eq!(server.raft.status().join_error, None);
}

#[test]
fn search_continues_after_a_failed_snapshot() {
    let server = listed(|_| {});
    server.fail(Fault::Snapshot);
    assert!(!forms(&server));
    let error = server.raft.status().join_error;
    assert!(matches!(error, Some(JoinError::Snapshot { .. })), "{error:?}");
    server.clear_fault();
    assert!(forms(&server));
}

#[test]
fn search_continues_after_the_cluster_has_rejected_the_server() {
    let server = listed(|_| {});
    let membership = Membership::first([Member::voter(2.into(), "a2")]);
    let cluster = Cluster { id: ClusterId::from_random(1, 2), membership };
    let rejected = Err(Rejection::NotApproved);
    assert!(run_until(&server, Some(&cluster), &rejected, |status| {
        status.join_error == Some(JoinError::NotApproved)
    }));
    let accepted = Ok(Reply::Joined { cluster: cluster.id });
    assert!(run_until(&server, Some(&cluster), &accepted, |status| status.cluster == cluster.id));
}

/// The operator may have removed the reason for that rejection just before the call.
#[test]
fn rejection_of_an_earlier_attempt_does_not_fail_a_call_to_join() {
    let server = TestServer::uninitialized(|_| {});
    let join = || server.call(|raft| async move { raft.join(["a2", "a3"]).await });
    let rejected = || Err(Rejection::NotApproved);

    // The first call ends while one of its requests is still pending.
    let mut first = join();
    server.ticks(40);
    let earlier = server.requests();
    respond(&server, &earlier[0], rejected());
    assert_eq!(first.poll(), Some(Err(JoinError::NotApproved)));

    let mut second = join();
    server.turn();
    respond(&server, &earlier[1], rejected());
    assert_eq!(second.poll(), None);

    respond(&server, &server.requests()[0], rejected());
    assert_eq!(second.poll(), Some(Err(JoinError::NotApproved)));
}

/// It would never apply a membership that contains it.
#[test]
fn call_to_join_ends_if_the_server_is_removed_while_it_catches_up() {
    let server = TestServer::uninitialized(|_| {});
    let mut joined = server.call(|raft| async move { raft.join(["a2"]).await });
    server.turn();
    let accepted = Ok(Reply::Joined { cluster: ClusterId::from_random(1, 2) });
    respond(&server, &server.requests()[0], accepted);
    server.ticks(2);
    assert_eq!(joined.poll(), None);

    server.raft.shared().record_removal(Removed::new(7, false));
    server.ticks(2);
    let id = server.raft.id();
    let source = MembershipError::UsedId { id };
    assert_eq!(joined.poll(), Some(Err(JoinError::Rejected { id, source })));
}

/// It explains more than the missing response.
#[test]
fn rejection_is_reported_while_searching() {
    let server = listed(|_| {});
    server.ticks(2);
    let request = server.requests().remove(0);
    let response = Response { id: request.id, result: Err(Rejection::WrongSecret) };
    server.deliver(2, MessageBody::Response(response));
    // The round ends after 30 ticks.
    server.ticks(40);
    assert_eq!(server.raft.status().join_error, Some(JoinError::WrongSecret));
}

#[test]
fn second_attempt_is_rejected_while_the_first_one_is_pending() {
    let join = |server: &TestServer| server.call(|raft| async move { raft.join(["a2"]).await });
    for forms_first in [true, false] {
        let server = TestServer::uninitialized(|_| {});
        server.disk.block();
        let mut first = forms_first.then(|| server.form());
        let _joining = (!forms_first).then(|| join(&server));
        let (mut formed, mut joined) = (server.form(), join(&server));
        server.turn();
        assert_eq!(formed.poll(), Some(Err(BootstrapError::AlreadyInitialized)));
        assert_eq!(joined.poll(), Some(Err(JoinError::AlreadyInitialized)));
        server.disk.unblock();
        server.ticks(1);
        assert!(first.as_mut().is_none_or(|first| first.poll().is_some_and(|one| one.is_ok())));
    }
}

/// The others have formed the cluster and changed it while this founder was down.
#[test]
fn late_founder_waits_for_the_state_of_the_cluster() {
    let server = listed(|_| {});
    let members = [Member::voter(server.raft.id(), "a1"), Member::voter(2.into(), "a2")];
    let membership = Membership { index: 7, ..Membership::first(members) };
    let cluster = Cluster { id: ClusterId::from_random(1, 2), membership };
    let is_catching_up = |status: &Status| {
        status.cluster == cluster.id && status.join_error == Some(JoinError::CatchingUp)
    };
    let unused = Err(Rejection::Unknown);
    assert!(run_until(&server, Some(&cluster), &unused, is_catching_up));
    let log = Box::new(server.log);
    let restarted = listed(|parts| parts.log = log);
    restarted.ticks(2);
    assert!(is_catching_up(&restarted.raft.status()));
    restarted.receive_snapshot_of(&cluster.membership, 2, 3, LogId { term: 3, index: 9 });
    restarted.ticks(1);
    let status = restarted.raft.status();
    assert_eq!((status.applied, status.join_error), (9, None));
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

#[test]
fn cluster_is_formed_with_a_server_that_starts_late() {
    let addresses = ["a1", "a2"].map(str::to_owned).to_vec();
    let introduction = Introduction {
        id: 2.into(),
        addresses: addresses.clone(),
        cluster: None,
        fingerprint: None,
    };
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
    let introduction =
        Introduction { id: 2.into(), addresses: Vec::new(), cluster, fingerprint: None };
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
