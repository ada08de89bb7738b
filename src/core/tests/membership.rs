//! Tests of membership changes in the core.

use super::cluster::{Cluster, Disk, learner, voter};
use crate::common::id::{LogId, RaftId};
use crate::config::Config;
use crate::core::{ChangeOutcome, Outgoing};
use crate::membership::{Change, ChangeOptions, Membership, MembershipError};
use crate::storage::{Entry, EntryKind, HardState};
use crate::transport::{RaftKind, RaftMessage};

/// P36: after the report, an operator may shut the removed server down.
#[test]
fn removal_is_reported_after_it_is_durable() {
    let mut cluster = Cluster::of(&[voter(1), voter(2)]);
    let leader = cluster.elect();
    let removed = leader % 2 + 1;
    cluster.server(leader).writes_immediately = false;
    let change = Change::Remove(removed.into());
    cluster.node(leader).change(&change, ChangeOptions::default()).unwrap().unwrap();
    cluster.settle();
    // The leader's own copy of the entry becomes durable last and commits it.
    while cluster.node(leader).membership().member(removed.into()).is_some() {
        cluster.tick(1);
        let sent = cluster.server(leader).finish_write();
        cluster.in_flight.extend(sent.into_iter().map(|outgoing| (leader, outgoing)));
        cluster.settle();
    }
    assert!(cluster.server(leader).changes.is_empty(), "a restart would still forget the commit");
    cluster.server(leader).writes_immediately = true;
    cluster.settle();
    assert!(matches!(cluster.server(leader).changes[..], [ChangeOutcome::Done(_)]));
    cluster.servers.remove(&removed);
    cluster.crash(leader);
    assert_eq!(cluster.elect(), leader);
}

/// P29.
#[test]
fn concurrent_and_outdated_changes_are_rejected() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let node = cluster.node(leader);
    let add = |n| Change::Add(learner(n));
    assert_eq!(
        node.change(&add(4), ChangeOptions { planned_on: Some(77), ..ChangeOptions::default() }),
        Err(MembershipError::Superseded { now: node.membership().index() })
    );
    assert!(node.change(&add(4), ChangeOptions::default()).unwrap().is_some());
    assert_eq!(node.change(&add(5), ChangeOptions::default()), Err(MembershipError::InProgress));
    cluster.settle();
    assert!(cluster.node(leader).change(&add(5), ChangeOptions::default()).unwrap().is_some());
}

#[test]
fn invalid_committed_change_has_no_effect() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    let before = cluster.node(follower).membership().clone();
    // The step adds server 9, but the list of members does not contain it.
    let mut record = before.plan(&Change::Add(learner(9))).unwrap().unwrap();
    record.after.members.remove(&9.into());
    let node = cluster.node(follower);
    let (term, last) = (node.term(), node.last());
    let log_id = LogId { term, index: last.index + 1 };
    let message = RaftMessage {
        kind: RaftKind::Append,
        term,
        log_id: last,
        commit: log_id.index,
        entries: vec![Entry { log_id, kind: EntryKind::Change, data: record.encode() }],
        ..RaftMessage::default()
    };
    node.handle_message(RaftId(leader), message);
    cluster.work();
    let node = cluster.node(follower);
    assert_eq!((node.stop_reason(), node.applied()), (None, log_id));
    assert_eq!(node.membership(), &before);
    cluster.crash(follower);
    cluster.work();
    assert_eq!(cluster.node(follower).membership(), &before);
}

#[test]
fn restart_uses_the_membership_at_the_applied_index() {
    let membership = Membership::first([voter(1), voter(2), voter(3)]);
    let mut disk = Disk::bootstrapped(&membership);
    let change = membership.plan(&Change::Remove(3.into())).unwrap().unwrap();
    let entry = |index| Entry::application(LogId { term: 2, index }, b"x");
    let change = Entry { kind: EntryKind::Change, data: change.encode(), ..entry(3) };
    disk.entries = vec![entry(2), change, entry(4)];
    disk.hard_state = HardState { term: 2, vote: 0, commit: 2 };
    for (applied, voters) in [(2, 3), (3, 2), (4, 2)] {
        let at = LogId { term: 2, index: applied };
        let node = disk.start_at(1, &Config::default(), at).unwrap();
        assert_eq!(node.membership().voters().count(), voters, "applied up to {applied}");
        node.engine.assert_same_members("after the start");
    }
    // A committed change that is not applied yet takes effect immediately.
    disk.hard_state.commit = 3;
    let node = disk.start_at(1, &Config::default(), LogId { term: 2, index: 2 }).unwrap();
    assert_eq!(node.membership().voters().count(), 2);
}

#[test]
fn change_is_rejected_until_the_previous_is_applied() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.isolated.extend(others);
    cluster.node(leader).change(&Change::Add(learner(4)), ChangeOptions::default()).unwrap();
    // The engine would replace the change with an empty entry and report success.
    cluster.node(leader).engine.forget_change();
    let second = cluster.node(leader).change(&Change::Add(learner(5)), ChangeOptions::default());
    assert_eq!(second, Err(MembershipError::InProgress));
    assert_eq!(cluster.node(leader).membership().members().count(), 3);
}

/// The leader of two voters demotes itself. The other voter still needs its vote until it knows
/// that it is the only voter. It can learn this only from a rejection of an earlier term.
#[test]
fn last_voter_learns_its_role_from_a_rejection() {
    let mut cluster = Cluster::of(&[voter(1), voter(2)]);
    let leader = cluster.elect();
    let other = leader % 2 + 1;
    cluster.tick(4);
    cluster.node(leader).change(&Change::Demote(leader.into()), ChangeOptions::default()).unwrap();
    cluster.work();
    let (_, append) = cluster.in_flight.pop_front().unwrap();
    cluster.node(other).handle_message(RaftId(leader), append.message);
    assert!(
        cluster.node(leader).handle_entries(EntryKind::Application, vec!["x".into()]).is_some()
    );
    cluster.work();
    // The acknowledgement arrives, but later appends of the leader are lost.
    let is_ack = |outgoing: &Outgoing| outgoing.message.kind == RaftKind::AppendResponse;
    let (_, ack) = cluster.in_flight.drain(..).find(|(_, outgoing)| is_ack(outgoing)).unwrap();
    cluster.node(leader).handle_message(RaftId(other), ack.message);
    cluster.work();
    assert!(!cluster.node(leader).is_leader());
    // `TimeoutNow` arrives, but the election fails.
    let timeout_now = cluster
        .in_flight
        .drain(..)
        .find(|(_, outgoing)| outgoing.message.kind == RaftKind::TimeoutNow);
    cluster.node(other).handle_message(RaftId(leader), timeout_now.unwrap().1.message);
    cluster.work();
    cluster.in_flight.clear();
    assert!(cluster.node(other).term() > cluster.node(leader).term());
    assert!(cluster.node(other).last() < cluster.node(leader).last());
    assert_eq!(cluster.elect(), other);
    cluster.propose(other, "y");
    assert_eq!(cluster.commands(leader), [b"y"]);
}
