//! Tests of the checks on received messages. Each invalid message would cause a panic of the engine
//! or wrong state.

use bytes::Bytes;

use super::cluster::{Cluster, learner, voter};
use crate::common::id::{LogId, NodeId};
use crate::core::engine::tests::Inspection;
use crate::membership::{Change, Member, Membership};
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

fn running_cluster() -> (Cluster, u64) {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    cluster.propose(leader, "a");
    cluster.tick(4);
    (cluster, leader)
}

fn inspect(mut message: RaftMessage) -> Inspection {
    let (mut cluster, leader) = running_cluster();
    let node = cluster.node(leader % 3 + 1);
    node.engine.inspection(leader, &mut message)
}

fn append(entries: Vec<Entry>) -> RaftMessage {
    let log_id = LogId { term: 1, index: 1 };
    RaftMessage { kind: RaftKind::Append, term: 9, log_id, entries, ..RaftMessage::default() }
}

fn entry(term: u64, index: u64) -> Entry {
    Entry::application(LogId { term, index }, b"x")
}

#[test]
fn inconsistent_append_is_malformed() {
    assert_eq!(inspect(append(vec![entry(2, 2), entry(2, 3), entry(3, 4)])), Inspection::Valid);
    assert_eq!(inspect(append(vec![entry(2, 3)])), Inspection::Malformed, "a gap");
    assert_eq!(
        inspect(append(vec![entry(2, 2), entry(2, 2)])),
        Inspection::Malformed,
        "a duplicate"
    );
    assert_eq!(
        inspect(append(vec![entry(3, 2), entry(2, 3)])),
        Inspection::Malformed,
        "terms decrease"
    );
    assert_eq!(inspect(append(vec![entry(10, 2)])), Inspection::Malformed, "a future term");
    let mut message = append(vec![]);
    message.log_id = LogId { term: 1, index: 0 };
    assert_eq!(inspect(message.clone()), Inspection::Malformed, "the first entry");
    message.log_id = LogId { term: 0, index: 1 };
    assert_eq!(inspect(message.clone()), Inspection::Malformed, "no previous term");
    message.log_id = LogId { term: 10, index: 4 };
    assert_eq!(inspect(message), Inspection::Malformed, "a future term");
}

#[test]
fn message_without_term_is_malformed() {
    let vote = RaftMessage { kind: RaftKind::Vote, ..RaftMessage::default() };
    assert_eq!(inspect(RaftMessage { term: 1, ..vote.clone() }), Inspection::Valid);
    assert_eq!(inspect(vote), Inspection::Malformed);
}

#[test]
fn unreadable_entry_is_malformed() {
    let inspect_entry = |kind, data: Bytes| {
        let entry = Entry { kind, data, ..entry(2, 2) };
        inspect(append(vec![entry]))
    };
    let record = |change: &Change| {
        let membership = Membership::first([voter(1), voter(2), voter(3)]);
        membership.plan(change).unwrap().unwrap()
    };
    let good = record(&Change::Remove(2.into()));
    let mut nothing = good.clone();
    nothing.steps.clear();
    let mut no_server = good.clone();
    no_server.steps[0].id = 0;
    assert_eq!(inspect_entry(EntryKind::Change, good.encode()), Inspection::Valid);
    assert_eq!(
        inspect_entry(EntryKind::Change, Bytes::new()),
        Inspection::Valid,
        "leaves a joint configuration"
    );
    assert_eq!(inspect_entry(EntryKind::Change, "x".into()), Inspection::Malformed, "not a record");
    assert_eq!(
        inspect_entry(EntryKind::Change, nothing.encode()),
        Inspection::Malformed,
        "no steps"
    );
    assert_eq!(
        inspect_entry(EntryKind::Change, no_server.encode()),
        Inspection::Malformed,
        "a step without server"
    );
    assert_eq!(inspect_entry(EntryKind::Empty, Bytes::new()), Inspection::Valid);
    assert_eq!(inspect_entry(EntryKind::Empty, "x".into()), Inspection::Malformed);
}

#[test]
fn payload_must_match_the_message_kind() {
    let mut message = append(vec![entry(2, 2)]);
    message.kind = RaftKind::Vote;
    assert_eq!(inspect(message), Inspection::Malformed);
    let mut message = append(vec![]);
    message.snapshot = Some(SnapshotMeta::default());
    assert_eq!(inspect(message), Inspection::Malformed);
    let message = RaftMessage { kind: RaftKind::Snapshot, term: 9, ..RaftMessage::default() };
    assert_eq!(inspect(message), Inspection::Malformed);
}

#[test]
fn snapshot_needs_a_position_and_voters() {
    let snapshot = |log_id, system: &[u8]| RaftMessage {
        kind: RaftKind::Snapshot,
        term: 9,
        snapshot: Some(SnapshotMeta { log_id, system: system.to_vec().into(), size_bytes: 0 }),
        ..RaftMessage::default()
    };
    let at = LogId { term: 2, index: 9 };
    let good = Membership::first([voter(1)]).encode();
    assert_eq!(inspect(snapshot(at, &good)), Inspection::Valid);
    assert_eq!(inspect(snapshot(LogId { index: 0, ..at }, &good)), Inspection::Malformed);
    assert_eq!(inspect(snapshot(LogId { term: 0, ..at }, &good)), Inspection::Malformed);
    assert_eq!(inspect(snapshot(LogId { term: 10, ..at }, &good)), Inspection::Malformed);
    assert_eq!(inspect(snapshot(at, b"")), Inspection::Malformed, "no voters");
    assert_eq!(inspect(snapshot(at, b"x")), Inspection::Malformed, "not a membership");
    let same_prefix = |n: u64| {
        let mut id = NodeId::from(n).to_bytes();
        id[15] = 1;
        Member { id: NodeId::from_bytes(id).unwrap(), ..voter(n) }
    };
    let same_prefixes = Membership::first([voter(1), voter(2), same_prefix(2)]);
    assert_eq!(
        inspect(snapshot(at, &same_prefixes.encode())),
        Inspection::Malformed,
        "two ids with one prefix"
    );
    let mut joint = Membership::first([voter(1), learner(2)]);
    joint.outgoing.insert(same_prefix(2).id, same_prefix(2));
    assert_eq!(
        inspect(snapshot(at, &joint.encode())),
        Inspection::Malformed,
        "an outgoing duplicate"
    );
}

#[test]
fn snapshot_with_duplicate_servers_is_malformed() {
    let inspect = |members: &[Member], outgoing: &[Member]| {
        let mut membership = Membership::first(members.iter().cloned());
        membership.outgoing = outgoing.iter().map(|m| (m.id, m.clone())).collect();
        inspect(RaftMessage {
            kind: RaftKind::Snapshot,
            term: 9,
            snapshot: Some(SnapshotMeta {
                log_id: LogId { term: 2, index: 9 },
                system: membership.encode(),
                size_bytes: 0,
            }),
            ..RaftMessage::default()
        })
    };
    let mut same_prefix = NodeId::from(1).to_bytes();
    same_prefix[15] = 1;
    let same_prefix = Member { id: NodeId::from_bytes(same_prefix).unwrap(), ..learner(1) };
    assert_eq!(inspect(&[voter(1), voter(2)], &[voter(1), voter(3)]), Inspection::Valid);
    assert_eq!(
        inspect(&[voter(1), same_prefix.clone()], &[]),
        Inspection::Malformed,
        "two ids with one prefix"
    );
    assert_eq!(inspect(&[voter(1)], &[same_prefix]), Inspection::Malformed);
}

#[test]
fn snapshot_message_without_stream_is_malformed() {
    let (mut cluster, leader) = running_cluster();
    let follower = leader % 3 + 1;
    let meta = SnapshotMeta {
        log_id: LogId { term: 2, index: 99 },
        system: cluster.node(leader).membership().encode(),
        size_bytes: 0,
    };
    let term = cluster.node(leader).term();
    let kind = RaftKind::Snapshot;
    let message = RaftMessage { kind, term, snapshot: Some(meta), ..RaftMessage::default() };
    let node = cluster.node(follower);
    node.handle_message(leader, message);
    assert_eq!(node.stop_reason(), None);
    assert!(!node.is_installing());
    assert_eq!(node.take_malformed(), 1);
}

#[test]
fn rejection_hint_is_not_after_the_rejected_entry() {
    let (mut cluster, leader) = running_cluster();
    let node = cluster.node(leader);
    let index = node.last().index;
    let rejection = |reject_hint| RaftMessage {
        kind: RaftKind::AppendResponse,
        term: node.term(),
        log_id: LogId { term: 0, index: index + 1 },
        reject: true,
        reject_hint,
        ..RaftMessage::default()
    };
    let (mut good, bad) = (rejection(index + 1), rejection(u64::MAX));
    cluster.isolated.extend([1, 2, 3]);
    cluster.propose(leader, "b");
    let node = cluster.node(leader);
    assert_eq!(node.engine.inspection(leader % 3 + 1, &mut good), Inspection::Valid);
    assert_eq!(node.engine.inspection(leader % 3 + 1, &mut bad.clone()), Inspection::Malformed);
    node.handle_message(leader % 3 + 1, bad);
    assert_eq!(node.stop_reason(), None);
}

#[test]
fn message_from_own_id_is_malformed() {
    let (mut cluster, leader) = running_cluster();
    let mut message = append(vec![]);
    assert_eq!(cluster.node(leader).engine.inspection(leader, &mut message), Inspection::Malformed);
    assert_eq!(cluster.node(leader).engine.inspection(0, &mut message), Inspection::Malformed);
}

#[test]
fn ack_past_the_leaders_log_is_malformed() {
    let (mut cluster, leader) = running_cluster();
    let follower = leader % 3 + 1;
    let node = cluster.node(leader);
    let ack = |index| RaftMessage {
        kind: RaftKind::AppendResponse,
        term: node.term(),
        log_id: LogId { term: 0, index },
        ..RaftMessage::default()
    };
    let last = node.last().index;
    assert_eq!(node.engine.inspection(follower, &mut ack(last)), Inspection::Valid);
    assert_eq!(node.engine.inspection(follower, &mut ack(last + 1)), Inspection::Malformed);
    assert_eq!(node.engine.inspection(9, &mut ack(last)), Inspection::Outdated, "not a member");
}

#[test]
fn late_rejection_does_not_undo_an_ack() {
    let (mut cluster, leader) = running_cluster();
    let follower = leader % 3 + 1;
    cluster.propose(leader, "b");
    let node = cluster.node(leader);
    let (matched, _, _) = node.progress(follower).unwrap();
    let mut rejection = RaftMessage {
        kind: RaftKind::AppendResponse,
        term: node.term(),
        log_id: LogId { term: 1, index: matched },
        reject: true,
        reject_hint: 1,
        ..RaftMessage::default()
    };
    assert_eq!(node.engine.inspection(follower, &mut rejection), Inspection::Outdated);
    (1..=3).filter(|id| *id != leader).for_each(|id| {
        cluster.isolated.insert(id);
    });
    cluster.propose(leader, "c");
    rejection.log_id.index = matched + 1;
    assert_eq!(cluster.node(leader).engine.inspection(follower, &mut rejection), Inspection::Valid);
    assert_eq!((rejection.reject_hint, rejection.log_id.term), (matched, 0));
}

/// Returns a snapshot that is ahead of the log of server `id`, with the same membership.
fn good_snapshot(cluster: &mut Cluster, id: u64) -> RaftMessage {
    let node = cluster.node(id);
    let log_id = LogId { term: node.term(), index: node.last().index + 9 };
    let system = node.membership().encode();
    RaftMessage {
        kind: RaftKind::Snapshot,
        term: node.term(),
        snapshot: Some(SnapshotMeta { log_id, system, size_bytes: 0 }),
        ..RaftMessage::default()
    }
}

#[test]
fn snapshot_that_is_not_stored_is_malformed() {
    let (mut cluster, leader) = running_cluster();
    let follower = leader % 3 + 1;
    let message = good_snapshot(&mut cluster, follower);
    cluster.node(follower).handle_message(leader, message);
    assert_eq!(cluster.node(follower).stop_reason(), None);
    assert_eq!(cluster.node(follower).take_malformed(), 1);
}

/// P53.
#[test]
fn unreachable_term_or_index_is_malformed() {
    let (mut cluster, leader) = running_cluster();
    let follower = leader % 3 + 1;
    let heartbeat =
        RaftMessage { kind: RaftKind::Heartbeat, term: u64::MAX, ..RaftMessage::default() };
    let snapshot = |term: u64, at: LogId| RaftMessage {
        kind: RaftKind::Snapshot,
        term,
        snapshot: Some(SnapshotMeta {
            log_id: at,
            system: Membership::first([voter(1), voter(2)]).encode(),
            size_bytes: 0,
        }),
        ..RaftMessage::default()
    };
    let node = cluster.node(follower);
    node.handle_message(leader, heartbeat);
    node.handle_snapshot(leader, snapshot(9, LogId { term: 9, index: u64::MAX }));
    node.handle_snapshot(leader, snapshot(u64::MAX, LogId { term: 9, index: 9 }));
    assert_eq!(node.take_malformed(), 3);
    cluster.tick(100);
    assert_eq!(cluster.node(follower).stop_reason(), None);
}

#[test]
fn rejection_hint_past_the_log_is_malformed() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    cluster.isolated.insert(3);
    let leader = cluster.elect();
    let node = cluster.node(leader);
    // The leader does not know yet which entries server 3 has.
    let rejection = |index, reject_hint| RaftMessage {
        kind: RaftKind::AppendResponse,
        term: 2,
        log_id: LogId { term: 0, index },
        reject: true,
        reject_hint,
        ..RaftMessage::default()
    };
    assert_eq!((node.term(), node.last().index), (2, 2));
    node.handle_message(3, rejection(1, u64::MAX));
    assert_eq!(node.take_malformed(), 1);
    assert_eq!(node.stop_reason(), None);
    node.handle_message(3, rejection(1, 1));
    assert_eq!(node.take_malformed(), 0);
    assert_eq!(node.stop_reason(), None);
}
