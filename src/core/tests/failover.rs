//! Tests of elections before the timeout.

use super::cluster::{Cluster, voter};
use crate::common::id::RaftId;
use crate::config::Config;
use crate::transport::RaftKind;

/// Returns voters of which 1 leads in term 2.
fn cluster(voters: u64, config: &Config) -> Cluster {
    let mut cluster = Cluster::with(&Vec::from_iter((1..=voters).map(voter)), config);
    // With leases, servers do not vote directly after their start.
    cluster.isolated = (1..=voters).collect();
    cluster.tick(20);
    cluster.isolated.clear();
    cluster.campaign(1, true);
    cluster.sent.clear();
    cluster
}

impl Cluster {
    fn suspect(&mut self, voters: &[u64]) {
        for id in voters {
            self.node(*id).handle_gone(RaftId(1));
        }
        self.settle();
    }

    fn candidates(&self) -> Vec<u64> {
        let requests = self.sent.iter().filter(|(.., sent)| sent.kind == RaftKind::PreVote);
        let mut candidates = Vec::from_iter(requests.map(|(from, ..)| *from));
        candidates.dedup();
        candidates
    }
}

#[test]
fn only_the_voter_with_the_longest_log_campaigns_and_needs_no_tick() {
    for longest in 2..=5 {
        let mut cluster = cluster(5, &Config::default());
        cluster.isolated = (2..=5).filter(|id| *id != longest).collect();
        cluster.propose(1, "a");
        cluster.isolated = [1].into();
        cluster.suspect(&[2, 3, 4, 5]);
        assert_eq!(cluster.candidates(), [longest]);
        assert!(cluster.node(longest).can_serve());
        assert!(cluster.sent.iter().all(|(.., sent)| sent.context.is_empty()), "no transfer");
    }
}

#[test]
fn minority_with_evidence_keeps_its_leader() {
    let mut cluster = cluster(5, &Config::default());
    cluster.isolated.insert(1);
    cluster.suspect(&[4, 5]);
    cluster.tick(19);
    assert_eq!((cluster.candidates(), cluster.node(5).leader()), (vec![], Some(RaftId(1))));
}

#[test]
fn any_message_of_the_leader_cancels_the_evidence() {
    let refutations: [fn(&mut Cluster); 2] = [
        |it| it.tick(2),
        |it| {
            for id in 2..=3 {
                it.node(id).handle_heard(RaftId(1));
            }
        },
    ];
    for refute in refutations {
        let mut cluster = cluster(3, &Config::default());
        cluster.suspect(&[2]);
        refute(&mut cluster);
        cluster.suspect(&[3]);
        cluster.tick(50);
        assert!(cluster.candidates().is_empty());
    }
}

#[test]
fn bare_quorum_waits_two_ticks_for_a_better_candidate() {
    let mut cluster = cluster(5, &Config::default());
    cluster.isolated = [1, 5].into();
    cluster.suspect(&[2, 3, 4]);
    cluster.tick(1);
    assert!(cluster.candidates().is_empty());
    cluster.tick(1);
    assert!(cluster.node(4).can_serve());
}

#[test]
fn next_voter_takes_its_turn_if_the_first_one_has_a_stalled_disk() {
    let mut cluster = cluster(5, &Config::default());
    cluster.server(5).writes_immediately = false;
    cluster.propose(1, "a");
    cluster.isolated.insert(1);
    cluster.suspect(&[2, 3, 4, 5]);
    cluster.tick(4);
    assert_eq!(cluster.candidates(), [4]);
    assert!(cluster.node(4).can_serve());
}

#[test]
fn voters_wait_for_the_slow_fsync_of_their_candidate() {
    let mut cluster = cluster(5, &Config::default());
    cluster.server(5).writes_immediately = false;
    cluster.isolated.insert(1);
    cluster.suspect(&[2, 3, 4, 5]);
    cluster.tick(19);
    assert_eq!(cluster.candidates(), [5]);
}

#[test]
fn late_message_of_the_leader_does_not_undo_a_granted_pre_vote() {
    let mut cluster = cluster(3, &Config::default());
    cluster.server(3).writes_immediately = false;
    cluster.isolated.insert(1);
    cluster.suspect(&[2, 3]);
    cluster.node(2).handle_heard(RaftId(1));
    cluster.server(3).writes_immediately = true;
    cluster.settle();
    assert!(cluster.node(3).can_serve());
}

#[test]
fn promise_of_one_voter_delays_the_election() {
    for unbound in [2, 3] {
        let mut cluster = cluster(3, &Config { lease_reads: true, ..Config::default() });
        cluster.isolated.insert(unbound);
        cluster.node(1).handle_read(1, 1);
        cluster.settle();
        cluster.isolated = [1].into();
        cluster.suspect(&[2, 3]);
        cluster.tick(19);
        assert!(cluster.candidates().is_empty());
        cluster.tick(1);
        assert_eq!(cluster.node(2).term(), 3);
    }
}

#[test]
fn restarted_servers_campaign_early_only_if_all_voters_respond() {
    let mut cluster = cluster(3, &Config::default());
    cluster.isolated.insert(3);
    for id in 1..=3 {
        cluster.crash(id);
        cluster.node(id).handle_restart();
    }
    cluster.tick(19);
    assert!(cluster.candidates().is_empty());
    cluster.isolated.clear();
    cluster.settle();
    assert!(cluster.node(3).can_serve());
}

#[test]
fn restart_is_evidence_only_for_the_leader() {
    for (restarted, term) in [(1, 3), (2, 2), (3, 2)] {
        let mut cluster = cluster(3, &Config::default());
        cluster.crash(restarted);
        cluster.node(restarted).handle_restart();
        cluster.settle();
        assert_eq!(cluster.node(2).term(), term);
    }
}

#[test]
fn restart_of_a_follower_does_not_complete_a_quorum() {
    let mut cluster = cluster(3, &Config::default());
    cluster.suspect(&[3]);
    cluster.crash(2);
    cluster.node(2).handle_restart();
    cluster.settle();
    assert!(cluster.candidates().is_empty());
}

#[test]
fn election_continues_at_once_if_the_evidence_returns_after_a_late_message() {
    let mut cluster = cluster(3, &Config::default());
    cluster.isolated.insert(1);
    for id in 2..=3 {
        cluster.node(id).handle_gone(RaftId(1));
    }
    cluster.work();
    cluster.node(2).handle_heard(RaftId(1));
    cluster.settle();
    assert_eq!((cluster.candidates(), cluster.node(3).term()), (vec![3], 2));
    cluster.suspect(&[2]);
    assert!(cluster.node(3).can_serve());
}

#[test]
fn crossing_pre_votes_do_not_split_the_vote() {
    let mut cluster = cluster(3, &Config::default());
    cluster.isolated.insert(1);
    for id in 2..=3 {
        cluster.node(id).handle_gone(RaftId(1));
    }
    cluster.work();
    for _ in 0..4 {
        cluster.node(2).handle_tick();
    }
    cluster.settle();
    assert_eq!(cluster.candidates(), [3, 2]);
    assert!(cluster.node(3).can_serve());
}

#[test]
fn last_start_causes_the_election_despite_earlier_pre_votes_and_unequal_terms() {
    let mut cluster = cluster(5, &Config::default());
    cluster.isolated = [3, 4, 5].into();
    for id in 1..=5 {
        cluster.server(id).disk.hard_state.term += u64::from(id <= 2);
        cluster.crash(id);
        cluster.node(id).handle_restart();
    }
    cluster.tick(100);
    for id in std::mem::take(&mut cluster.isolated) {
        cluster.crash(id);
        cluster.node(id).handle_restart();
    }
    cluster.settle();
    assert!(cluster.node(2).can_serve());
}

#[test]
fn voters_take_turns_after_one_full_timeout() {
    for (longest, fast_elections) in [(2, true), (3, false), (4, true), (5, false)] {
        let mut cluster = cluster(5, &Config { fast_elections, ..Config::default() });
        cluster.isolated = (2..=5).filter(|id| *id != longest).collect();
        cluster.propose(1, "a");
        cluster.isolated = [1].into();
        cluster.tick(20);
        assert!(cluster.candidates().is_empty());

        cluster.tick(1);
        assert_eq!(cluster.candidates(), [longest]);
        assert!(cluster.node(longest).can_serve());
    }
}

#[test]
fn turn_does_not_wait_for_a_voter_that_announces_no_timeout() {
    let mut cluster = cluster(3, &Config::default());
    cluster.isolated.insert(1);
    cluster.tick(20);

    // Server 3 gets no ticks, so it only responds, and announces no timeout.
    for _ in 0..3 {
        cluster.node(2).handle_tick();
        cluster.settle();
    }
    assert!(cluster.node(2).can_serve());
}

#[test]
fn evidence_of_a_vanished_machine_expires_unlike_a_refusal() {
    let mut cluster = cluster(3, &Config::default());
    cluster.isolated = [1, 2, 3].into();
    cluster.node(3).handle_gone(RaftId(1));
    for id in 2..=3 {
        cluster.node(id).handle_vanished(RaftId(1));
    }
    cluster.tick(9);
    assert!(cluster.node(2).has_vacancy());

    cluster.tick(1);
    assert!(!cluster.node(2).has_vacancy() && cluster.node(3).has_vacancy());
}
