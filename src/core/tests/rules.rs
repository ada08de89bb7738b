//! Tests of the rules W1 to W7 for drivers of the engine, and of its error handling.

use std::sync::Arc;

use bytes::Bytes;

use super::cluster::{Cluster, Disk, Server, learner, voter};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::config::Config;
use crate::core::ChangeOutcome;
use crate::error::StopReason;
use crate::membership::{Change, ChangeOptions, Membership};
use crate::storage::{Entry, EntryKind, HardState};
use crate::transport::{RaftKind, RaftMessage};

#[test]
fn three_servers_apply_the_same_commands() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    for command in ["a", "b", "c"] {
        cluster.propose(leader, command);
    }
    cluster.tick(4);
    for id in 1..=3 {
        assert_eq!(cluster.commands(id), [b"a", b"b", b"c"], "on server {id}");
    }
}

/// W1: a single voter elects itself. Without the rule, its learners would see a term that it may
/// forget.
#[test]
fn w1_term_is_durable_before_it_is_sent() {
    let mut cluster = Cluster::of(&[voter(1), learner(2)]);
    cluster.server(1).writes_immediately = false;
    for _ in 0..100 {
        cluster.server(1).node.handle_tick();
        cluster.work();
        if cluster.node(1).is_leader() {
            break;
        }
    }
    assert!(cluster.node(1).is_leader());
    let _ = cluster.node(1).handle_proposal(EntryKind::Application, vec![Bytes::from("a")]);
    cluster.work();
    let term = cluster.node(1).term();
    assert!(cluster.sent.iter().all(|(_, _, m)| m.term < term), "{:?}", cluster.sent);
    while !cluster.server(1).writing.is_empty() {
        let out = cluster.server(1).finish_write();
        cluster.sent.extend(out.into_iter().map(|o| (1, o.to, o.message)));
        cluster.work();
    }
    assert!(cluster.sent.iter().any(|(_, to, m)| *to == 2 && m.term == term));
}

/// P24, W2: all results of one step of the engine are one batch.
#[test]
fn w2_entries_and_hard_state_are_one_write() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.tick(4);
    cluster.server(follower).writes_immediately = false;
    let (term, last) = (cluster.node(leader).term(), cluster.node(follower).last());
    let entry = Entry::application(LogId { term: term + 1, index: last.index + 1 }, b"x");
    let append = RaftMessage {
        kind: RaftKind::Append,
        term: term + 1,
        log_id: last,
        commit: last.index + 1,
        entries: vec![entry],
        ..RaftMessage::default()
    };
    let from = (1..=3).find(|id| *id != leader && *id != follower).unwrap();
    cluster.node(follower).handle_message(from, append);
    cluster.work();
    let batch = &cluster.server(follower).writing[0].batch;
    assert_eq!(batch.entries.len(), 1);
    assert_eq!(batch.hard_state.unwrap().term, term + 1);
    assert_eq!(batch.hard_state.unwrap().commit, last.index + 1);
    assert!(batch.sync);
}

/// P24, W2: a commit index that was known before an entry is written with that entry. Otherwise,
/// after a restart, the log could contain two membership changes without the commit of the first.
#[test]
fn w2_earlier_commit_index_is_written_with_the_entry() {
    let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    let mut server = Server::new(1, disk, &Config::default());
    server.node.handle_message(2, append(2, FIRST, 1));
    server.node.handle_message(2, heartbeat(2));
    server.node.handle_message(2, append(2, LogId { term: 2, index: 2 }, 2));
    let batch = server.node.take_write().unwrap().batch;
    assert_eq!(batch.entries.last().unwrap().log_id().index, 3);
    assert_eq!(batch.hard_state, Some(HardState { term: 2, vote: 0, commit: 2 }));
}

/// Returns a message of the leader of `term` with the entry after `before`.
fn append(term: u64, before: LogId, commit: u64) -> RaftMessage {
    let entry = Entry::application(LogId { term, index: before.index + 1 }, b"x");
    let (kind, entries) = (RaftKind::Append, vec![entry]);
    RaftMessage { kind, term, log_id: before, commit, entries, ..RaftMessage::default() }
}

/// Returns a heartbeat of the leader of term 2.
fn heartbeat(commit: u64) -> RaftMessage {
    RaftMessage { kind: RaftKind::Heartbeat, term: 2, commit, ..RaftMessage::default() }
}

/// Returns a server that writes at most two of these entries at once.
fn server_with_short_writes() -> Server {
    let mut limits = Limits::default();
    limits.max_write_bytes.set_max(2);
    let config = Config { limits: Arc::new(limits), ..Config::default() };
    let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    Server::new(1, disk, &config)
}

/// W2: a long write is split, and each part has the commit index that was known before the next
/// entry.
#[test]
fn w2_split_writes_contain_earlier_commit_indexes() {
    let mut server = server_with_short_writes();
    for index in 1..=5 {
        let before = LogId { term: 1 + u64::from(index > 1), index };
        server.node.handle_message(2, heartbeat(index));
        server.node.handle_message(2, append(2, before, 1));
    }
    let mut writes = Vec::new();
    while let Some(job) = server.node.take_write() {
        let last = job.batch.entries.last().unwrap().log_id().index;
        let acknowledged = job.then_send.iter().map(|outgoing| outgoing.message.log_id.index);
        let commit = job.batch.hard_state.map(|state| state.commit);
        writes.push((last, commit, acknowledged.max()));
        server.node.handle_persisted(job.number);
    }
    assert_eq!(writes, [(3, Some(3), Some(3)), (5, Some(5), Some(5)), (6, None, Some(6))]);
}

/// W3: a leader replaces entries that wait for different writes.
#[test]
fn w3_replaced_entries_are_removed_from_all_waiting_writes() {
    let mut server = server_with_short_writes();
    server.node.handle_message(2, append(2, FIRST, 1));
    for index in 2..=5 {
        server.node.handle_message(2, append(2, LogId { term: 2, index }, 1));
    }
    server.node.handle_message(3, append(3, LogId { term: 2, index: 2 }, 1));
    let (mut entries, mut acknowledged) = (Vec::new(), Vec::new());
    while let Some(job) = server.node.take_write() {
        entries.extend(job.batch.entries.iter().map(|entry| entry.log_id()));
        let sent = job.then_send.iter().map(|outgoing| (outgoing.to, outgoing.message.log_id));
        acknowledged.extend(sent.map(|(to, at)| (to, at.index)));
        server.node.handle_persisted(job.number);
    }
    assert_eq!(entries, [LogId { term: 2, index: 2 }, LogId { term: 3, index: 3 }]);
    assert_eq!(acknowledged, [(3, 3)]);
}

/// W3: entries of an old leader are being written while they are replaced, and the original entries
/// then replace these again. Without the rule, the first write makes them count as durable although
/// the disk may contain the entries in between.
#[test]
fn w3_replaced_entries_do_not_count_as_durable() {
    let members = [voter(1), voter(2), voter(3)];
    let disk = Disk::bootstrapped(&Membership::first(members));
    let mut server = Server::new(1, disk, &Config::default());
    server.writes_immediately = false;
    let base = LogId { term: 1, index: 1 };
    let append = |term: u64, entry_term: u64| RaftMessage {
        kind: RaftKind::Append,
        term,
        log_id: base,
        commit: 2,
        entries: vec![Entry::application(LogId { term: entry_term, index: 2 }, b"x")],
        ..RaftMessage::default()
    };
    let mut jobs = Vec::new();
    for (from, term, entry_term) in [(2, 2, 2), (3, 3, 3)] {
        let mut message = append(term, entry_term);
        message.commit = 1;
        server.node.handle_message(from, message);
        jobs.push(server.node.take_write().unwrap());
    }
    // The leader of term 4 sends and commits the entry of term 2 again.
    server.node.handle_message(2, append(4, 2));
    jobs.push(server.node.take_write().unwrap());
    server.node.handle_persisted(jobs[0].number);
    assert!(server.node.take_apply().is_none(), "the entry is not durable yet");
    server.node.handle_persisted(jobs[2].number);
    assert_eq!(server.node.take_apply().unwrap().last, LogId { term: 2, index: 2 });
}

/// W3: the leader that sent the replaced entry must not count it.
#[test]
fn w3_replaced_entry_is_not_acknowledged() {
    let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    let mut server = Server::new(1, disk, &Config::default());
    for (from, term) in [(2, 2), (3, 3)] {
        server.node.handle_message(from, append(term, FIRST, 1));
    }
    let job = server.node.take_write().unwrap();
    let acknowledged: Vec<_> = job.then_send.iter().map(|o| (o.to, o.message.term)).collect();
    assert_eq!(acknowledged, [(3, 3)]);
}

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

/// W5: a membership change leaves one voter, whose last entries are still being written. Without
/// the rule, it elects itself immediately and the engine panics.
#[test]
fn w5_only_voter_campaigns_after_its_log_is_durable() {
    let alone = Membership::first([voter(1), learner(2)]);
    // While a learner replaces another one, both configurations have the same single voter.
    let mut joint = Membership::first([voter(1), learner(3)]);
    joint.outgoing.insert(1.into(), voter(1));
    only_voter_waits_for_its_log(&alone);
    only_voter_waits_for_its_log(&joint);
}

fn only_voter_waits_for_its_log(membership: &Membership) {
    let mut cluster = Cluster::of(&[voter(1)]);
    let server = Server::new(1, Disk::bootstrapped(membership), &Config::default());
    cluster.servers.insert(1, server);
    cluster.server(1).writes_immediately = false;
    // The leader has demoted itself and still sends the end of its log.
    cluster.node(1).handle_message(2, append(2, FIRST, 1));
    cluster.work();
    let now = RaftMessage { kind: RaftKind::TimeoutNow, term: 2, ..RaftMessage::default() };
    cluster.node(1).handle_message(2, now);
    for _ in 0..100 {
        cluster.node(1).handle_tick();
        cluster.work();
    }
    assert_eq!(cluster.node(1).stop_reason(), None);
    assert!(!cluster.node(1).is_leader());
    cluster.server(1).writes_immediately = true;
    assert_eq!(cluster.elect(), 1);
}

/// W5: also in a joint configuration, a server's own vote can be a majority.
#[test]
fn w5_holds_while_a_learner_is_replaced() {
    let mut cluster = Cluster::of(&[voter(1), learner(2)]);
    assert_eq!(cluster.elect(), 1);
    cluster.server(1).writes_immediately = false;
    let replace = Change::Replace { old: 2.into(), new: learner(3) };
    cluster.node(1).change(&replace, ChangeOptions::default()).unwrap().unwrap();
    cluster.work();
    // The change is durable and in force. The entry that leaves the joint configuration is not.
    cluster.server(1).finish_write();
    cluster.work();
    assert!(cluster.node(1).membership().is_joint());
    let term = cluster.node(1).term() + 1;
    let heartbeat = RaftMessage { kind: RaftKind::Heartbeat, term, ..RaftMessage::default() };
    let now = RaftMessage { kind: RaftKind::TimeoutNow, term, ..RaftMessage::default() };
    cluster.node(1).handle_message(2, heartbeat);
    cluster.node(1).handle_message(2, now);
    assert_eq!(cluster.node(1).stop_reason(), None);
    assert!(!cluster.node(1).is_leader());
    cluster.server(1).writes_immediately = true;
    cluster.work();
    assert_eq!(cluster.elect(), 1);
}

/// W5: a leader that receives `TimeoutNow` with a higher term steps down and campaigns immediately.
#[test]
fn w5_holds_for_a_leader_that_receives_timeout_now() {
    let mut cluster = Cluster::of(&[voter(1), learner(2)]);
    assert_eq!(cluster.elect(), 1);
    cluster.server(1).writes_immediately = false;
    cluster
        .node(1)
        .handle_proposal(EntryKind::Application, vec![Bytes::from_static(b"a")])
        .unwrap();
    let term = cluster.node(1).term() + 1;
    let now = RaftMessage { kind: RaftKind::TimeoutNow, term, ..RaftMessage::default() };
    cluster.node(1).handle_message(2, now);
    assert_eq!(cluster.node(1).stop_reason(), None);
}

/// W5: a server requests votes only after its log is durable, so an earlier vote is invalid.
#[test]
fn w5_unrequested_vote_is_ignored() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    cluster.server(1).writes_immediately = false;
    let append = RaftMessage {
        kind: RaftKind::Append,
        term: 2,
        log_id: LogId { term: 1, index: 1 },
        commit: 1,
        entries: vec![Entry::application(LogId { term: 2, index: 2 }, b"x")],
        ..RaftMessage::default()
    };
    let now = RaftMessage { kind: RaftKind::TimeoutNow, term: 2, ..RaftMessage::default() };
    let vote = RaftMessage { kind: RaftKind::VoteResponse, term: 3, ..RaftMessage::default() };
    for message in [append, now, vote.clone()] {
        cluster.node(1).handle_message(2, message);
        cluster.work();
    }
    assert_eq!(cluster.node(1).stop_reason(), None);
    assert!(!cluster.node(1).is_leader());
    cluster.server(1).writes_immediately = true;
    cluster.work();
    cluster.node(1).handle_message(2, vote);
    assert!(cluster.node(1).is_leader());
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

    disk.entries.clear();
    let mut node = disk.start(1, &Config::default()).unwrap();
    let heartbeat =
        RaftMessage { kind: RaftKind::Heartbeat, term: 3, commit: 10, ..RaftMessage::default() };
    node.handle_message(2, heartbeat);
    assert!(
        matches!(node.stop_reason(), Some(StopReason::DataLoss(_))),
        "{:?}",
        node.stop_reason()
    );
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
    assert_eq!(cluster.node(follower).take_sends(), []);
}

#[test]
fn command_interrupted_by_a_panic_keeps_its_position() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.node(leader).engine.panic_at_next_entry();
    let position =
        cluster.node(leader).handle_proposal(EntryKind::Application, vec![Bytes::from("x")]);
    assert!(matches!(cluster.node(leader).stop_reason(), Some(StopReason::Engine(_))));
    assert!(position.is_some());
}

/// P8: pre-vote and check-quorum protect the leader.
#[test]
fn returning_server_does_not_disturb_the_leader() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let returning = leader % 3 + 1;
    cluster.isolated.insert(returning);
    cluster.tick(200);
    let term = cluster.node(leader).term();
    assert_eq!(cluster.node(returning).term(), term, "pre-votes do not change the term");
    cluster.isolated.clear();
    cluster.tick(200);
    assert!(cluster.node(leader).is_leader());
    assert_eq!(cluster.node(leader).term(), term);
}

#[test]
fn isolated_leader_steps_down() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.isolated.insert(leader);
    let ticks = Config::default().ticks().unwrap().election;
    cluster.tick(2 * ticks);
    assert!(!cluster.node(leader).is_leader());
}

/// The commit index of a new leader may be older than the last acknowledged command.
#[test]
fn new_leader_confirms_no_read_before_first_commit() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let old = cluster.elect();
    cluster.propose(old, "a");
    cluster.isolated.insert(old);
    for _ in 0..500 {
        cluster.servers.values_mut().for_each(|server| server.node.handle_tick());
        cluster.work();
        // Votes arrive, entries do not.
        let Some((from, outgoing)) = cluster.in_flight.pop_front() else { continue };
        let vote = !matches!(outgoing.message.kind, RaftKind::Append | RaftKind::AppendResponse);
        if vote && from != old && outgoing.to != old {
            cluster.node(outgoing.to).handle_message(from, outgoing.message);
        }
    }
    let new_leader = (1..=3).find(|id| *id != old && cluster.node(*id).is_leader()).unwrap();
    assert!(!cluster.node(new_leader).can_serve());
    assert!(!cluster.node(new_leader).handle_read(9, 1));
    assert!(cluster.node(new_leader).take_reads().is_empty());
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
    cluster.node(leader).handle_message(leader % 3 + 1, ack);
    cluster.work();
    assert_eq!(cluster.node(leader).commit(), committed.index);
    cluster.node(leader).flush();
    cluster.work();
    let disk = &cluster.server(leader).disk;
    assert_eq!(disk.hard_state.commit(), committed.index);
    assert_eq!(disk.entries.last().unwrap().log_id, lost);
}

/// The entry with which each cluster begins.
const FIRST: LogId = LogId { term: 1, index: 1 };
