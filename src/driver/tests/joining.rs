//! Requests of servers that do not know the cluster: they can only join, if the policy permits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::common::limits::Limits;
use crate::config::join_policy::JoinPolicy;
use crate::driver::tests::server::TestServer;
use crate::membership::{Change, ChangeOptions, Member};
use crate::results::operations::{JoinError, StartError};
use crate::transport::{
    Message, MessageBody, Rejection, Reply, Request, RequestBody, RequestId, Response,
};

const SECRET: &str = "the secret of the cluster";

/// Returns a leader with this join policy.
fn leader(policy: JoinPolicy) -> TestServer {
    let server = TestServer::new(|parts| parts.config.join_policy = policy);
    server.become_leader();
    server.sent();
    server
}

/// Delivers a request of server 4, which does not know the cluster.
pub(super) fn send_request(server: &TestServer, number: u64, body: RequestBody) {
    let term = server.raft.status().term;
    let id = RequestId { origin: 4.into(), incarnation: 7, number };
    let request = Request { id, hops: 2, term, timeout_ms: 1_000, body };
    let message = server.message(4, MessageBody::Request(request));
    server.deliver_message(Message { cluster: ClusterId::NIL, to: None, ..message });
    server.ticks(1);
}

/// Delivers a request of server 4 to join with this policy. Returns the response, if there is one.
fn request_join(server: &TestServer, number: u64, policy: &JoinPolicy) -> Option<Message> {
    let member = Member::voter(4.into(), "a4").with_name("n4");
    let id = RequestId { origin: 4.into(), incarnation: 7, number };
    let proof = policy.prove(GroupId::default(), id, &member);
    send_request(server, number, RequestBody::Join { member, proof });
    let is_response = |message: &Message| matches!(message.body, MessageBody::Response(_));
    let sent = server.sent();
    server.respond_as_joiners(&sent);
    let mut responses = sent.into_iter().filter(|(_, message)| is_response(message));
    responses.next().map(|(peer, message)| {
        assert_eq!(peer.address, "a4");
        message
    })
}

fn result(message: Option<Message>) -> Result<Reply, Rejection> {
    match message.map(|message| message.body) {
        Some(MessageBody::Response(response)) => response.result,
        other => panic!("no response: {other:?}"),
    }
}

fn is_member(server: &TestServer, id: NodeId) -> bool {
    for _ in 0..10 {
        server.ticks(1);
        server.run();
    }
    server.raft.status().membership.member(id).is_some()
}

#[test]
fn unknown_peer_can_only_request_to_join() {
    let server = leader(JoinPolicy::new());
    let before = server.raft.status();
    let bodies = [
        RequestBody::commands(["x"]),
        RequestBody::ReadIndex,
        RequestBody::Change { change: Change::Remove(3.into()), options: ChangeOptions::default() },
        RequestBody::Transfer { to: 2.into() },
    ];
    for (number, body) in (1..).zip(bodies) {
        send_request(&server, number, body);
        assert_eq!(server.raft.status().counters.misdirected, number);
        assert_eq!(server.responses(), []);
    }
    assert_eq!(server.raft.status().last, before.last);
    request_join(&server, 5, &JoinPolicy::new());
    assert!(is_member(&server, 4.into()));
}

#[test]
fn unknown_peer_can_only_join_through_follower() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    server.sent();
    send_request(&server, 1, RequestBody::commands(["x"]));
    assert_eq!(server.requests(), []);
    let member = Member::voter(4.into(), "a4");
    send_request(&server, 2, RequestBody::Join { member, proof: None });
    assert!(matches!(
        server.requests()[..],
        [Request { body: RequestBody::Join { .. }, hops: 1, .. }]
    ));
}

/// A host that knows the id of the cluster can send requests like a member.
#[test]
fn cluster_id_is_hidden_from_rejected_servers() {
    let discover = |policy: JoinPolicy| {
        let server = leader(policy);
        let sender = Member::voter(4.into(), "a4").with_name("n4");
        send_request(&server, 1, RequestBody::Discover { sender, proof: None });
        let sent = server.sent().into_iter().filter(|(peer, _)| peer.address == "a4");
        let [(peer, message)] = &sent.collect::<Vec<_>>()[..] else { panic!("no response") };
        // The claimed id may be that of a member, which must not count as unreachable.
        assert_eq!((peer.id, message.cluster), (None, ClusterId::NIL));
        result(Some(message.clone()))
    };
    let unapproved = JoinPolicy::new().with_approval(|_| false);
    assert_eq!(discover(unapproved), Err(Rejection::NotApproved));
    assert_eq!(discover(JoinPolicy::new().with_secret(SECRET)), Err(Rejection::WrongSecret));
    assert!(matches!(discover(JoinPolicy::new()), Ok(Reply::Introduced { .. })));
}

#[test]
fn join_needs_the_right_secret() {
    let server = leader(JoinPolicy::new().with_secret(SECRET));
    let wrong = JoinPolicy::new().with_secret("the secret of another cluster");
    for (number, policy) in (1..).zip([JoinPolicy::new(), wrong]) {
        let rejection = request_join(&server, number, &policy);
        assert_eq!(result(rejection), Err(Rejection::WrongSecret));
        assert_eq!(server.raft.status().counters.rejected_joins, number);
        assert!(!is_member(&server, 4.into()));
    }
    request_join(&server, 3, &JoinPolicy::new().with_secret(SECRET));
    assert!(is_member(&server, 4.into()));
    assert_eq!(server.raft.status().counters.rejected_joins, 2);
}

/// An unknown host could fill the memory and the log of the server with such members.
#[test]
fn join_with_too_long_member_is_dropped() {
    let server = leader(JoinPolicy::new().with_secret(SECRET));
    let long = "x".repeat(1_025);
    let members = [
        Member::voter(4.into(), "a4").with_name(&*long),
        Member::voter(4.into(), &*long).with_name("n4"),
    ];
    for (number, member) in (1..).zip(members) {
        send_request(&server, number, RequestBody::Join { member, proof: None });
        assert_eq!(server.responses(), []);
        assert_eq!(server.raft.status().counters.rejected_joins, number);
    }
}

#[test]
fn too_long_names_and_metadata_are_rejected_at_start() {
    let long = "x".repeat(4 << 10);
    let name = TestServer::try_start(|parts| parts.config.name = long.clone());
    let metadata = TestServer::try_start(|parts| {
        parts.config.metadata = [("rack".to_owned(), long.clone())].into();
    });
    for (started, field) in [(name, "name"), (metadata, "metadata")] {
        let Err(StartError::Config(error)) = started else { panic!("{field} was accepted") };
        assert_eq!(error.field, field);
    }
}

#[test]
fn follower_rejects_a_wrong_secret_itself() {
    let server = TestServer::new(|parts| {
        parts.config.join_policy = JoinPolicy::new().with_secret(SECRET);
    });
    server.become_follower(&[]);
    server.sent();
    let rejection = request_join(&server, 1, &JoinPolicy::new());
    assert_eq!(result(rejection), Err(Rejection::WrongSecret));
}

#[test]
fn approval_callback_can_reject_a_server() {
    let calls = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&calls);
    let policy = JoinPolicy::new().with_approval(move |member| {
        assert_eq!((member.id, &*member.name, &*member.address), (4.into(), "n4", "a4"));
        match counted.fetch_add(1, Ordering::Relaxed) {
            0 => false,
            1 => panic!("a bug of the application"),
            _ => true,
        }
    });
    let server = leader(policy);
    for number in 1..=2 {
        let rejection = request_join(&server, number, &JoinPolicy::new());
        assert_eq!(result(rejection), Err(Rejection::NotApproved));
        assert_eq!(server.raft.status().counters.rejected_joins, number);
        assert!(!is_member(&server, 4.into()));
    }
    request_join(&server, 3, &JoinPolicy::new());
    assert!(is_member(&server, 4.into()));
    assert_eq!(calls.load(Ordering::Relaxed), 3);
}

#[test]
fn secret_is_checked_before_the_approval_callback() {
    let approve = |_: &Member| panic!("called without a proof");
    let server = leader(JoinPolicy::new().with_secret(SECRET).with_approval(approve));
    let rejection = request_join(&server, 1, &JoinPolicy::new());
    assert_eq!(result(rejection), Err(Rejection::WrongSecret));
}

#[test]
fn rejection_does_not_name_the_cluster() {
    let server = leader(JoinPolicy::new().with_approval(|_| false));
    let rejection = request_join(&server, 1, &JoinPolicy::new()).unwrap();
    assert_eq!((rejection.cluster, &*rejection.from_address), (ClusterId::NIL, ""));
    assert_eq!(rejection.to, None);
}

/// A server that wants to join has the id of a member, and would receive its messages.
#[test]
fn unknown_peer_cannot_move_a_member() {
    let server = leader(JoinPolicy::new().with_approval(|_| false));
    let member = Member::voter(2.into(), "elsewhere");
    let id = RequestId { origin: 2.into(), incarnation: 7, number: 1 };
    let body = RequestBody::Join { member, proof: None };
    let request = Request { id, hops: 2, term: 0, timeout_ms: 1_000, body };
    let message = server.message(2, MessageBody::Request(request));
    let from_address = "elsewhere".into();
    server.deliver_message(Message { cluster: ClusterId::NIL, to: None, from_address, ..message });
    server.turn();
    server.sent();
    server.report_unreachable(2);
    server.ticks(4);
    let sent = server.sent();
    let mut to_member = sent.iter().filter(|(peer, _)| peer.id == Some(2.into())).peekable();
    assert!(to_member.peek().is_some());
    assert!(to_member.all(|(peer, _)| peer.address == "a2"));
}

/// Otherwise, a duplicate of a member's command would be applied again.
#[test]
fn joins_do_not_evict_requests_of_members() {
    let server = leader(JoinPolicy::new().with_approval(|_| false));
    let term = server.raft.status().term;
    let request = |origin: u64, incarnation, body| {
        let id = RequestId { origin: origin.into(), incarnation, number: 1 };
        let request = Request { id, hops: 2, term, timeout_ms: 1_000, body };
        server.message(origin, MessageBody::Request(request))
    };
    let propose = || {
        server.deliver_message(request(2, 7, RequestBody::commands(["x"])));
        server.turn();
        server.raft.status().last
    };
    let last = propose();
    for incarnation in 0..2_000 {
        let member = Member::voter(4.into(), "a4").with_name("n4");
        let join = request(4, incarnation, RequestBody::Join { member, proof: None });
        server.deliver_message(Message { cluster: ClusterId::NIL, to: None, ..join });
        server.turn();
    }
    assert_eq!(server.raft.status().counters.rejected_joins, 2_000);
    assert_eq!(propose(), last);
}

#[test]
fn join_ends_when_the_policy_rejects_it() {
    for (rejection, error) in [
        (Rejection::WrongSecret, JoinError::WrongSecret),
        (Rejection::NotApproved, JoinError::NotApproved),
    ] {
        let server = TestServer::uninitialized(|_| {});
        let mut joined = server.call(|raft| async move { raft.join(["a2"]).await });
        server.turn();
        let request = server.requests().pop().unwrap();
        let response = Response { id: request.id, result: Err(rejection) };
        let message = server.message(2, MessageBody::Response(response));
        server.deliver_message(Message { to: None, from_address: "".into(), ..message });
        server.turn();
        assert_eq!(joined.poll(), Some(Err(error)));
        server.ticks(100);
        assert_eq!(server.requests(), [], "it does not retry");
    }
}

#[test]
fn join_tries_all_addresses() {
    let server = TestServer::uninitialized(|parts| parts.config.max_pending_requests = 1);
    let addresses: Vec<_> = (2..32).map(|n| format!("a{n}")).collect();
    let all = addresses.clone();
    let mut joined = server.call(|raft| async move { raft.join(&all).await });
    server.ticks(302);
    assert!(matches!(joined.poll(), Some(Err(JoinError::NoResponse { .. }))));
    let contacted: Vec<_> = server.sent().into_iter().map(|(peer, _)| peer.address).collect();
    assert_eq!(contacted[..30], addresses);
}

/// Requests to join as server `n` with this advertised address. Returns whether the server is a
/// member afterwards.
fn join_at(server: &TestServer, number: u64, n: u64, address: &str) -> bool {
    let member = Member::voter(n.into(), address).with_name(format!("n{n}"));
    let id = RequestId { origin: n.into(), incarnation: 7, number };
    let body = RequestBody::Join { member, proof: None };
    let request = Request { id, hops: 2, term: 0, timeout_ms: 1_000, body };
    let message = server.message(n, MessageBody::Request(request));
    server.deliver_message(Message { cluster: ClusterId::NIL, to: None, ..message });
    is_member(server, n.into())
}

fn has_event(server: &TestServer, text: &str) -> bool {
    let mut events = server.raft.events();
    std::iter::from_fn(|| events.try_next()).any(|event| event.kind.to_string().contains(text))
}

/// A server in a container may advertise a name that only the container can resolve.
#[test]
fn unreachable_server_is_not_added() {
    let server = leader(JoinPolicy::new());
    assert!(!join_at(&server, 1, 4, "9077f8bd4300"));
    // Another server runs at this address.
    assert!(!join_at(&server, 2, 4, "a5"));
    for _ in 0..200 {
        server.ticks(1);
        server.run();
    }
    assert!(has_event(&server, "at \"9077f8bd4300\", which wants to join: it does not respond"));
    assert_eq!(server.raft.status().membership.members().count(), 3);
    // The server is reachable later.
    assert!(join_at(&server, 3, 4, "a4"));
}

/// The server was added, and has lost its data before it became a voter.
#[test]
fn learner_without_data_is_replaced() {
    let server = leader(JoinPolicy::new());
    let lost = Change::Add(Member::learner(7.into(), "a4"));
    let mut added = server.call(|raft| async move { raft.change_membership(lost).await });
    server.wait_for(&mut added).unwrap();
    assert!(!join_at(&server, 1, 4, "a4") && is_member(&server, 7.into()), "it may have moved");
    for _ in 0..40 {
        server.ticks(1);
        server.run();
    }
    assert!(!join_at(&server, 2, 4, "a4"), "the old member is removed first");
    assert!(join_at(&server, 3, 4, "a4"));
    assert!(!is_member(&server, 7.into()));
}

#[test]
fn pending_contacts_are_limited() {
    let mut limits = Limits::default();
    limits.max_joiner_contacts.set_max(4);
    let limits = Arc::new(limits);
    let (own, max) = (Arc::clone(&limits), limits.max_joiner_contacts.max() as u64);
    let server = TestServer::new(|parts| parts.config.limits = own);
    server.become_leader();
    for number in 0..=max {
        assert_eq!(limits.max_joiner_contacts.reached(), 0);
        let member = Member::voter(4.into(), "nowhere");
        send_request(&server, number, RequestBody::Join { member, proof: None });
    }
    assert_eq!(limits.max_joiner_contacts.reached(), 1);
}
