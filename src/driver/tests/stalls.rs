//! A slow component does not block others.

use super::server::{Fault, TICK, TestServer, follower_response};
use crate::common::id::LogId;
use crate::common::limits::Limits;
use crate::error::{NoLeader, StopReason};
use crate::results::status::RaftRole;
use crate::transport::{MessageBody, RaftKind, RaftMessage};

/// Returns the number of messages that server 1 has sent as leader since the last call.
fn sent_as_leader(server: &TestServer) -> usize {
    let kinds = server.sent().into_iter().filter_map(|(_, message)| match message.body {
        MessageBody::Raft(raft) => Some(raft.kind),
        _ => None,
    });
    kinds.filter(|kind| matches!(kind, RaftKind::Append | RaftKind::Heartbeat)).count()
}

fn heartbeat(server: &TestServer) {
    let term = server.raft.status().term;
    let raft = RaftMessage { kind: RaftKind::Heartbeat, term, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(raft));
}

/// P62: the application learns about lost leadership without a disk write.
#[test]
fn isolated_leader_steps_down_while_disk_is_stalled() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.disk.block();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    let mut watch = server.raft.watch();
    let mut changed = server.call(|_| async move { watch.changed().await.role });
    // The engine checks once per election timeout whether a quorum has responded.
    server.ticks(2 * 30);
    assert_eq!(changed.poll(), Some(RaftRole::Follower));
    assert_eq!(command.poll(), None, "the disk still hangs");
}

/// The message that starts the election needs no disk.
#[test]
fn leader_with_stalled_disk_starts_an_election() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.disk.block();
    let _command = server.call(|raft| async move { raft.propose("x").await });
    while server.raft.status().disk_stalled_since.is_none() {
        server.respond();
        server.ticks(1);
    }
    // The next ticks compare the disk with those of the followers.
    server.ticks(2);
    assert_eq!(server.raft.status().role, RaftRole::Follower);
    let sent = server.sent();
    let mut kinds = sent.iter().filter_map(|(_, message)| match &message.body {
        MessageBody::Raft(raft) => Some(raft.kind),
        _ => None,
    });
    assert!(kinds.any(|kind| kind == RaftKind::TimeoutNow));
}

/// Commands keep the leader in office, but no response to a heartbeat arrives.
#[test]
fn leader_that_cannot_confirm_reads_starts_an_election() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let _read = server.call(|raft| async move { raft.ensure_linearizable().await });
    let mut ticks = 0;
    while server.raft.status().role == RaftRole::Leader {
        assert!(ticks < 100, "the leader stays");
        ticks += 1;
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        server.turn();
        for (peer, message) in server.sent() {
            let MessageBody::Raft(raft) = &message.body else { continue };
            if raft.kind == RaftKind::Append {
                let from = [2, 3].into_iter().find(|&n| Some(n.into()) == peer.id).unwrap();
                server.deliver(from, MessageBody::Raft(follower_response(raft).unwrap()));
            }
        }
        server.turn();
        assert!(command.poll().is_some_and(|result| result.is_ok()), "after {ticks} ticks");
        server.sent();
        server.ticks(1);
    }
    let sent = server.sent();
    let has_handed_over = sent.iter().any(|(_, message)| match &message.body {
        MessageBody::Raft(raft) => raft.kind == RaftKind::TimeoutNow,
        _ => false,
    });
    assert!(has_handed_over);
    assert!(ticks > 40, "a slow network is no reason");
}

/// P61: a leader that was replaced during a disk stall does not continue as leader.
#[test]
fn replaced_leader_does_not_act_after_disk_stall() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.disk.block();
    let _command = server.call(|raft| async move { raft.propose("x").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    server.turn();
    server.become_follower(&[]);
    assert_eq!(server.raft.status().role, RaftRole::Follower);
    assert_eq!(server.requests().len(), 1, "the read is sent to the new leader");
    server.disk.unblock();
    server.ticks(20);
    assert_eq!(sent_as_leader(&server), 0);
    assert_eq!(read.poll(), None);
}

/// The session of the node has expired, and a later command registers another one.
#[test]
fn command_does_not_wait_for_a_session_after_its_deadline() {
    let server = TestServer::new(|parts| {
        parts.config.exactly_once = true;
        parts.config.sessions.timeout = 100 * TICK;
    });
    server.become_leader();
    let propose = || server.call(|raft| async move { raft.propose("x").await });
    let run = |ticks| {
        for _ in 0..ticks {
            server.ticks(1);
            server.run();
        }
    };
    server.wait_for(&mut propose()).unwrap();
    run(200);
    let mut earlier = propose();
    run(10);
    let mut later = propose();
    run(1);
    assert_eq!((later.poll(), earlier.poll()), (None, None));
    // No follower responds any more, so the new session is not registered.
    server.ticks(290);
    assert_eq!(earlier.poll(), Some(Err(NoLeader::default().into())));
    assert_eq!(later.poll(), None);
}

/// The log is complete, and descriptors become available again.
#[test]
fn node_waits_for_descriptors_to_read_its_log() {
    let server = TestServer::new(|parts| parts.config.max_log_cache_bytes = 0);
    server.fail(Fault::Descriptors);
    server.become_follower(&[b"a", b"b"]);
    server.ticks(250);
    let status = server.raft.status();
    assert_eq!((status.stop_reason, status.applied), (None, 1));
    server.clear_fault();
    server.ticks(101);
    assert!(server.raft.status().applied >= 3);
}

/// Otherwise, new calls would take the free descriptors before each attempt to read the log.
#[test]
fn waiting_calls_stay_limited_between_the_attempts_to_read_the_log() {
    let server = TestServer::new(|parts| {
        parts.config.max_log_cache_bytes = 0;
        parts.config.request_timeout = 50 * TICK;
    });
    server.fail(Fault::Descriptors);
    server.become_follower(&[b"a", b"b"]);

    let load = &server.raft.shared().load;
    let max_calls = Limits::default().max_leaderless_calls.max();
    let is_limited = || {
        let permits: Vec<_> = (0..=max_calls).map(|_| load.permit_wait()).collect();
        permits.iter().any(Result::is_err)
    };
    let tick = || {
        server.respond_to_reports();
        heartbeat(&server);
        server.ticks(1);
    };

    (0..10).for_each(|_| tick());
    for _ in 0..250 {
        tick();
        assert!(is_limited());
    }

    server.clear_fault();
    (0..300).for_each(|_| tick());
    assert!(!is_limited());
}

/// P58.
#[test]
fn follower_responds_during_long_restore() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let term = server.raft.status().term;
    let at = LogId { term, index: 100 };
    server.state_machine.block();
    server.receive_snapshot(2, term, at);
    server.ticks(1);
    assert_eq!((server.raft.status().last, server.raft.status().applied), (at, 1));
    // This takes half a minute.
    for _ in 0..1_000 {
        server.sent();
        heartbeat(&server);
        server.ticks(3);
        let responses = server.sent().into_iter().filter(|(_, message)| {
            let body = &message.body;
            matches!(body, MessageBody::Raft(raft) if raft.kind == RaftKind::HeartbeatResponse)
        });
        assert_eq!(responses.count(), 1);
    }
    server.append(term, &[b"x"]);
    let status = server.raft.status();
    assert_eq!((status.term, status.last.index, status.applied), (term, 101, 1));
    server.state_machine.unblock();
    server.ticks(1);
    assert_eq!(server.raft.status().applied, 101);
}

/// P59: no entries are applied to the result of a failed restore.
#[test]
fn failed_restore_stops_the_node() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[b"a"]);
    server.fail(Fault::Restore);
    let term = server.raft.status().term;
    server.receive_snapshot(2, term, LogId { term, index: 100 });
    server.append(term, &[b"x"]);
    server.ticks(1);
    let status = server.raft.status();
    let Some(StopReason::StateMachine(reason)) = status.stop_reason else {
        panic!("the node still runs")
    };
    assert!(reason.contains("injected"), "{reason}");
    assert_eq!(status.applied, 2);
}

/// P18.
#[test]
fn shutdown_does_not_wait_for_snapshots() {
    let server = TestServer::new(|parts| parts.config.snapshot_after_entries = 2);
    server.become_leader();
    server.snapshot_writes.block();
    for _ in 0..4 {
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        assert!(server.wait_for(&mut command).is_ok());
    }
    let mut shutdown = server.shut_down();
    server.ticks(301);
    assert_eq!(shutdown.poll(), Some(Ok(())));

    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    server.state_machine.block();
    let term = server.raft.status().term;
    server.receive_snapshot(2, term, LogId { term, index: 100 });
    server.ticks(1);
    let mut shutdown = server.shut_down();
    server.ticks(301);
    assert_eq!(shutdown.poll(), Some(Ok(())));
}

/// P46.
#[test]
fn stalled_snapshot_transfer_blocks_nothing() {
    let server = TestServer::new(|parts| {
        parts.config.snapshot_after_entries = 5;
        parts.config.trailing_entries = 0;
    });
    server.become_leader();
    server.transport.streams.block();
    let command = || {
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        server.turn();
        while server.respond_as(&[2]) {
            server.turn();
        }
        assert!(command.poll().is_some_and(|result| result.is_ok()));
    };
    (0..20).for_each(|_| command());
    // Server 3 has missed these entries, and is reachable again.
    server.report_unreachable(3);
    let term = server.raft.status().term;
    let raft = RaftMessage { kind: RaftKind::HeartbeatResponse, term, ..RaftMessage::default() };
    server.deliver(3, MessageBody::Raft(raft));
    server.ticks(1);
    let sent_to = |server: &TestServer| {
        let progress = server.raft.status().progress;
        progress.into_iter().filter(|peer| peer.snapshot).map(|peer| peer.id).collect::<Vec<_>>()
    };
    assert_eq!(sent_to(&server), [3.into()]);
    // A transfer that makes progress would postpone the next snapshot.
    for _ in 0..10_000 / TICK.as_millis() {
        server.ticks(1);
        while server.respond_as(&[2]) {
            server.turn();
        }
    }
    let taken = server.raft.status().counters.snapshots_taken;
    (0..20).for_each(|_| command());
    assert_eq!(server.raft.status().counters.snapshots_taken, taken + 4);
    assert_eq!(sent_to(&server), [3.into()]);
    let mut shutdown = server.shut_down();
    server.ticks(1);
    assert_eq!(shutdown.poll(), Some(Ok(())));
}
