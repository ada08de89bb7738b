//! Tests of the checks on received messages. Each invalid message would cause a panic of the engine
//! or wrong state.

use bytes::Bytes;

use super::cluster::{Cluster, learner, voter};
use crate::common::id::{LogId, NodeId, RaftId};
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
    no_server.steps[0].id = RaftId(0);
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
fn snapshot_needs_valid_members() {
    let snapshot = |log_id, system: &[u8]| RaftMessage {
        kind: RaftKind::Snapshot,
        term: 9,
        snapshot: Some(SnapshotMeta { log_id, system: system.to_vec().into(), size_bytes: 0 }),
        ..RaftMessage::default()
    };
    let at = LogId { term: 2, index: 9 };
    let good = Membership::first([voter(1)]).encode();
    assert_eq!(inspect(snapshot(at, &good)), Inspection::Valid);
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
    joint.outgoing.insert(3.into(), voter(3));
    assert_eq!(inspect(snapshot(at, &joint.encode())), Inspection::Valid);
    joint.outgoing.insert(same_prefix(2).id, same_prefix(2));
    assert_eq!(
        inspect(snapshot(at, &joint.encode())),
        Inspection::Malformed,
        "an outgoing duplicate"
    );
}

#[test]
fn late_rejection_does_not_undo_an_ack() {
    let (mut cluster, leader) = running_cluster();
    let follower = leader % 3 + 1;
    cluster.propose(leader, "b");
    let node = cluster.node(leader);
    let matched = node.progress(RaftId(follower)).unwrap().matched;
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
