//! When the voters know a change, and changes while the state machine is behind.

use super::cluster::{Cluster, learner, voter};
use crate::membership::{Change, ChangeOptions};
use crate::transport::RaftKind;

fn cluster_of(count: u64) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::of(&(1..=count).map(voter).collect::<Vec<_>>());
    let leader = cluster.elect();
    (cluster, leader, (1..=count).filter(|id| *id != leader).collect())
}

#[test]
fn removal_is_confirmed_when_a_majority_has_stored_its_commit() {
    let (mut cluster, leader, others) = cluster_of(4);
    let [slow, isolated, removed] = others[..] else { panic!("three others") };
    cluster.isolated.insert(isolated);
    cluster.server(slow).writes_immediately = false;
    let options = ChangeOptions { is_forced: true, ..ChangeOptions::default() };
    cluster.node(leader).change(&Change::Remove(removed.into()), options).unwrap();
    cluster.settle();
    let finish_write = |cluster: &mut Cluster| {
        let messages = cluster.server(slow).finish_write();
        cluster.in_flight.extend(messages.into_iter().map(|outgoing| (slow, outgoing)));
        cluster.settle();
    };
    finish_write(&mut cluster);
    cluster.tick(5);
    for id in [leader, slow] {
        assert_eq!(cluster.node(id).membership().voters().count(), 3);
    }
    assert!(!cluster.node(leader).is_membership_confirmed(), "a restart would forget the commit");
    finish_write(&mut cluster);
    assert!(cluster.node(leader).is_membership_confirmed(), "without another heartbeat");
}

#[test]
fn leader_that_removes_itself_receives_the_confirmations() {
    let (mut cluster, leader, _) = cluster_of(3);
    // With slow disks, the next term can begin first, and the change stays unconfirmed.
    cluster.lags = None;
    cluster.change(leader, Change::Remove(leader.into()));
    assert!(!cluster.node(leader).is_leader());
    assert!(cluster.node(leader).is_membership_confirmed());
}

#[test]
fn members_change_while_the_state_machines_are_behind() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3), learner(4)]);
    cluster.servers.values_mut().for_each(|server| server.applies_immediately = false);
    let leader = cluster.elect();
    cluster.propose(leader, "slow");
    let old = leader % 3 + 1;
    cluster.change(leader, Change::Replace { old: old.into(), new: voter(4) });
    assert!(!cluster.node(leader).membership().is_joint());
    cluster.isolated.extend([leader, old]);
    let next = cluster.elect();
    cluster.change(next, Change::Remove(leader.into()));
    assert_eq!(cluster.node(next).membership().voters().count(), 2);
    assert!(cluster.commands(next).is_empty());
}

#[test]
fn leader_that_steps_down_names_a_successor_that_responds() {
    // The follower is not considered unreachable yet after the shorter time.
    for (ticks, index) in [8, 40].into_iter().flat_map(|ticks| (0..4).map(move |n| (ticks, n))) {
        let (mut cluster, leader, others) = cluster_of(5);
        cluster.isolated.insert(others[index]);
        cluster.tick(ticks);
        cluster.node(leader).hand_over();
        cluster.settle();
        let mut sent = cluster.sent.iter();
        let (_, to, _) = sent.find(|(.., message)| message.kind == RaftKind::TimeoutNow).unwrap();
        assert!(cluster.servers[to].node.can_serve(), "{ticks} ticks, server {to}");
    }
}
