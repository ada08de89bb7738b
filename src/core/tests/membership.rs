//! Tests of membership changes in the core.

use super::cluster::{Cluster, Disk, learner, voter};
use crate::common::id::LogId;
use crate::config::Config;
use crate::core::{ChangeOutcome, Outgoing};
use crate::membership::{Change, ChangeOptions, Member, Membership, MembershipError, Role};
use crate::results::status::RaftRole;
use crate::storage::{Entry, EntryKind, HardState, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

#[test]
fn new_server_joins_by_snapshot_and_is_promoted() {
    let mut cluster = Cluster::of(&[voter(1)]);
    let leader = cluster.elect();
    cluster.propose(leader, "a");
    cluster.add_uninitialized(2);
    cluster.change(1, Change::Add(voter(2)));
    assert!(cluster.node(1).membership().is_staging(2.into()));
    assert_eq!(cluster.node(1).membership().member(2.into()).unwrap().role, Role::Learner);
    cluster.tick(10);
    assert!(cluster.server(2).disk.snapshot.is_some(), "a new snapshot, which contains server 2");
    cluster.propose(1, "b");
    assert_eq!(cluster.commands(2), [b"b"]);
    let of_leader = cluster.node(1).membership().clone();
    assert_eq!(*cluster.node(2).membership(), of_leader);
    cluster.change(1, Change::Promote(2.into()));
    cluster.tick(4);
    assert_eq!(cluster.node(2).membership().voters().count(), 2);
    assert!(!cluster.node(2).membership().is_staging(2.into()));
    assert!(matches!(
        cluster.server(1).changes[..],
        [ChangeOutcome::Done(_), ChangeOutcome::Done(_)]
    ));
}

#[test]
fn replacement_leaves_the_joint_configuration() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let old = leader % 3 + 1;
    cluster.add_uninitialized(4);
    cluster.change(leader, Change::Add(learner(4)));
    cluster.tick(10);
    let new = Member { role: Role::Voter, ..learner(4) };
    cluster.change(leader, Change::Replace { old: old.into(), new });
    cluster.tick(10);
    let membership = cluster.node(leader).membership().clone();
    assert!(!membership.is_joint());
    assert_eq!(membership.voters().count(), 3);
    assert!(membership.member(old.into()).is_none());
    let outcomes = &cluster.server(leader).changes;
    assert!(matches!(&outcomes[1], ChangeOutcome::Done(after) if !after.is_joint()));
}

#[test]
fn silent_learner_is_not_promoted() {
    let mut cluster = Cluster::of(&[voter(1)]);
    cluster.elect();
    let add = Change::Add(learner(2));
    cluster.change(1, add);
    let promote = Change::Promote(2.into());
    // The learner may still respond to the new leader. Callers in this process repeat the change.
    let early = cluster.node(1).change(&promote, ChangeOptions::default());
    assert_eq!(early, Err(MembershipError::InProgress));
    cluster.tick(20);
    let silent = MembershipError::NotReady { id: 2.into() };
    assert_eq!(cluster.node(1).change(&promote, ChangeOptions::default()), Err(silent.clone()));
    let new = Member { role: Role::Voter, ..learner(2) };
    let replace = Change::Replace { old: 1.into(), new };
    assert_eq!(cluster.node(1).change(&replace, ChangeOptions::default()), Err(silent));
    cluster.add_uninitialized(2);
    cluster.tick(10);
    cluster.change(1, promote);
    cluster.tick(5);
    assert_eq!(cluster.node(1).membership().voters().count(), 2);
}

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

/// P35. The removed leader would otherwise continue to lead: no other server campaigns while it
/// receives heartbeats.
#[test]
fn removed_leader_steps_down() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.change(leader, Change::Remove(leader.into()));
    assert_ne!(cluster.node(leader).role(), RaftRole::Leader);
    assert_eq!(cluster.node(leader).stop_reason(), None);
    cluster.isolated.insert(leader);
    let new_leader = cluster.elect();
    cluster.propose(new_leader, "a");
    assert_eq!(cluster.node(new_leader).membership().members().count(), 2);
}

#[test]
fn membership_survives_a_restart() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.change(leader, Change::Add(learner(4)));
    cluster.propose(leader, "a");
    cluster.tick(4);
    for id in 1..=3 {
        cluster.crash(id);
    }
    let leader = cluster.elect();
    cluster.tick(10);
    let index = cluster.node(leader).membership().index();
    for id in 1..=3 {
        let membership = cluster.node(id).membership();
        assert!(membership.member(4.into()).is_some(), "server {id}");
        assert_eq!(membership.index(), index);
    }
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
    node.handle_message(leader, message);
    cluster.work();
    let node = cluster.node(follower);
    assert_eq!((node.stop_reason(), node.applied()), (None, log_id));
    assert_eq!(node.membership(), &before);
    cluster.crash(follower);
    cluster.work();
    assert_eq!(cluster.node(follower).membership(), &before);
}

/// The engine appends the entry that leaves the joint configuration, but sends it only after the
/// next heartbeat response.
#[test]
fn joint_configuration_ends_without_a_heartbeat() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let old = leader % 3 + 1;
    cluster.add_uninitialized(4);
    cluster.change(leader, Change::Add(learner(4)));
    cluster.tick(10);
    let new = Member { role: Role::Voter, ..learner(4) };
    // The change is durable after all acknowledgements have arrived, so none of them triggers a
    // send.
    cluster.server(leader).writes_immediately = false;
    cluster.change(leader, Change::Replace { old: old.into(), new });
    assert!(cluster.node(old).membership().is_joint());
    cluster.server(leader).writes_immediately = true;
    cluster.settle();
    assert!(!cluster.node(leader).membership().is_joint());
}

/// The change is only complete when the joint configuration has ended.
#[test]
fn outcome_of_a_compacted_change_is_known() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.add_uninitialized(4);
    cluster.change(leader, Change::Add(learner(4)));
    cluster.tick(10);
    let new = Member { role: Role::Voter, ..learner(4) };
    cluster.server(leader).writes_immediately = false;
    cluster.change(leader, Change::Replace { old: (leader % 3 + 1).into(), new });
    let changed_at = cluster.node(leader).last().index;
    cluster.propose(leader, "x");
    cluster.isolated.extend((1..=4).filter(|id| *id != leader));
    cluster.server(leader).writes_immediately = true;
    cluster.settle();
    let applied = cluster.node(leader).applied();
    let system = cluster.node(leader).membership_at(applied.index).encode();
    let meta = SnapshotMeta { log_id: applied, system, size_bytes: 0 };
    cluster.node(leader).handle_snapshot_taken(meta, 0);
    cluster.settle();
    assert!(cluster.node(leader).engine.log().base().index > changed_at);
    assert!(cluster.node(leader).membership().is_joint());
    cluster.isolated.clear();
    cluster.tick(20);
    let outcome = cluster.server(leader).changes.pop();
    assert!(matches!(outcome, Some(ChangeOutcome::Done(_))), "{outcome:?}");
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
fn outcome_of_change_behind_a_snapshot_is_unknown() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let old = cluster.elect();
    cluster.isolated.insert(old);
    cluster.node(old).change(&Change::Add(learner(4)), ChangeOptions::default()).unwrap();
    let new_leader = cluster.elect();
    for _ in 0..20 {
        cluster.propose(new_leader, "x");
    }
    let applied = cluster.node(new_leader).applied();
    let system = cluster.node(new_leader).membership_at(applied.index).encode();
    let meta = SnapshotMeta { log_id: applied, system, size_bytes: 0 };
    cluster.node(new_leader).handle_snapshot_taken(meta, 0);
    cluster.settle();
    cluster.isolated.clear();
    cluster.tick(20);
    assert!(matches!(cluster.server(old).changes[..], [ChangeOutcome::Unknown]));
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
    cluster.node(other).handle_message(leader, append.message);
    assert!(
        cluster.node(leader).handle_proposal(EntryKind::Application, vec!["x".into()]).is_some()
    );
    cluster.work();
    // The acknowledgement arrives, but later appends of the leader are lost.
    let is_ack = |outgoing: &Outgoing| outgoing.message.kind == RaftKind::AppendResponse;
    let (_, ack) = cluster.in_flight.drain(..).find(|(_, outgoing)| is_ack(outgoing)).unwrap();
    cluster.node(leader).handle_message(other, ack.message);
    cluster.work();
    assert!(!cluster.node(leader).is_leader());
    // `TimeoutNow` arrives, but the election fails.
    let timeout_now = cluster
        .in_flight
        .drain(..)
        .find(|(_, outgoing)| outgoing.message.kind == RaftKind::TimeoutNow);
    cluster.node(other).handle_message(leader, timeout_now.unwrap().1.message);
    cluster.work();
    cluster.in_flight.clear();
    assert!(cluster.node(other).term() > cluster.node(leader).term());
    assert!(cluster.node(other).last() < cluster.node(leader).last());
    assert_eq!(cluster.elect(), other);
    cluster.propose(other, "y");
    assert_eq!(cluster.commands(leader), [b"y"]);
}
