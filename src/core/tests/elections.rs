//! Tests of elections and leadership transfers, including defects of other implementations.

use super::cluster::{Cluster, Disk, Server, learner, voter};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::common::position::EntryIndex;
use crate::config::Config;
use crate::membership::{Change, Membership};
use crate::results::status::RaftRole;
use crate::storage::{Entry, EntryKind};
use crate::transport::{RaftKind, RaftMessage};

/// Election timeout in ticks.
const TIMEOUT: usize = 20;

fn three() -> Cluster {
    Cluster::of(&[voter(1), voter(2), voter(3)])
}

fn message(kind: RaftKind, term: u64) -> RaftMessage {
    RaftMessage { kind, term, ..RaftMessage::default() }
}

/// Returns a cluster whose leader has started a transfer. The target has not received `TimeoutNow`.
fn start_transfer() -> (Cluster, u64, u64) {
    let mut cluster = three();
    let leader = cluster.elect();
    let target = leader % 3 + 1;
    cluster.node(leader).handle_transfer(target);
    cluster.node(leader).take_sends();
    (cluster, leader, target)
}

/// P2: the server would otherwise reject all commands when it leads again.
#[test]
fn transfer_ends_with_the_leadership() {
    let (mut cluster, leader, target) = start_transfer();
    assert!(!cluster.node(leader).can_propose());
    // Another server becomes the leader.
    let term = cluster.node(leader).term() + 1;
    cluster.node(leader).handle_message(target, message(RaftKind::Heartbeat, term));
    assert_eq!(cluster.node(leader).role(), RaftRole::Follower);
    cluster.node(leader).handle_message(target, message(RaftKind::TimeoutNow, term));
    cluster.settle();
    assert!(cluster.node(leader).can_serve());
    cluster.propose(leader, "a");
    assert_eq!(cluster.commands(leader), [b"a"]);
}

/// `TimeoutNow` may be lost, or arrive while the target has a committed membership change to apply.
#[test]
fn leader_resends_timeout_now_during_transfer() {
    let (mut cluster, _, target) = start_transfer();
    assert!(!cluster.node(target).is_leader());
    cluster.tick(1);
    assert!(cluster.node(target).is_leader());
}

/// P6.
#[test]
fn lagging_server_votes_for_a_current_one() {
    let mut cluster = three();
    let leader = cluster.elect();
    let (target, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.isolated.insert(behind);
    cluster.propose(leader, "a");
    cluster.isolated = [leader].into();
    assert_eq!(cluster.elect(), target);
    cluster.propose(target, "b");
    assert_eq!(cluster.commands(behind), [b"a", b"b"]);
}

/// P7.
#[test]
fn pre_vote_requests_do_not_delay_an_election() {
    let ticks_until_it_campaigns = |request_log_id: Option<LogId>| {
        let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
        let mut server = Server::new(1, disk, &Config::default());
        for ticks in 1..3 * TIMEOUT {
            server.node.handle_tick();
            if server.node.role() == RaftRole::Candidate {
                return ticks;
            }
            if let Some(log_id) = request_log_id {
                let request = RaftMessage { log_id, ..message(RaftKind::PreVote, 2) };
                server.node.handle_message(2, request);
            }
        }
        panic!("the server does not campaign");
    };
    let undisturbed = ticks_until_it_campaigns(None);
    for granted in [true, false] {
        let index = u64::from(granted);
        let ticks = ticks_until_it_campaigns(Some(LogId { term: index, index }));
        assert_eq!(ticks, undisturbed, "granted: {granted}");
    }
}

/// P8.
#[test]
fn uninformed_removed_server_deposes_no_leader() {
    let mut cluster = three();
    let leader = cluster.elect();
    let removed = leader % 3 + 1;
    cluster.isolated.insert(removed);
    cluster.change(leader, Change::Remove(removed.into()));
    cluster.tick(3 * TIMEOUT);
    cluster.isolated.clear();
    let term = cluster.node(leader).term();
    cluster.tick(20 * TIMEOUT);
    assert!(
        cluster.sent.iter().any(|(from, _, m)| *from == removed && m.kind == RaftKind::PreVote)
    );
    assert_eq!((cluster.node(leader).is_leader(), cluster.node(leader).term()), (true, term));
}

/// P9.
#[test]
fn learner_with_the_longest_log_never_campaigns() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), learner(3)]);
    let leader = cluster.elect();
    cluster.isolated.insert(leader % 2 + 1);
    cluster.propose(leader, "a");
    assert!(cluster.node(3).last() > cluster.node(leader % 2 + 1).last());
    cluster.node(leader).handle_transfer(3);
    assert_eq!(cluster.node(leader).transfer_target(), None);
    cluster.isolated.insert(leader);
    let term = cluster.node(3).term();
    cluster.node(3).handle_message(leader, message(RaftKind::TimeoutNow, term));
    cluster.tick(20 * TIMEOUT);
    assert_eq!((cluster.node(3).role(), cluster.node(3).term()), (RaftRole::Follower, term));
}

/// Promotes learner 3 while it is isolated. Returns the leader.
fn promote_isolated_learner(cluster: &mut Cluster) -> u64 {
    let leader = cluster.elect();
    cluster.tick(4);
    cluster.isolated.insert(3);
    cluster.change(leader, Change::Promote(3.into()));
    assert_eq!(cluster.node(leader).membership().voters().count(), 3);
    assert_eq!(cluster.node(3).membership().voters().count(), 2);
    leader
}

/// P10.
#[test]
fn uninformed_new_voter_grants_votes() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), learner(3)]);
    let leader = promote_isolated_learner(&mut cluster);
    cluster.isolated = [leader].into();
    assert_eq!(cluster.elect(), leader % 2 + 1);
    cluster.tick(2);
    assert_eq!(cluster.node(3).membership().voters().count(), 3);
}

/// P11. `tests/api/leadership.rs` checks the result that the caller gets.
#[test]
fn transfer_to_uninformed_new_voter_times_out() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), learner(3)]);
    let leader = promote_isolated_learner(&mut cluster);
    let term = cluster.node(3).term();
    cluster.node(leader).handle_transfer(3);
    assert_eq!(cluster.node(leader).transfer_target(), Some(3));
    cluster.node(3).handle_message(leader, message(RaftKind::TimeoutNow, term));
    assert_eq!((cluster.node(3).role(), cluster.node(3).term()), (RaftRole::Follower, term));
    cluster.tick(TIMEOUT);
    assert_eq!(cluster.node(leader).transfer_target(), None);
    cluster.propose(leader, "a");
    assert_eq!(cluster.commands(leader), [b"a"]);
    // After server 3 has learned that it is a voter, a transfer succeeds.
    cluster.isolated.clear();
    cluster.tick(4);
    cluster.node(leader).handle_transfer(3);
    cluster.settle();
    assert!(cluster.node(3).is_leader());
}

/// A server that rejected an earlier campaign may grant its vote in this one.
#[test]
fn late_rejection_updates_commit_and_costs_no_vote() {
    let mut disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    let entry = |index| Entry::application(LogId { term: 1, index }, b"x");
    disk.entries = (2..=3).map(entry).collect();
    disk.hard_state.term = 5;
    let mut server = Server::new(1, disk, &Config::default());
    while server.node.role() != RaftRole::Candidate {
        server.node.handle_tick();
    }
    let rejection =
        |kind, commit| RaftMessage { reject: true, commit, commit_term: 1, ..message(kind, 3) };
    for (kind, commit) in [(RaftKind::PreVoteResponse, 2), (RaftKind::VoteResponse, 3)] {
        server.node.handle_message(2, rejection(kind, commit));
        assert_eq!((server.node.role(), server.node.commit()), (RaftRole::Candidate, commit));
        // A commit index that is not in the log has no effect.
        for commit_term in [0, 1] {
            server.node.handle_message(3, RaftMessage { commit_term, ..rejection(kind, 9) });
        }
        server.node.handle_message(2, message(kind, 6));
        assert_eq!((server.node.stop_reason(), server.node.commit()), (None, commit));
    }
    assert!(server.node.is_leader());
}

#[test]
fn pre_vote_for_an_earlier_campaign_is_not_counted() {
    let mut disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    disk.hard_state.term = 5;
    let mut server = Server::new(1, disk, &Config::default());
    while server.node.role() != RaftRole::Candidate {
        server.node.handle_tick();
    }
    for term in [5, 6] {
        server.node.handle_message(2, message(RaftKind::PreVoteResponse, term));
        assert_eq!(server.node.term(), term);
    }
}

/// The candidate has requested votes from members of the old configuration.
#[test]
fn membership_change_restarts_a_campaign() {
    let membership = Membership::first([voter(1), voter(2), voter(3)]);
    let mut disk = Disk::bootstrapped(&membership);
    let change = membership.plan(&Change::Remove(3.into())).unwrap().unwrap();
    let entry = Entry::application(LogId { term: 1, index: 2 }, b"");
    disk.entries = vec![Entry { kind: EntryKind::Change, data: change.encode(), ..entry }];
    disk.hard_state.term = 5;
    let mut server = Server::new(1, disk, &Config::default());
    while server.node.role() != RaftRole::Candidate {
        server.node.handle_tick();
    }
    let reject = RaftMessage { reject: true, ..message(RaftKind::PreVoteResponse, 3) };
    server.node.handle_message(3, RaftMessage { commit: 2, commit_term: 1, ..reject });
    assert_eq!(server.node.membership().voters().count(), 2);
    assert_eq!((server.node.role(), server.node.term()), (RaftRole::Follower, 5));
}

/// P44.
#[test]
fn follower_restarts_do_not_disturb_the_leader() {
    let mut cluster = three();
    let leader = cluster.elect();
    let term = cluster.node(leader).term();
    for _ in 0..3 {
        for follower in (1..=3).filter(|id| *id != leader) {
            cluster.crash(follower);
            cluster.tick(5);
            cluster.propose(leader, "a");
        }
    }
    cluster.tick(3 * TIMEOUT);
    assert_eq!((cluster.node(leader).is_leader(), cluster.node(leader).term()), (true, term));
}

/// P31: the engine looks for membership changes in all unapplied entries. P33: unapplied entries
/// are passed to the state machine in pieces.
#[test]
fn unapplied_backlog_is_not_read_at_once() {
    let mut disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    let max = Limits::default().max_apply_entries.max() as u64;
    let count = 3 * max;
    let entry = |index| Entry::application(LogId { term: 1, index }, b"a long command");
    disk.entries = (2..2 + count).map(entry).collect();
    disk.hard_state.commit = 1 + count;
    let mut server = Server::new(1, disk, &Config::default());
    for _ in 0..2 * TIMEOUT {
        server.node.handle_tick();
    }
    assert_eq!((server.node.role(), server.node.stop_reason()), (RaftRole::Candidate, None));
    assert!(server.node.take_fetches().is_empty());
    assert_eq!(server.node.cached_bytes(), 0);
    for piece in 0..3 {
        let from = 2 + piece * max;
        let job = server.node.take_apply().unwrap();
        assert_eq!(job.missing, EntryIndex(from)..EntryIndex(from + max));
        server.node.handle_applied(job.last);
    }
}
