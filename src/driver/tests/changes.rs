//! Membership changes and leadership transfers at a leader.

use super::server::{TICK, TestServer, leader};
use crate::common::id::{ClusterId, LogId, NodeId};
use crate::error::{NoLeader, StopReason};
use crate::membership::{Change, ChangeOptions, Member, MembershipError};
use crate::results::event::{EventKind, StepDownReason};
use crate::results::operations::TransferError;
use crate::results::status::RaftRole;
use crate::storage::{Entry, EntryKind};
use crate::transport::{
    Message, MessageBody, RaftKind, RaftMessage, Reply, Request, RequestBody, RequestId,
};

fn learner(n: u64) -> Change {
    Change::Add(Member::learner(n.into(), format!("a{n}")))
}

#[test]
fn change_does_not_return_result_of_earlier_change() {
    let server = TestServer::new(|parts| parts.config.request_timeout = 12 * TICK);
    server.become_leader();
    let mut first = server.call(|raft| async move { raft.change_membership(learner(4)).await });
    server.ticks(15);
    assert_eq!(first.poll(), Some(Err(MembershipError::Unknown)));
    // The entry of the first change is committed in the same turn in which the next change is
    // requested.
    let mut second = server.call(|raft| async move { raft.change_membership(learner(5)).await });
    assert!(server.respond());
    server.turn();
    assert_eq!(second.poll(), None);
    let after = server.wait_for(&mut second).unwrap();
    assert!(after.member(4.into()).is_some() && after.member(5.into()).is_some());
}

/// Delivers the removal of server 3, which server 2 has appended as leader of term 2 and not
/// committed.
fn receive_removal(server: &TestServer) -> LogId {
    let (last, term) = (server.raft.status().last, 2);
    let log_id = LogId { term, index: last.index + 1 };
    let plan = server.raft.status().membership.plan(&Change::Remove(3.into()));
    let data = plan.unwrap().unwrap().encode();
    let append = RaftMessage {
        kind: RaftKind::Append,
        term,
        log_id: last,
        commit: last.index,
        entries: vec![Entry { log_id, kind: EntryKind::Change, data }],
        ..RaftMessage::default()
    };
    server.deliver(2, MessageBody::Raft(append));
    server.turn();
    assert_eq!((server.raft.status().last, server.raft.status().commit), (log_id, last.index));
    log_id
}

/// Delivers a request of the uninitialized server `n` to join.
fn request_join(server: &TestServer, n: u64, number: u64) {
    let member = Member::voter(n.into(), format!("a{n}"));
    let request = Request {
        id: RequestId { origin: n.into(), incarnation: 7, number },
        hops: 2,
        term: 0,
        timeout_ms: 1_000,
        body: RequestBody::Join { member, proof: None },
    };
    server.sent();
    let send_request = server.message(n, MessageBody::Request(request));
    server.deliver_message(Message { cluster: ClusterId::NIL, to: None, ..send_request });
    server.turn();
}

/// Confirms, as server 2, that server 1 leads.
fn confirm(server: &TestServer) {
    assert!(server.respond_as(&[2]));
    server.turn();
}

fn joined(server: &TestServer) -> Vec<Result<Reply, MembershipError>> {
    let responses = server.responses().into_iter();
    responses
        .map(|response| {
            response.result.map_err(|rejection| MembershipError::from_rejection(&rejection))
        })
        .collect()
}

/// P26: a voter that is silent since the election may have acknowledged entries to another leader.
#[test]
fn new_leader_rejects_join_of_wiped_voter() {
    let server = TestServer::new(|_| {});
    // Server 3 does not respond in this term.
    while !server.raft.status().can_serve {
        server.ticks(1);
        while server.respond_as(&[2]) {
            server.turn();
        }
    }
    server.ticks(1);
    let progress = server.raft.status().progress;
    assert!(progress.iter().any(|peer| peer.id == 3.into() && peer.matched == 0));
    request_join(&server, 3, 1);
    confirm(&server);
    assert_eq!(joined(&server), [Err(MembershipError::UsedId { id: 3.into() })]);
}

#[test]
fn removed_id_is_rejected_although_a_member_has_its_address() {
    let at_address = [
        Change::Add(Member::learner(4.into(), "a3")),
        Change::Update(Member::voter(2.into(), "a3")),
    ];
    for change in at_address {
        let server = leader();
        for change in [Change::Remove(3.into()), change] {
            let mut call = server.call(|raft| async move { raft.change_membership(change).await });
            server.wait_for(&mut call).unwrap();
        }
        let before = server.raft.status().membership;
        request_join(&server, 3, 1);
        confirm(&server);
        assert_eq!(joined(&server), [Err(MembershipError::UsedId { id: 3.into() })]);
        assert_eq!(server.raft.status().membership, before);
    }
}

/// P26: a learner may send the request again, because the response may have been lost.
#[test]
fn wiped_learner_joins_but_is_not_promoted() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    request_join(&server, 4, 1);
    while server.respond_as(&[2, 3]) {
        server.turn();
    }
    assert!(server.raft.status().membership.is_staging(4.into()));
    let cluster = server.raft.status().cluster;
    request_join(&server, 4, 2);
    confirm(&server);
    assert_eq!(joined(&server), [Ok(Reply::Joined { cluster })]);
    let voter = Member::voter(4.into(), "a4");
    let replace = Change::Replace { old: 3.into(), new: voter };
    for change in [Change::Promote(4.into()), replace] {
        let mut early = server.call(|raft| async move { raft.change_membership(change).await });
        assert_eq!(server.wait_for(&mut early), Err(MembershipError::NotReady { id: 4.into() }));
    }
    assert_eq!(server.raft.status().membership.voters().count(), 3);
}

/// P36: an operator who learns that a server was removed may delete it.
#[test]
fn follower_publishes_only_durable_removals() {
    let server = TestServer::new(|_| {});
    let at = receive_removal(&server);
    server.disk.block();
    let kind = RaftKind::Heartbeat;
    let commit = RaftMessage { kind, term: 2, commit: at.index, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(commit));
    server.ticks(1);
    let status = server.raft.status();
    assert_eq!((status.commit, status.membership.members().count()), (at.index, 3));
    let mut watch = server.raft.watch();
    let mut changed = server.call(|_| async move { watch.changed().await });
    server.disk.unblock();
    server.ticks(1);
    let published = changed.poll().expect("watchers are notified").membership;
    assert_eq!((published.index(), published.members().count()), (at.index, 2));
}

/// P36: the new leader finds the removal that its predecessor has proposed.
#[test]
fn new_leader_reports_only_durable_removals() {
    let server = TestServer::new(|_| {});
    receive_removal(&server);
    while server.raft.status().role != RaftRole::Leader {
        if !server.respond() {
            server.ticks(1);
        }
        server.turn();
    }
    server.disk.block();
    server.run();
    assert!(server.raft.status().can_serve);
    let remove = Change::Remove(3.into());
    let mut again = server.call(|raft| async move { raft.change_membership(remove).await });
    let mut transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    server.ticks(10);
    assert_eq!(server.raft.status().membership.members().count(), 3);
    assert_eq!((again.poll(), transfer.poll()), (None, None));
    server.disk.unblock();
    assert_eq!(server.wait_for(&mut again), Err(MembershipError::NotFound { id: 3.into() }));
    assert_eq!(server.wait_for(&mut transfer), Err(TransferError::NotFound { id: 3.into() }));
    assert_eq!(server.raft.status().membership.members().count(), 2);
}

/// Changes whose result a leader derives only from its membership.
fn changes_without_entry() -> [(Change, Result<(), MembershipError>); 3] {
    let member = Member::voter(3.into(), "a3").with_name("n3");
    let used = Member::learner(9.into(), "a3");
    let taken = MembershipError::AddressTaken { address: "a3".into(), id: 3.into() };
    [
        (Change::Add(member), Ok(())),
        (Change::Add(used), Err(taken)),
        (Change::Remove(9.into()), Err(MembershipError::NotFound { id: 9.into() })),
    ]
}

/// The successor of the leader may have responded differently.
#[test]
fn replaced_leader_confirms_and_rejects_nothing() {
    for (change, expected) in changes_without_entry() {
        let server = TestServer::new(|_| {});
        server.become_leader();
        let requested = change.clone();
        let mut call = server.call(|raft| async move { raft.change_membership(requested).await });
        server.ticks(3);
        assert_eq!(call.poll(), None, "leadership is not confirmed");
        // The call goes to the new leader.
        server.become_follower(&[]);
        for _ in 0..2 {
            assert_eq!(call.poll(), None);
            server.ticks(5);
        }
        let forwarded = server.requests().pop().expect("the new leader receives the request");
        assert_eq!(
            forwarded.body,
            RequestBody::Change { change: change.clone(), options: ChangeOptions::default() }
        );
        // A leader that still leads responds.
        let server = TestServer::new(|_| {});
        server.become_leader();
        let mut call = server.call(|raft| async move { raft.change_membership(change).await });
        assert_eq!(server.wait_for(&mut call).map(drop), expected);
    }
}

#[test]
fn transfer_is_rejected_only_by_confirmed_leader() {
    let cases = [(1, Ok(())), (9, Err(TransferError::NotFound { id: 9.into() }))];
    for (to, expected) in cases {
        let server = TestServer::new(|_| {});
        server.become_leader();
        let to = NodeId::from(to);
        let mut call = server.call(|raft| async move { raft.transfer_leadership(to).await });
        server.ticks(3);
        assert_eq!(call.poll(), None, "leadership is not confirmed");
        assert_eq!(server.wait_for(&mut call), expected);
    }
}

#[test]
fn unconfirmed_rejection_is_not_sent() {
    let server = TestServer::new(|parts| parts.config.request_timeout = 12 * TICK);
    server.become_leader();
    let remove = Change::Remove(9.into());
    let mut call = server.call(|raft| async move { raft.change_membership(remove).await });
    server.ticks(15);
    assert_eq!(server.raft.status().role, RaftRole::Leader);
    assert_eq!(call.poll(), Some(Err(NoLeader::default().into())));
}

#[test]
fn unconfirmed_rejections_are_limited() {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 1);
    server.become_leader();
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.turn();
    // Server 3 is a voter that has lost its log.
    request_join(&server, 3, 1);
    assert_eq!(joined(&server), [Err(NoLeader::default().into())], "too many requests are pending");
    server.ticks(3);
    assert_eq!(server.wait_for(&mut read).map(drop), Ok(()));
    request_join(&server, 3, 2);
    assert_eq!(joined(&server), [], "leadership is not confirmed");
    server.ticks(3);
    confirm(&server);
    assert_eq!(joined(&server), [Err(MembershipError::UsedId { id: 3.into() })]);
}

#[test]
fn unconfirmed_rejection_ends_at_shutdown() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let remove = Change::Remove(9.into());
    let mut change = server.call(|raft| async move { raft.change_membership(remove).await });
    let mut transfer = server.call(|raft| async move { raft.transfer_leadership(9.into()).await });
    server.turn();
    let mut shutdown = server.shut_down();
    server.turn();
    assert_eq!(shutdown.poll(), Some(Ok(())));
    assert_eq!(change.poll(), Some(Err(StopReason::Shutdown.into())));
    assert_eq!(transfer.poll(), Some(Err(StopReason::Shutdown.into())));
}

#[test]
fn address_of_a_member_that_has_not_moved_stays_taken() {
    let server = leader();
    let listed = server.raft.status().membership.member(2.into()).cloned().unwrap();
    let update = Change::Update(Member { address: "a3".into(), ..listed });
    let mut updated = server.call(|raft| async move { raft.change_membership(update).await });
    let taken = MembershipError::AddressTaken { address: "a3".into(), id: 3.into() };
    assert_eq!(server.wait_for(&mut updated), Err(taken));
}

#[test]
fn failed_transfer_is_not_the_reason_for_a_later_election() {
    let server = leader();
    let mut transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    assert_eq!(server.wait_for(&mut transfer), Err(TransferError::TimedOut));
    let term = server.raft.status().term;
    server.become_follower(&[]);
    let mut events = server.raft.events();
    let events: Vec<_> = std::iter::from_fn(|| events.try_next()).map(|event| event.kind).collect();
    let replaced = EventKind::SteppedDown { term, reason: StepDownReason::Replaced };
    assert!(events.contains(&replaced), "{events:?}");
}
