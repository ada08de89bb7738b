//! Tests of the promises on which lease reads depend.

use std::time::Duration;

use super::cluster::{Cluster, voter};
use crate::common::id::RaftId;
use crate::config::Config;
use crate::membership::Change;

fn cluster() -> Cluster {
    let config = Config { lease_reads: true, ..Config::default() };
    Cluster::with(&[voter(1), voter(2), voter(3)], &config)
}

#[test]
fn majority_grants_a_lease_until_a_transfer() {
    let mut cluster = cluster();
    let leader = cluster.elect();
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.isolated = followers.into();
    cluster.node(leader).handle_read(1, 7);
    cluster.settle();
    assert_eq!(cluster.node(leader).output().lease.take(), None);

    cluster.isolated = [followers[0]].into();
    cluster.node(leader).handle_read(1, 8);
    cluster.settle();
    let lease = cluster.node(leader).output().lease.take().unwrap();
    // The election timeout is 20 ticks of 50 ms. Three ticks may be shorter.
    assert_eq!((lease.round, lease.promise), (8, Duration::from_millis(850)));
    assert!(cluster.node(leader).may_use_lease());

    cluster.isolated.clear();
    cluster.change(leader, Change::Demote(followers[0].into()));
    assert_ne!(cluster.node(leader).membership().index(), lease.membership);

    cluster.isolated.insert(followers[1]);
    cluster.node(leader).handle_transfer(RaftId(followers[1]));
    cluster.tick(25);
    assert!(!cluster.node(leader).may_use_lease());
}
