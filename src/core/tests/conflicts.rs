//! Servers whose committed entries differ, because a majority has returned to old disk images.

use super::cluster::{Cluster, Server, voter};
use crate::common::id::{LogId, RaftId};
use crate::config::Config;
use crate::core::engine::tests::Inspection;
use crate::error::StopReason;
use crate::storage::{Entry, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

/// The server that has kept its disk.
const NEWEST: u64 = 3;

/// Returns a cluster in which two servers have lost ten commands and elected a leader, and this
/// leader. The third one is isolated.
fn after_loss(config: &Config) -> (Cluster, u64) {
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], config);
    let leader = cluster.elect();
    cluster.propose(leader, "kept");
    let images = [1, 2].map(|id| (id, cluster.server(id).disk.clone()));
    (0..10).for_each(|_| _ = cluster.propose(leader, "lost"));
    cluster.tick(4);
    cluster.isolated.insert(NEWEST);
    for (id, image) in images {
        cluster.servers.insert(id, Server::new(id, image, config));
    }
    let leader = cluster.elect();
    (cluster, leader)
}

fn append(term: u64, log_id: LogId, commit: u64, entries: &[LogId]) -> RaftMessage {
    let entries = entries.iter().map(|id| Entry::application(*id, b"x")).collect();
    RaftMessage { kind: RaftKind::Append, term, log_id, commit, entries, ..RaftMessage::default() }
}

#[test]
fn server_with_lost_commands_stops_and_is_not_counted() {
    for (commands, keep) in [(0, 100), (20, 100), (0, 0), (20, 0), (20, 5)] {
        let (mut cluster, leader) = after_loss(&Config::default());
        cluster.snapshot(NEWEST, keep);
        let before = cluster.server(NEWEST).disk.entries.clone();
        (0..commands).for_each(|_| _ = cluster.propose(leader, "new"));
        cluster.isolated.clear();
        cluster.tick(20);
        let reason = cluster.node(NEWEST).stop_reason().cloned();
        let Some(StopReason::DataLoss(text)) = reason else { panic!("{commands} {keep}") };
        assert!(text.contains("has commands that the others have lost"), "{text}");
        assert_eq!(cluster.node(leader).progress(RaftId(NEWEST)).unwrap().matched, 0);
        assert_eq!(cluster.server(NEWEST).disk.entries, before);
    }
}

/// The image is as long as the leader's log, but ends with an entry that was never committed.
#[test]
fn heartbeat_commits_no_replaced_entry_of_an_image() {
    let config = Config::default();
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let old = cluster.elect();
    cluster.tick(4);
    cluster.isolated.insert(old);
    cluster.propose(old, "replaced");
    let image = cluster.server(old).disk.clone();
    let commit = cluster.node(old).commit();

    cluster.tick(100);
    cluster.isolated.clear();
    cluster.tick(20);
    assert_eq!(cluster.node(old).commit(), commit + 1);

    cluster.servers.insert(old, Server::new(old, image, &config));
    cluster.tick(4);
    assert!(matches!(cluster.node(old).stop_reason(), Some(StopReason::DataLoss(_))));
}

/// The leader's log begins after the first conflict, and its snapshot is beyond the other log.
#[test]
fn lost_commands_are_not_replaced_by_a_snapshot() {
    let (mut cluster, first) = after_loss(&Config::default());
    (0..20).for_each(|_| _ = cluster.propose(first, "new"));
    let leader = 3 - first;
    cluster.node(first).handle_transfer(RaftId(leader));
    cluster.tick(4);
    assert!(cluster.node(leader).can_serve());
    cluster.snapshot(leader, 15);
    cluster.isolated.clear();
    cluster.tick(20);
    assert!(matches!(cluster.node(NEWEST).stop_reason(), Some(StopReason::DataLoss(_))));
}

/// The follower responds like this to entries before the conflict, or those that it has compacted.
#[test]
fn acknowledgement_of_another_entry_commits_nothing() {
    for commands in [1, 20] {
        let (mut cluster, leader) = after_loss(&Config::default());
        let (term, commit) = (cluster.node(leader).term(), cluster.node(leader).commit());
        cluster.isolated.insert(3 - leader);
        (0..commands).for_each(|_| _ = cluster.propose(leader, "new"));
        let harmless = append(term, LogId { term: 1, index: 1 }, commit, &[]);
        cluster.node(NEWEST).handle_message(RaftId(leader), harmless);
        cluster.isolated.remove(&NEWEST);
        cluster.settle();
        let mut sent = cluster.sent.iter().rev();
        let (.., response) = sent.find(|(from, ..)| *from == NEWEST).unwrap();
        assert!(response.kind == RaftKind::AppendResponse && !response.reject);
        assert_eq!(cluster.node(leader).progress(RaftId(NEWEST)).unwrap().matched, 0);
        assert_eq!(cluster.node(leader).commit(), commit);
    }
}

#[test]
fn conflict_is_ignored_until_the_leader_has_committed_it() {
    let (mut cluster, leader) = after_loss(&Config::default());
    let node = cluster.node(NEWEST);
    let (old, new) = (node.last().term, node.term() + 1);
    let id = |term, index| LogId { term, index };
    let inspect = |mut message| node.engine.inspection(leader, &mut message);
    let is_loss = |inspection| matches!(inspection, Inspection::DataLoss(..));
    let entries = [id(old, 4), id(new, 5)];
    assert_eq!(inspect(append(new, id(old, 3), 4, &entries)), Inspection::UncommittedConflict(5));
    assert!(is_loss(inspect(append(new, id(old, 3), 5, &entries))), "an entry in the message");
    assert_eq!(inspect(append(new, id(new, 5), 4, &[])), Inspection::UncommittedConflict(5));
    assert!(is_loss(inspect(append(new, id(new, 5), 5, &[]))), "the entry before the message");
    let system = node.membership().encode();
    let snapshot = Some(SnapshotMeta { log_id: id(new, 5), system, size_bytes: 0 });
    let header =
        RaftMessage { kind: RaftKind::Snapshot, term: new, snapshot, ..Default::default() };
    assert!(is_loss(inspect(header)), "the last entry of a snapshot");
    assert_eq!(inspect(append(1, id(1, 5), 5, &[])), Inspection::Valid, "an earlier term");
}

#[test]
fn late_copy_after_a_compaction_is_no_conflict() {
    let (mut cluster, leader) = after_loss(&Config::default());
    let is_append = |(_, to, message): &&(u64, u64, RaftMessage)| {
        *to == NEWEST && message.kind == RaftKind::Append
    };
    let term = cluster.servers[&NEWEST].node.last().term;
    let appends = cluster.sent.iter().filter(is_append).filter(|(.., sent)| sent.term == term);
    let copies: Vec<RaftMessage> = appends.map(|(.., message)| message.clone()).collect();
    cluster.snapshot(NEWEST, 0);
    let node = cluster.node(NEWEST);
    assert!(!copies.is_empty());
    for copy in copies {
        let mut copy = RaftMessage { term: node.term(), ..copy };
        assert_eq!(node.engine.inspection(leader, &mut copy), Inspection::Valid);
    }
}
