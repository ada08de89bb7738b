//! Tests of the size limits for messages and apply jobs.

use std::sync::Arc;

use bytes::Bytes;

use super::cluster::{Cluster, Disk, Server, voter};
use crate::common::id::{ClusterId, GroupId, LogId, RaftId};
use crate::common::limits::Limits;
use crate::common::position::EntryIndex;
use crate::config::Config;
use crate::core::engine::tests::one_message;
use crate::membership::{Change, Member, Membership};
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::{Message, MessageBody, RaftKind, RaftMessage};

#[test]
fn apply_job_size_is_limited() {
    for (max_bytes, max_entries, count) in [(1_000, 99, 10), (50, 99, 1), (1_000, 7, 7)] {
        let mut limits = Limits::default();
        limits.max_apply_bytes.set_max(max_bytes);
        limits.max_apply_entries.set_max(max_entries);
        let mut config = Config::default();
        config.limits = Arc::new(limits);
        let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
        let mut server = Server::new(1, disk, &config);
        let entry = |index| Entry::application(LogId { term: 2, index }, &[0; 100]);
        let append = RaftMessage {
            kind: RaftKind::Append,
            term: 2,
            log_id: LogId { term: 1, index: 1 },
            commit: 40,
            entries: (2..=40).map(entry).collect(),
            ..RaftMessage::default()
        };
        server.node.handle_message(RaftId(2), append);
        let job = server.node.take_write().unwrap();
        server.node.handle_persisted(job.number);
        assert_eq!(server.node.take_apply().unwrap().entries.len(), count);
    }
}

/// Snapshots, reads and the shutdown wait for the end of a job.
#[test]
fn apply_job_from_disk_is_limited() {
    for (max_bytes, max_commands, count) in [(1_000, 99, 4), (50, 99, 1), (9_999, 30, 3)] {
        let mut limits = Limits::default();
        limits.max_apply_read_bytes.set_max(max_bytes);
        limits.max_apply_entries.set_max(max_commands);
        let mut config = Config::default();
        (config.limits, config.max_log_cache_bytes) = (Arc::new(limits), 0);
        let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
        let mut server = Server::new(1, disk, &config);
        let commands = vec![Some(Bytes::from_static(b"123456")); 10];
        let data = Batch::encode(EntryKind::Application, commands.iter().map(Option::as_ref));
        assert_eq!(data.len() + 128, 234, "the size of an entry");
        let entry = |index| Entry {
            log_id: LogId { term: 2, index },
            kind: EntryKind::System,
            data: data.clone(),
        };
        let append = RaftMessage {
            kind: RaftKind::Append,
            term: 2,
            log_id: LogId { term: 1, index: 1 },
            commit: 33,
            entries: (2..=33).map(entry).collect(),
            ..RaftMessage::default()
        };
        server.node.handle_message(RaftId(2), append);
        let job = server.node.take_write().unwrap();
        server.node.handle_persisted(job.number);
        let (mut next, mut counts) = (2, Vec::new());
        while let Some(job) = server.node.take_apply() {
            assert_eq!(job.missing.start, EntryIndex(next));
            counts.push(job.missing.end.0 - next);
            next = job.missing.end.0;
            server.node.handle_applied(job.last);
        }
        assert_eq!((counts.first(), counts.iter().max()), (Some(&count), Some(&count)));
        assert_eq!(next, 34, "all entries are applied");
    }
}

/// The engine alone would send one message per proposal and then wait for a response.
#[test]
fn large_proposal_is_sent_at_once() {
    let mut config = Config::default();
    config.max_append_bytes = 1_000;
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let leader = cluster.elect();
    cluster.tick(4);
    cluster.sent.clear();
    let commands = vec![Bytes::from(vec![0; 100]); 50];
    let first = cluster.node(leader).handle_entries(EntryKind::Application, commands).unwrap();
    cluster.work();
    let to = leader % 3 + 1;
    let sent = cluster.sent.iter().filter(|(_, peer, _)| *peer == to);
    let sent: usize = sent.map(|(_, _, message)| message.entries.len()).sum();
    assert_eq!(sent, 50, "from {first} on");
}

/// A transport rejects messages that are too long, and a lagging follower would catch up slowly.
#[test]
fn append_size_is_limited() {
    let mut config = Config::default();
    config.max_append_bytes = 1_000;
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.isolated.insert(follower);
    for _ in 0..10 {
        let commands = vec![Bytes::from(vec![0; 100]); 10];
        assert!(cluster.node(leader).handle_entries(EntryKind::Application, commands).is_some());
        cluster.settle();
    }
    cluster.isolated.clear();
    cluster.tick(20);
    assert_eq!(cluster.commands(follower).len(), 100);
    let bytes = |message: &RaftMessage| -> usize {
        message.entries.iter().map(|entry| entry.payload().len()).sum()
    };
    let longest = cluster.sent.iter().map(|(_, _, message)| bytes(message)).max();
    assert!(longest <= Some(1_000), "{longest:?}");
}

/// Returns the length of the message that contains `raft`.
fn sent_bytes(raft: RaftMessage) -> u64 {
    let message = Message {
        cluster: ClusterId::from_random(1, 1),
        group: GroupId::default(),
        from: 1.into(),
        from_address: "x".repeat(1_024).into(),
        to: Some(2.into()),
        body: MessageBody::Raft(raft),
    };
    message.encode().len() as u64
}

/// P43. At startup, the node announces its maximum message size to the transport.
#[test]
fn append_fits_the_announced_message_size() {
    let command = |index| Entry::application(LogId { term: 1, index }, &[]);
    let empty = |index| Entry {
        log_id: LogId { term: index, index },
        kind: EntryKind::Empty,
        data: Bytes::new(),
    };
    let entry_kinds: [fn(u64) -> Entry; 2] = [command, empty];
    let mut config = Config::default();
    config.max_command_bytes = 1;
    for max_bytes in [1, 100, 1_000, 100_000, 2 << 20] {
        config.max_append_bytes = max_bytes;
        for new_entry in entry_kinds {
            let entries = one_message((1..=max_bytes / 4 + 2).map(new_entry), max_bytes);
            let sent = sent_bytes(RaftMessage { entries, ..RaftMessage::default() });
            let announced = config.max_message_bytes();
            assert!(
                sent <= announced,
                "append of {max_bytes}: {sent} bytes sent, {announced} announced"
            );
        }
    }
    (config.max_append_bytes, config.max_command_bytes) = (1, 3 << 20);
    let entries = vec![Entry::application(LogId { term: 1, index: 1 }, &vec![0; 3 << 20])];
    assert!(
        sent_bytes(RaftMessage { entries, ..RaftMessage::default() }) <= config.max_message_bytes()
    );
}

/// P43.
#[test]
fn membership_fits_the_announced_message_size() {
    let named = |n: u64| Member::voter(n.into(), format!("{n}")).with_name("x".repeat(1_000));
    let mut count = 1;
    while Membership::first((1..count + 2).map(named)).fits_messages() {
        count += 1;
    }
    let full = Membership::first((1..=count).map(named));
    let replace = Change::Replace { old: 1.into(), new: Member { name: "".into(), ..named(99) } };
    let record = full.plan(&replace).unwrap().unwrap();
    let joint = full.after(Some(&record), 9).unwrap();
    let mut config = Config::default();
    (config.max_append_bytes, config.max_command_bytes) = (1, 1);
    let snapshot = SnapshotMeta { log_id: LogId::default(), system: joint.encode(), size_bytes: 9 };
    let head = RaftMessage { snapshot: Some(snapshot), ..RaftMessage::default() };
    let (sent, announced) = (sent_bytes(head), config.max_message_bytes());
    assert!(sent > 120 << 10 && sent <= announced, "{sent} bytes sent, {announced} announced");
    let kind = EntryKind::Change;
    let entries = vec![Entry { log_id: LogId::default(), kind, data: record.encode() }];
    let sent = sent_bytes(RaftMessage { entries, ..RaftMessage::default() });
    assert!(sent > 60 << 10 && sent <= announced, "{sent} bytes sent, {announced} announced");
}
