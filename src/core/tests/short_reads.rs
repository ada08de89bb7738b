//! Tests of the reads that the request of a follower confirms.

use super::cluster::{Cluster, learner, voter};
use crate::common::id::RaftId;
use crate::membership::Change;
use crate::transport::health::Report;

/// Returns voters of which 1 leads in term 2, and the learner 9.
fn cluster(voters: u64) -> Cluster {
    let mut cluster = Cluster::of(&Vec::from_iter((1..=voters).map(voter).chain([learner(9)])));
    cluster.campaign(1, true);
    for id in [2, 9] {
        cluster.node(1).observe().handle_report(RaftId(id), Report::default());
    }
    cluster
}

#[test]
fn follower_and_leader_must_be_a_quorum_in_one_term() {
    for voters in 1..=5 {
        let mut cluster = cluster(voters);
        let leader = cluster.node(1);
        assert_eq!(
            leader.short_read(RaftId(2), 2),
            matches!(voters, 2 | 3).then(|| leader.commit())
        );
        for (follower, term) in [(2, 1), (2, 3), (9, 2)] {
            assert_eq!(leader.short_read(RaftId(follower), term), None);
        }
    }
}

#[test]
fn follower_without_a_health_report_needs_a_round() {
    let mut cluster = cluster(3);
    let leader = cluster.node(1);
    assert_eq!(leader.short_read(RaftId(3), 2), None);

    leader.observe().handle_report(RaftId(3), Report::default());
    assert_eq!(leader.short_read(RaftId(3), 2), Some(leader.commit()));
}

#[test]
fn transfers_and_pending_changes_need_a_round() {
    let obstacles: [fn(&mut Cluster); 2] =
        [|it| it.node(1).handle_transfer(RaftId(3)), |it| it.change(1, Change::Remove(9.into()))];
    for obstacle in obstacles {
        let mut cluster = cluster(3);
        cluster.isolated.insert(1);
        obstacle(&mut cluster);
        assert_eq!(cluster.node(1).short_read(RaftId(2), 2), None);
    }
}
