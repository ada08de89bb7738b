//! Tests of lagging followers and linearizable reads.

use super::cluster::{Cluster, Disk, Server, voter};
use crate::common::id::{LogId, RaftId};
use crate::common::limits::Limits;
use crate::config::Config;
use crate::core::engine::tests::splitmix;
use crate::membership::Membership;
use crate::storage::EntryKind;
use crate::transport::{RaftKind, RaftMessage};

/// After every heartbeat response, the engine requests entries again that a slow disk has not
/// returned yet.
#[test]
fn entries_are_fetched_once_for_many_appends() {
    let mut config = Config::default();
    config.max_log_cache_bytes = 1;
    config.max_append_bytes = 100;
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.isolated.insert(follower);
    for _ in 0..50 {
        cluster.propose(leader, "x");
    }
    cluster.isolated.clear();
    cluster.server(leader).fetches = Some(Vec::new());
    cluster.tick(400);
    let fetches = cluster.server(leader).fetches.take().unwrap();
    assert_eq!(fetches.len(), 1);
    assert!(fetches[0].max_bytes >= 50 * config.max_append_bytes);
    for fetch in fetches {
        let range = fetch.range.clone();
        let entries = cluster.server(leader).disk.entries.clone();
        let entries = entries.into_iter().filter(|entry| range.contains(&entry.log_id.index));
        cluster.node(leader).handle_fetched(fetch, entries.collect());
    }
    cluster.tick(20);
    assert_eq!(cluster.commands(follower).len(), 50);
}

/// While a disk is stalled, candidates continue to request votes.
#[test]
fn messages_per_write_are_limited() {
    let disk = Disk::bootstrapped(&Membership::first([voter(1), voter(2), voter(3)]));
    let mut server = Server::new(1, disk, &Config::default());
    let request = |term| RaftMessage {
        kind: RaftKind::PreVote,
        term,
        log_id: LogId { term: 1, index: 1 },
        ..RaftMessage::default()
    };
    server.node.handle_message(RaftId(3), RaftMessage { kind: RaftKind::Vote, ..request(2) });
    let writing = server.node.take_write().unwrap();
    let max = Limits::default().max_messages_per_write.max();
    for term in 3..3 + 2 * max as u64 {
        server.node.handle_message(RaftId(2), request(term));
    }
    server.node.handle_persisted(writing.number);
    let messages = server.node.take_write().unwrap().then_send;
    assert_eq!(messages.len(), max);
    let newest = 2 + 2 * max as u64;
    assert_eq!(messages.last().unwrap().message.term, newest, "the oldest are dropped");
}

/// Entries that every server has acknowledged are read again only after a leader change.
#[test]
fn replicated_entries_leave_memory() {
    let propose = |cluster: &mut Cluster, leader| {
        for _ in 0..30 {
            let command = vec![b'x'; 100_000].into();
            cluster.node(leader).handle_entries(EntryKind::Application, vec![command]);
            cluster.settle();
        }
        cluster.tick(4);
    };
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    propose(&mut cluster, leader);
    assert!((1..=3).all(|id| cluster.node(id).cached_bytes() <= 1 << 20));
    cluster.isolated.insert(follower);
    propose(&mut cluster, leader);
    let missing = cluster.node(leader).cached_bytes();
    assert!(missing >= 3_000_000, "{missing}: the follower still needs these entries");
}

/// P28: a late response to an earlier round does not confirm a later one.
#[test]
fn late_response_confirms_no_later_round() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    assert!(cluster.node(leader).handle_read(9, 1));
    cluster.settle();
    assert_eq!(cluster.server(leader).reads.len(), 1);
    let responses: Vec<_> =
        cluster.sent.iter().filter(|(_, to, _)| *to == leader).cloned().collect();
    assert!(responses.iter().any(|(_, _, m)| !m.context.is_empty()));
    cluster.isolated.extend((1..=3).filter(|id| *id != leader));
    // One round of the same process, and one with the same number after a restart.
    assert!(cluster.node(leader).handle_read(9, 2));
    assert!(cluster.node(leader).handle_read(10, 1));
    for (from, _, response) in responses {
        cluster.node(leader).handle_message(RaftId(from), response);
    }
    cluster.settle();
    assert_eq!(cluster.server(leader).reads.len(), 1);
}

/// P5: a stalled disk affects only its own server, which recovers without an election.
#[test]
fn follower_catches_up_after_its_disk_stalled() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    let leader = cluster.elect();
    let term = cluster.node(leader).term();
    let follower = leader % 3 + 1;
    cluster.tick(4);
    cluster.server(follower).writes_immediately = false;
    // For 30 seconds, with more messages than may be in flight.
    for count in 1..=600 {
        cluster.propose(leader, "x");
        cluster.tick(1);
        assert_eq!(cluster.commands(leader).len(), count);
    }
    assert_eq!(cluster.commands(follower), [b""; 0]);
    cluster.server(follower).writes_immediately = true;
    cluster.tick(10);
    assert_eq!(cluster.commands(follower).len(), 600);
    assert_eq!((cluster.node(leader).is_leader(), cluster.node(leader).term()), (true, term));
}

/// A connection that recovers delivers many heartbeats at once, and each is acknowledged.
#[test]
fn heartbeat_responses_do_not_resend_a_probe() {
    let config = Config::default();
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.tick(4);
    cluster.isolated.insert(follower);
    cluster.node(leader).handle_unreachable(RaftId(follower));
    cluster.sent.clear();
    cluster.propose(leader, "x");

    let term = cluster.node(leader).term();
    let response =
        RaftMessage { kind: RaftKind::HeartbeatResponse, term, ..RaftMessage::default() };
    let probes_after = |cluster: &mut Cluster, responses| {
        for _ in 0..responses {
            cluster.node(leader).handle_message(RaftId(follower), response.clone());
            cluster.work();
        }
        let probes = cluster.sent.iter().filter(|(_, to, message)| {
            *to == follower && message.kind == RaftKind::Append && !message.entries.is_empty()
        });
        probes.count()
    };
    assert_eq!(probes_after(&mut cluster, 100), 1);
    // The probe may have been lost.
    cluster.tick(config.ticks().unwrap().heartbeat);
    assert_eq!(probes_after(&mut cluster, 100), 2);

    cluster.isolated.clear();
    cluster.tick(3 * config.ticks().unwrap().election);
    assert_eq!(cluster.commands(follower), [b"x"]);
}

/// Reads cause many heartbeats, also while a slow follower has the maximum of appends in flight.
#[test]
fn heartbeat_responses_do_not_exceed_the_maximum_in_flight() {
    let mut config = Config::default();
    config.max_inflight_appends = 4;
    // Each append contains one entry.
    config.max_append_bytes = 1;
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    cluster.tick(4);
    cluster.isolated.insert(follower);
    cluster.sent.clear();
    for _ in 0..200 {
        cluster.propose(leader, "x");
    }
    let term = cluster.node(leader).term();
    let response =
        RaftMessage { kind: RaftKind::HeartbeatResponse, term, ..RaftMessage::default() };
    for _ in 0..100 {
        cluster.node(leader).handle_message(RaftId(follower), response.clone());
        cluster.work();
    }
    let appends = |cluster: &Cluster| {
        let appends = cluster.sent.iter().filter(|(_, to, message)| {
            *to == follower && message.kind == RaftKind::Append && !message.entries.is_empty()
        });
        appends.count()
    };
    assert_eq!(appends(&cluster), 4 + 1);
    // The other appends may have been lost, so one more follows after each heartbeat.
    cluster.tick(config.ticks().unwrap().heartbeat);
    cluster.node(leader).handle_message(RaftId(follower), response);
    cluster.work();
    assert_eq!(appends(&cluster), 4 + 2);

    cluster.isolated.clear();
    cluster.tick(3 * config.ticks().unwrap().election);
    assert_eq!(cluster.commands(follower).len(), 200);
}

/// P32: after a late or duplicated rejection, the leader still knows what a follower has
/// acknowledged.
#[cfg(feature = "slow-tests")]
#[test]
fn reordered_messages_do_not_reduce_progress() {
    let mut late_rejections = 0;
    for seed in 0..40 {
        let mut state = seed;
        let mut random = |below: u64| {
            state = splitmix(state);
            state % below
        };
        let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
        let leader = cluster.elect();
        for _ in 0..1_500 {
            let peer = 1 + random(3);
            match random(40) {
                0..=9 => drop(
                    cluster.node(leader).handle_entries(EntryKind::Application, vec!["x".into()]),
                ),
                10..=12 if peer != leader => cluster.node(leader).handle_unreachable(RaftId(peer)),
                13..=15 => cluster.node(peer).handle_tick(),
                16 => cluster.node(leader).take_snapshot(random(4)),
                _ => {}
            }
            cluster.work();
            for _ in 0..random(4).min(cluster.in_flight.len() as u64) {
                let at = usize::try_from(random(cluster.in_flight.len() as u64)).unwrap();
                let (from, again) = &cluster.in_flight[at];
                let (from, to, message) = (*from, again.to, again.message.clone());
                if random(3) > 0 {
                    cluster.in_flight.remove(at);
                }
                let matched = cluster.node(to.0).progress(RaftId(from)).unwrap_or_default().matched;
                let late = message.reject && message.log_id.index <= matched;
                late_rejections += u32::from(late && cluster.node(to.0).is_leader());
                cluster.node(to.0).handle_message(RaftId(from), message);
                assert_eq!(cluster.node(to.0).stop_reason(), None, "seed {seed}");
            }
            if cluster.in_flight.len() > 200 {
                cluster.in_flight.drain(..100);
            }
            cluster.node(leader).engine.assert_next_after_matched(seed);
        }
    }
    assert!(late_rejections > 1_000, "{late_rejections}");
}

/// The transfer of a snapshot is faster than an acknowledgement that the follower has sent before.
#[test]
fn late_acknowledgement_causes_no_second_snapshot() {
    let mut cluster = Cluster::of(&[voter(1), voter(2), voter(3)]);
    cluster.campaign(1, true);
    cluster.isolated.insert(2);
    let late = cluster.propose(1, "a");
    cluster.propose(1, "b");
    cluster.node(1).handle_unreachable(RaftId(2));
    cluster.snapshot(1, 0);
    cluster.streams = Some(Vec::new());
    let response =
        |kind, log_id| RaftMessage { kind, term: late.term, log_id, ..Default::default() };
    cluster
        .node(1)
        .handle_message(RaftId(2), response(RaftKind::HeartbeatResponse, LogId::default()));
    cluster.settle();
    assert_eq!(cluster.streams.replace(Vec::new()).unwrap().len(), 1);

    cluster.node(1).handle_snapshot_sent(RaftId(2), true);
    cluster.node(1).handle_message(RaftId(2), response(RaftKind::AppendResponse, late));
    cluster
        .node(1)
        .handle_message(RaftId(2), response(RaftKind::HeartbeatResponse, LogId::default()));
    cluster.settle();
    assert_eq!(cluster.streams.unwrap(), []);
}

/// Elects server 1, which then appends entries that server 2 does not receive. Returns a function
/// that accepts or rejects one of them, and counts the appends that this response causes.
fn lagging_follower(cluster: &mut Cluster) -> impl FnMut(u64, bool) -> usize {
    cluster.campaign(1, true);
    let first = cluster.node(1).last();
    cluster.isolated.insert(2);
    for _ in 0..200 {
        cluster.propose(1, "x");
    }
    move |offset, reject| {
        let (term, index) = (first.term, first.index + offset);
        let (kind, log_id) = (RaftKind::AppendResponse, LogId { term, index });
        let reject_hint = if reject { index - 1 } else { 0 };
        let response =
            RaftMessage { kind, term, log_id, reject, reject_hint, ..Default::default() };
        cluster.node(1).handle_message(RaftId(2), response);
        std::mem::take(&mut cluster.node(1).output().messages).len()
    }
}

/// The link reorders appends, so the follower rejects one after each acknowledgement.
#[test]
fn rejections_shrink_the_window_and_acknowledgements_restore_it() {
    let config = Config { max_append_bytes: 1, ..Config::default() };
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    let mut respond = lagging_follower(&mut cluster);
    let windows = [1, 2, 3, 4, 5, 6].map(|offset| {
        respond(offset, true);
        respond(offset, false)
    });
    assert_eq!(windows, [16, 8, 4, 2, 1, 1]);

    // Each acknowledgement replaces one append, and adds one until the window is full.
    let appends: Vec<usize> = (7..47).map(|offset| respond(offset, false)).collect();
    assert_eq!(appends, [&[2; 31][..], &[1; 9]].concat());
}

#[test]
fn window_is_full_again_in_the_next_term() {
    let config = Config { max_append_bytes: 1, ..Config::default() };
    let mut cluster = Cluster::with(&[voter(1), voter(2), voter(3)], &config);
    lagging_follower(&mut cluster)(1, true);
    cluster.isolated.clear();
    for (from, to) in [(1, 3), (3, 1)] {
        cluster.node(from).handle_transfer(RaftId(to));
        cluster.tick(3 * config.ticks().unwrap().election);
        assert!(cluster.node(to).is_leader());
    }

    let mut respond = lagging_follower(&mut cluster);
    respond(1, true);
    assert_eq!(respond(1, false), config.max_inflight_appends / 2);
}
