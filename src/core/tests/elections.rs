//! Tests of elections and leadership transfers, including defects of other implementations.

use super::cluster::{Cluster, Disk, Server, voter};
use crate::common::id::{LogId, RaftId};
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
                server.node.handle_message(RaftId(2), request);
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
    server.node.handle_message(RaftId(3), RaftMessage { commit: 2, commit_term: 1, ..reject });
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
    assert!(server.node.output().fetches.is_empty());
    assert_eq!(server.node.cached_bytes(), 0);
    for piece in 0..3 {
        let from = 2 + piece * max;
        let job = server.node.take_apply().unwrap();
        assert_eq!(job.missing, EntryIndex(from)..EntryIndex(from + max));
        server.node.handle_applied(job.last);
    }
}
