//! Tests of the promises on which lease reads depend.

use std::time::Duration;

use bytes::Bytes;

use super::cluster::{Cluster, voter};
use crate::common::id::LogId;
use crate::config::Config;
use crate::core::engine::tests::TRANSFER;
use crate::membership::Change;
use crate::transport::{RaftKind, RaftMessage};

fn cluster() -> Cluster {
    let config = Config { lease_reads: true, ..Config::default() };
    Cluster::with(&[voter(1), voter(2), voter(3)], &config)
}

/// P54. The leader counts on the promises that the server made before its restart.
#[test]
fn restarted_server_does_not_vote_for_one_election_timeout() {
    let mut cluster = cluster();
    let node = cluster.node(1);
    let request = |context| RaftMessage {
        kind: RaftKind::Vote,
        term: 5,
        log_id: LogId { term: 4, index: 9 },
        context: Bytes::from_static(context),
        ..RaftMessage::default()
    };
    for _ in 0..20 {
        node.handle_message(2, request(b""));
        assert_eq!(node.term(), 1);
        node.handle_tick();
    }
    node.handle_message(2, request(b""));
    assert_eq!(node.term(), 5);
}

/// The engine forgets the leader when a message of a later term arrives, for example a rejected
/// pre-vote.
#[test]
fn server_keeps_its_promise_in_a_later_term() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    let (voter, candidate) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.tick(20);
    cluster.node(leader).handle_read(1, 1);
    cluster.settle();
    let term = cluster.node(leader).term();
    let node = cluster.node(voter);
    let kind = RaftKind::PreVoteResponse;
    let rejection = RaftMessage { kind, term: term + 1, reject: true, ..RaftMessage::default() };
    node.handle_message(candidate, rejection);
    assert_eq!((node.term(), node.leader()), (term + 1, 0));
    let log_id = LogId { term, index: 100 };
    let kind = RaftKind::Vote;
    let request = RaftMessage { kind, term: term + 2, log_id, ..RaftMessage::default() };
    node.handle_message(candidate, request);
    assert_eq!(node.term(), term + 1, "the request was ignored");
}

#[test]
fn restarted_server_votes_for_the_target_of_a_transfer() {
    let mut cluster = cluster();
    let request = RaftMessage {
        kind: RaftKind::Vote,
        term: 5,
        log_id: LogId { term: 4, index: 9 },
        context: Bytes::from_static(TRANSFER),
        ..RaftMessage::default()
    };
    cluster.node(1).handle_message(2, request);
    assert_eq!(cluster.node(1).term(), 5);
}

#[test]
fn majority_grants_a_lease_until_a_transfer() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.isolated = followers.into();
    cluster.node(leader).handle_read(1, 7);
    cluster.settle();
    assert_eq!(cluster.node(leader).take_lease(), None);

    cluster.isolated = [followers[0]].into();
    cluster.node(leader).handle_read(1, 8);
    cluster.settle();
    let lease = cluster.node(leader).take_lease().unwrap();
    // The election timeout is 20 ticks of 50 ms. Three ticks may be shorter.
    assert_eq!((lease.round, lease.promise), (8, Duration::from_millis(850)));
    assert!(cluster.node(leader).may_use_lease());

    cluster.isolated.clear();
    cluster.change(leader, Change::Demote(followers[0].into()));
    assert_ne!(cluster.node(leader).membership().index(), lease.membership);

    cluster.isolated.insert(followers[1]);
    cluster.node(leader).handle_transfer(followers[1]);
    cluster.tick(25);
    assert!(!cluster.node(leader).may_use_lease());
}
