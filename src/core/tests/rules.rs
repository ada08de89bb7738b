//! Tests of the rules W1 to W7 for drivers of the engine, and of its error handling.

use bytes::Bytes;

use super::cluster::{Cluster, Disk, learner, voter};
use crate::common::id::{LogId, RaftId};
use crate::config::Config;
use crate::core::ChangeOutcome;
use crate::error::StopReason;
use crate::membership::{Change, ChangeOptions, Membership};
use crate::storage::{Entry, EntryKind, HardState};
use crate::transport::{RaftKind, RaftMessage};

/// W4: when a response to a vote arrives, the write of that vote must have been reported. The
/// engine requires this.
#[test]
fn w4_write_is_reported_before_messages_are_sent() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.propose(leader, "a");
    cluster.isolated.insert(leader);
    for server in cluster.servers.values_mut() {
        server.writes_immediately = false;
    }
    let new_leader = (1..=3).find(|id| *id != leader).unwrap();
    for _ in 0..400 {
        cluster.servers.values_mut().for_each(|server| server.node.handle_tick());
        cluster.settle();
        for id in 1..=3 {
            // The write is reported first, then the messages that waited for it are sent.
            for outgoing in cluster.server(id).finish_write() {
                cluster.in_flight.push_back((id, outgoing));
            }
        }
        cluster.settle();
    }
    assert!((1..=3).filter(|id| *id != leader).any(|id| cluster.node(id).is_leader()));
    assert_eq!(cluster.node(new_leader).stop_reason(), None);
}

/// P26, W7: a server that has lost acknowledged entries detects it and stops with an error.
#[test]
fn w7_lost_entries_are_detected() {
    let members = [voter(1), voter(2), voter(3)];
    let mut disk = Disk::bootstrapped(&Membership::first(members));
    disk.hard_state = HardState { term: 5, vote: 0, commit: 9 };
    let error = disk.start(1, &Config::default()).err().unwrap();
    assert!(error.contains("committed"), "{error}");
    disk.hard_state = HardState { term: 1, vote: 0, commit: 1 };
    disk.entries = vec![Entry::application(LogId { term: 4, index: 2 }, b"x")];
    let error = disk.start(1, &Config::default()).err().unwrap();
    assert!(error.contains("term"), "{error}");
}

#[test]
fn diverged_state_machine_is_detected() {
    let mut disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    let entry = |term, index| Entry::application(LogId { term, index }, b"x");
    disk.entries = vec![entry(2, 2), entry(2, 3), entry(4, 4)];
    disk.hard_state = HardState { term: 4, vote: 0, commit: 1 };
    let start = |term, index| disk.start_at(1, &Config::default(), LogId { term, index });
    let node = start(2, 3).unwrap();
    assert_eq!(node.commit(), 3, "applied entries are committed");
    for (term, index, words) in [(1, 3, "different entry"), (4, 5, "ends"), (0, 0, "begins")] {
        let error = start(term, index).err().unwrap();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn engine_panic_stops_the_node_only() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.propose(leader, "a");
    let follower = leader % 3 + 1;
    cluster.tick(4);
    std::panic::set_hook(Box::new(|_| {}));
    cluster.node(follower).engine.panic_now();
    let _ = std::panic::take_hook();
    assert!(matches!(cluster.node(follower).stop_reason(), Some(StopReason::Engine(_))));
    cluster.tick(10);
    assert_eq!(std::mem::take(&mut cluster.node(follower).output().messages), []);
}

#[test]
fn command_interrupted_by_a_panic_keeps_its_position() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.node(leader).engine.panic_at_next_entry();
    let position =
        cluster.node(leader).handle_entries(EntryKind::Application, vec![Bytes::from("x")]);
    assert!(matches!(cluster.node(leader).stop_reason(), Some(StopReason::Engine(_))));
    assert!(position.is_some());
}

#[test]
fn change_replaced_by_another_leader_is_superseded() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.isolated.insert(leader);
    cluster.node(leader).change(&Change::Add(learner(4)), ChangeOptions::default()).unwrap();
    cluster.settle();
    let new_leader = cluster.elect();
    cluster.propose(new_leader, "a");
    cluster.isolated.clear();
    cluster.tick(20);
    let outcome = cluster.server(leader).changes.pop();
    assert!(matches!(outcome, Some(ChangeOutcome::Superseded)), "{outcome:?}");
    assert_eq!(cluster.node(leader).membership().members().count(), 3);
}

/// A restarted server applies everything up to the commit index that it has stored.
#[test]
fn clean_shutdown_stores_only_committed_entries_as_committed() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.isolated.insert(leader);
    let committed = cluster.propose(leader, "committed");
    let lost = cluster.propose(leader, "lost");
    let (term, log_id) = (committed.term, LogId { term: 0, index: committed.index });
    let ack = RaftMessage { kind: RaftKind::AppendResponse, term, log_id, ..Default::default() };
    cluster.node(leader).handle_message(RaftId(leader % 3 + 1), ack);
    cluster.work();
    assert_eq!(cluster.node(leader).commit(), committed.index);
    cluster.node(leader).flush();
    cluster.work();
    let disk = &cluster.server(leader).disk;
    assert_eq!(disk.hard_state.commit(), committed.index);
    assert_eq!(disk.entries.last().unwrap().log_id, lost);
}
