//! Tests of snapshots and log compaction in the core.

use super::cluster::{Cluster, voter};
use crate::common::id::{LogId, RaftId};
use crate::config::Config;
use crate::membership::{Change, Member};
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

/// P40.
#[test]
fn second_snapshot_may_arrive_during_installation() {
    for (first, second) in [(50, 60), (60, 50), (60, 60)] {
        for during in [false, true] {
            let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
            let system = cluster.node(1).membership().encode();
            let deliver = |cluster: &mut Cluster, index| {
                let log_id = LogId { term: 2, index };
                let meta = SnapshotMeta { log_id, system: system.clone(), size_bytes: 0 };
                let kind = RaftKind::Snapshot;
                let snapshot = Some(meta);
                let message = RaftMessage { kind, term: 2, snapshot, ..RaftMessage::default() };
                cluster.node(1).handle_snapshot(RaftId(2), message);
                cluster.work();
            };
            cluster.server(1).writes_immediately = !during;
            deliver(&mut cluster, first);
            assert_eq!(cluster.node(1).is_installing(), during);
            deliver(&mut cluster, second);
            cluster.server(1).finish_write();
            cluster.server(1).writes_immediately = true;
            cluster.work();
            // A snapshot that arrives during an installation is dropped and sent again.
            deliver(&mut cluster, second);
            let last = LogId { term: 2, index: first.max(second) };
            let append = RaftMessage {
                kind: RaftKind::Append,
                term: 2,
                log_id: last,
                commit: last.index + 1,
                entries: vec![Entry::application(LogId { index: last.index + 1, ..last }, b"x")],
                ..RaftMessage::default()
            };
            cluster.node(1).handle_message(RaftId(2), append);
            cluster.work();
            assert_eq!(cluster.node(1).stop_reason(), None, "{first}, {second}, {during}");
            assert_eq!(cluster.commands(1), [b"x"], "{first}, {second}, {during}");
        }
    }
}

/// Returns a cluster whose leader is sending a snapshot to a follower over a slow link.
fn sending(config: &Config) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], config);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.isolated.insert(follower);
    write(&mut cluster, leader, 5);
    cluster.snapshot(leader, 0);
    cluster.streams = Some(Vec::new());
    cluster.isolated.clear();
    cluster.tick(20);
    assert_eq!(cluster.streams.as_ref().map(Vec::len), Some(1));
    (cluster, leader, follower)
}

/// Commits `count` entries of 10 kB, and takes a snapshot after every tenth.
fn write(cluster: &mut Cluster, leader: u64, count: usize) {
    for number in 1..=count {
        let command = vec![0; 10_000].into();
        assert!(
            cluster.node(leader).handle_entries(EntryKind::Application, vec![command]).is_some()
        );
        cluster.settle();
        if number % 10 == 0 {
            cluster.snapshot(leader, 0);
        }
    }
}

fn deliver_snapshots(cluster: &mut Cluster) {
    for (from, to, meta) in cluster.streams.take().unwrap_or_default() {
        cluster.end_stream(from, to, meta);
    }
    cluster.streams = Some(Vec::new());
    cluster.tick(20);
}

/// P16: the transfer takes longer than the interval between snapshots.
#[test]
fn one_snapshot_is_enough_for_a_slow_follower() {
    let (mut cluster, leader, follower) = sending(&Config::default());
    write(&mut cluster, leader, 50);
    deliver_snapshots(&mut cluster);
    assert_eq!(cluster.streams, Some(Vec::new()), "another snapshot is sent");
    let last = cluster.node(leader).last();
    assert_eq!(cluster.node(follower).last(), last);
    write(&mut cluster, leader, 10);
    assert_eq!(cluster.server(leader).disk.entries, [], "no follower needs the entries");
}

#[test]
fn log_kept_for_a_follower_is_limited() {
    let mut config = Config::default();
    config.max_trailing_bytes = 300_000;
    let (mut cluster, leader, follower) = sending(&config);
    write(&mut cluster, leader, 20);
    assert_eq!(cluster.server(leader).disk.entries.len(), 20);
    write(&mut cluster, leader, 100);
    assert!(cluster.server(leader).disk.entries.len() < 40);
    // The snapshot is outdated: the follower needs another one.
    for _ in 0..3 {
        deliver_snapshots(&mut cluster);
    }
    let last = cluster.node(leader).last();
    assert_eq!(cluster.node(follower).last(), last);
}

#[test]
fn log_is_kept_for_a_follower_that_has_needed_several_snapshots() {
    let (mut cluster, leader, follower) = sending(&Config::default());
    let mut kept = Vec::new();
    for _ in 0..2 {
        (0..3).for_each(|_| deliver_snapshots(&mut cluster));
        write(&mut cluster, leader, 10);
        // To the leader, these entries are still on their way.
        cluster.isolated.insert(follower);
        write(&mut cluster, leader, 10);
        kept.push(cluster.server(leader).disk.entries.len());
        cluster.isolated.remove(&follower);
    }
    assert_eq!(kept, [0, 10]);
}

#[test]
fn log_is_not_kept_for_a_failed_transfer() {
    let (mut cluster, leader, follower) = sending(&Config::default());
    cluster.isolated.insert(follower);
    deliver_snapshots(&mut cluster);
    write(&mut cluster, leader, 10);
    assert_eq!(cluster.server(leader).disk.entries, []);
}

#[test]
fn entries_before_a_snapshot_are_limited_in_bytes() {
    let mut config = Config::default();
    config.max_trailing_bytes = 300_000;
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let leader = cluster.elect();
    (0..10).for_each(|_| write(&mut cluster, leader, 9));
    cluster.snapshot(leader, 1_000);
    let kept = cluster.server(leader).disk.entries.len();
    assert!((20..40).contains(&kept), "{kept}");
}

/// Asserts that the core's membership and the engine's configuration have the same members.
fn assert_same_members(cluster: &mut Cluster, when: &str) {
    for (id, server) in &cluster.servers {
        server.node.engine.assert_same_members(&format!("server {id}, {when}"));
    }
}

/// P39.
#[test]
fn engine_and_records_have_the_same_members() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    cluster.add_uninitialized(4);
    let changes = [
        Change::Add(voter(4)),
        Change::Promote(4.into()),
        Change::Demote(1.into()),
        Change::Update(Member { address: "elsewhere".into(), ..voter(2) }),
        Change::Promote(1.into()),
        Change::Remove(4.into()),
    ];
    for change in changes {
        let leader = cluster.elect();
        cluster.tick(4);
        cluster.change(leader, change.clone());
        cluster.tick(4);
        assert_same_members(&mut cluster, &format!("{change:?}"));
        for snapshots in [false, true] {
            let running: Vec<u64> = cluster.servers.keys().copied().collect();
            for id in running {
                if snapshots {
                    cluster.snapshot(id, 2);
                }
                cluster.crash(id);
            }
            assert_same_members(&mut cluster, &format!("{change:?}, restarted"));
            let leader = cluster.elect();
            cluster.propose(leader, "a");
            cluster.tick(4);
            let expected = cluster.node(leader).membership().clone();
            let members = expected.members().map(|member| member.id.raft_id()).collect::<Vec<_>>();
            for id in members {
                assert_eq!(*cluster.node(id).membership(), expected, "{change:?}");
            }
        }
    }
    assert_eq!(cluster.node(1).membership().voters().count(), 3);
}
