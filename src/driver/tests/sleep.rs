//! One node of a host. The test acts as the other members.

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use futures::future::pending;

use super::server::{TestServer, follower_response, respond};
use crate::common::codec::decode;
use crate::common::id::{LogId, NodeId};
use crate::driver::HostShare;
use crate::handle::Raft;
use crate::membership::{Change, Member};
use crate::runtime::sim::SimError;
use crate::storage::LogStore as _;
use crate::transport::probe::SleepMessage;
use crate::transport::{
    MessageBody, RaftKind, RaftMessage, Reply, Request, RequestBody, RequestId,
};

mod conditions;

/// The election timeout of [`TestServer`].
const TIMEOUT_TICKS: u32 = 30;

fn new_host() -> Arc<HostShare> {
    HostShare::new(1 << 20, 1)
}

/// Returns a leader in a host.
fn leader(host: &Arc<HostShare>) -> TestServer {
    let server = TestServer::in_host(host, |_| {});
    server.become_leader();
    server
}

/// Lets the cluster run without requests for eight election timeouts. Only `members` respond.
/// Returns whether server 1 sleeps.
fn idle(server: &TestServer, members: &[u64]) -> bool {
    for _ in 0..8 * TIMEOUT_TICKS {
        server.ticks(1);
        while server.respond_as(members) {
            server.turn();
        }
    }
    server.raft.status().is_asleep
}

/// Returns a follower of server 2 in a host.
fn follower(host: &Arc<HostShare>) -> TestServer {
    let server = TestServer::in_host(host, |_| {});
    server.become_follower(&[b"a"]);
    server.sent();
    server
}

/// Asks server 1, as server `from`, to sleep. Returns whether it agrees.
fn ask(server: &TestServer, from: u64, last: LogId, failed: &[u64]) -> bool {
    let failed = failed.iter().copied().map(NodeId::from).collect();
    let request = SleepMessage::Request { number: 7, last, failed };
    server.deliver(from, request.into());
    server.turn();
    let responses = server.sent().into_iter().filter_map(|(_, message)| match message.body {
        MessageBody::Probe(content) => decode(content).ok(),
        _ => None,
    });
    match responses.collect::<Vec<_>>()[..] {
        [SleepMessage::Response { number: 7, agrees }] => agrees,
        ref other => panic!("{other:?}"),
    }
}

fn raft(kind: RaftKind, term: u64) -> MessageBody {
    MessageBody::Raft(RaftMessage { kind, term, ..RaftMessage::default() })
}

/// Returns the kinds of the engine's messages that server 1 has sent.
fn sent_kinds(server: &TestServer) -> Vec<RaftKind> {
    let kinds = server.sent().into_iter().filter_map(|(_, message)| match message.body {
        MessageBody::Raft(raft) => Some(raft.kind),
        _ => None,
    });
    kinds.collect()
}

#[test]
fn leader_sleeps_without_timers_and_messages() {
    // Scrubbing has the only timer.
    let server =
        TestServer::in_host(&new_host(), |parts| parts.config.scrub_every = Duration::ZERO);
    server.become_leader();
    assert!(idle(&server, &[2, 3]));
    let hour = Duration::from_secs(3600);
    let result = server.sim.run_until(hour, pending::<()>());
    assert!(matches!(result, Err(SimError::Deadlock { .. })), "there is a timer: {result:?}");
    assert_eq!(server.sent(), []);
    assert!(server.raft.status().can_serve);
}

#[test]
fn node_without_host_never_sleeps() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    assert!(!idle(&server, &[2, 3]));
    server.become_follower(&[b"a"]);
    server.sent();
    let request =
        SleepMessage::Request { number: 1, last: server.raft.status().last, failed: vec![] };
    server.deliver(2, request.into());
    server.turn();
    assert!(!server.raft.status().is_asleep);
    assert_eq!(server.sent(), []);
}

#[test]
fn pending_work_keeps_the_group_awake() {
    let host = new_host();
    let server = leader(&host);
    assert!(!idle(&server, &[2]), "server 3 does not respond");

    server.state_machine.block();
    let mut command = server.call(|raft| async move { raft.propose("command").await });
    assert!(!idle(&server, &[2, 3]), "a command is being applied");
    server.state_machine.unblock();
    assert!(server.wait_for(&mut command).is_ok());

    server.snapshot_writes.block();
    let mut snapshot = server.call(|raft| async move { raft.snapshot().await });
    assert!(!idle(&server, &[2, 3]), "a snapshot is being written");
    server.snapshot_writes.unblock();
    assert!(server.wait_for(&mut snapshot).is_ok());
    assert!(idle(&server, &[2, 3]));

    let learner = Change::Add(Member::learner(4.into(), "a4").with_name("n4"));
    let mut change = server.call(|raft| async move { raft.change_membership(learner).await });
    assert!(server.wait_for(&mut change).is_ok());
    assert!(!idle(&server, &[2, 3]), "server 4 lacks all entries");
}

/// The leader prefers a server that will lead soon.
#[test]
fn group_stays_awake_for_its_preferred_leader() {
    let host = new_host();
    let server = leader(&host);
    let member = server.raft.status().membership.member(3.into()).unwrap().clone();
    let change = Change::Update(Member { priority: 1, ..member });
    let mut change = server.call(|raft| async move { raft.change_membership(change).await });
    assert!(server.wait_for(&mut change).is_ok());
    assert!(!idle(&server, &[2, 3]));
    host.set_alive("a3", false);
    assert!(idle(&server, &[2]));
}

#[test]
fn failed_server_does_not_prevent_sleep() {
    let host = new_host();
    let server = leader(&host);
    host.set_alive("a3", false);
    assert!(idle(&server, &[2]));
    host.set_alive("a2", false);
    server.raft.wake();
    assert!(!idle(&server, &[2]), "there is no majority");
}

#[test]
fn sleeping_leader_ignores_late_responses() {
    let server = leader(&new_host());
    assert!(idle(&server, &[2, 3]));
    let term = server.raft.status().term;
    server.deliver(2, raft(RaftKind::HeartbeatResponse, term));
    let response = SleepMessage::Response { number: 1, agrees: false };
    server.deliver(3, response.into());
    server.report_unreachable(3);
    server.turn();
    assert!(server.raft.status().is_asleep);
    assert_eq!(server.sent(), []);
    // It would otherwise be awake alone.
    server.deliver(2, MessageBody::Probe(bytes::Bytes::new()));
    server.turn();
    assert!(!server.raft.status().is_asleep);
    assert_eq!(sent_kinds(&server), [RaftKind::Heartbeat; 2]);
}

/// Lets the cluster run until the leader asks the others to sleep. Returns the number of the
/// attempt.
fn wait_for_request(server: &TestServer) -> u64 {
    for _ in 0..8 * TIMEOUT_TICKS {
        server.ticks(1);
        let mut sent = server.sent();
        while !sent.is_empty() {
            for (peer, message) in sent {
                let from = (2..=3).find(|&n: &u64| peer.id == Some(n.into())).unwrap();
                match message.body {
                    MessageBody::Probe(content) => match decode(content).ok() {
                        Some(SleepMessage::Request { number, .. }) => return number,
                        other => panic!("{other:?}"),
                    },
                    MessageBody::Raft(raft) => {
                        server.deliver(from, MessageBody::Raft(follower_response(&raft).unwrap()));
                    }
                    other => panic!("{other:?}"),
                }
            }
            server.turn();
            sent = server.sent();
        }
    }
    panic!("the leader has sent no request");
}

fn agree(server: &TestServer, from: u64, number: u64) {
    let response = SleepMessage::Response { number, agrees: true };
    server.deliver(from, response.into());
    server.turn();
}

/// The leader sends no heartbeats while it waits. A member that does not sleep must not replace it.
#[test]
fn leader_waits_less_than_an_election_timeout_for_responses() {
    let server = leader(&new_host());
    let number = wait_for_request(&server);
    agree(&server, 2, number);
    server.sent();
    let silent = (1..).find(|_| {
        server.ticks(1);
        sent_kinds(&server).contains(&RaftKind::Heartbeat)
    });
    assert!((4..TIMEOUT_TICKS / 3).contains(&silent.unwrap()), "{silent:?}");
    agree(&server, 3, number);
    assert!(!server.raft.status().is_asleep, "server 2 is awake again");
}

#[test]
fn command_ends_an_attempt_to_sleep() {
    let server = leader(&new_host());
    let number = wait_for_request(&server);
    agree(&server, 2, number);
    let mut command = server.call(|raft| async move { raft.propose("command").await });
    agree(&server, 3, number);
    assert!(!server.raft.status().is_asleep);
    assert!(server.wait_for(&mut command).is_ok());
}

/// A lease that has ended before or during the sleep must not confirm a read.
#[test]
fn woken_leader_confirms_reads_with_a_majority() {
    let server = TestServer::in_host(&new_host(), |parts| parts.config.lease_reads = true);
    server.become_leader();
    assert!(idle(&server, &[2, 3]));
    server.ticks(1_000);
    let read = || server.call(|raft| async move { raft.ensure_linearizable().await });
    let mut first = read();
    server.turn();
    assert!(first.poll().is_none());
    assert!(server.wait_for(&mut first).is_ok());
    assert!(idle(&server, &[2, 3]));
    // Server 2 has become the leader in the meantime.
    let mut second = read();
    server.turn();
    let term = server.raft.status().term + 1;
    server.deliver(3, raft(RaftKind::AppendResponse, term));
    server.turn();
    assert!(second.poll().is_none());
    assert!(!server.raft.status().can_serve);
}

#[test]
fn follower_sleeps_if_the_leader_has_the_same_last_entry() {
    let host = new_host();
    let server = follower(&host);
    let last = server.raft.status().last;
    assert!(!ask(&server, 3, last, &[]), "server 3 does not lead");
    assert!(!ask(&server, 2, LogId { index: last.index + 1, ..last }, &[]));
    assert!(!ask(&server, 2, last, &[3]), "the host can reach server 3");
    assert!(!server.raft.status().is_asleep);
    host.set_alive("a3", false);
    assert!(ask(&server, 2, last, &[3]));
    server.ticks(100 * TIMEOUT_TICKS);
    assert!(ask(&server, 2, last, &[3]), "the first response may be lost");
    assert!(server.raft.status().is_asleep);
    assert_eq!(server.sent(), []);
}

/// The leader may use its lease as long as the promise holds.
#[test]
fn follower_stays_awake_while_its_promise_holds() {
    let server = TestServer::in_host(&new_host(), |parts| parts.config.lease_reads = true);
    server.become_follower(&[b"a"]);
    let status = server.raft.status();
    let heartbeat = || {
        let (kind, context) = (RaftKind::Heartbeat, vec![0; 16].into());
        let heartbeat = RaftMessage { kind, context, term: status.term, ..RaftMessage::default() };
        server.deliver(2, MessageBody::Raft(heartbeat));
        server.turn();
        server.sent();
    };
    heartbeat();
    assert!(!ask(&server, 2, status.last, &[]));
    server.ticks(TIMEOUT_TICKS - 1);
    assert!(!ask(&server, 2, status.last, &[]));
    // This one contains no read round.
    server.deliver(2, raft(RaftKind::Heartbeat, status.term));
    server.ticks(1);
    server.sent();
    assert!(ask(&server, 2, status.last, &[]));
}

/// P60: Otherwise, the election of a new leader would take an election timeout longer.
#[test]
fn woken_follower_votes_at_once() {
    let server = follower(&new_host());
    let status = server.raft.status();
    let request = || {
        let (kind, term) = (RaftKind::PreVote, status.term + 1);
        let request = RaftMessage { kind, term, log_id: status.last, ..RaftMessage::default() };
        server.deliver(3, MessageBody::Raft(request));
        server.turn();
        server.sent().into_iter().any(|(_, message)| match message.body {
            MessageBody::Raft(raft) => raft.kind == RaftKind::PreVoteResponse && !raft.reject,
            _ => false,
        })
    };
    assert!(!request(), "the leader was active recently");
    assert!(ask(&server, 2, status.last, &[]));
    server.ticks(TIMEOUT_TICKS);
    assert!(request());
}

/// Otherwise, it would replace a leader that sleeps.
#[cfg(feature = "slow-tests")]
#[test]
fn woken_follower_contacts_the_leader_before_it_campaigns() {
    let host = new_host();
    let server = follower(&host);
    let last = server.raft.status().last;
    let campaigns_after = || {
        assert!(ask(&server, 2, last, &[]));
        server.ticks(10 * TIMEOUT_TICKS);
        server.raft.wake();
        server.turn();
        let first = server.sent();
        let ticks = (0..3 * TIMEOUT_TICKS).find(|_| {
            server.ticks(1);
            sent_kinds(&server).contains(&RaftKind::PreVote)
        });
        // The next leader is server 2 again. The follower sleeps only once it is ready.
        for _ in 0..5 * TIMEOUT_TICKS {
            server.deliver(2, raft(RaftKind::Heartbeat, last.term));
            server.ticks(1);
            server.respond_to_reports();
            for request in server.requests() {
                respond(&server, &request, Ok(Reply::ReadAt { index: 0 }));
            }
        }
        server.sent();
        (first.len(), ticks.unwrap())
    };
    // The random part of the timeout differs between campaigns.
    for _ in 0..20 {
        let (probes, ticks) = campaigns_after();
        assert_eq!(probes, 1);
        assert!(ticks >= 6, "the leader has no time to respond");
    }
    host.set_alive("a2", false);
    for _ in 0..20 {
        let (probes, ticks) = campaigns_after();
        assert_eq!((probes, ticks), (0, 0), "no voter is before this one");
    }
}

#[test]
fn every_event_wakes_a_follower() {
    let request = |term| {
        let id = RequestId { origin: 3.into(), incarnation: 1, number: 1 };
        let body = RequestBody::ReadIndex;
        MessageBody::Request(Request { id, hops: 2, term, timeout_ms: 1_000, body })
    };
    type Event<'a> = (&'a str, &'a dyn Fn(&TestServer, u64));
    let events: [Event<'_>; 8] = [
        ("command", &|server, _| drop(server.call(|raft| async move { raft.propose("a").await }))),
        ("read", &|server, _| {
            drop(server.call(|raft| async move { raft.ensure_linearizable().await }));
        }),
        ("snapshot", &|server, _| drop(server.call(|raft| async move { raft.snapshot().await }))),
        ("settings", &|server, _| {
            server.raft.configure(|settings| settings.trailing_entries = 5).unwrap();
        }),
        ("host", &|server, _| server.raft.wake()),
        ("heartbeat", &|server, term| server.deliver(2, raft(RaftKind::Heartbeat, term))),
        ("vote", &|server, term| server.deliver(3, raft(RaftKind::PreVote, term + 1))),
        ("request", &|server, term| server.deliver(3, request(term))),
    ];
    for (name, event) in events {
        let server = follower(&new_host());
        let status = server.raft.status();
        assert!(ask(&server, 2, status.last, &[]), "{name}");
        event(&server, status.term);
        server.turn();
        assert!(!server.raft.status().is_asleep, "{name}");
    }
    let server = follower(&new_host());
    assert!(ask(&server, 2, server.raft.status().last, &[]));
    let mut stopped = server.call(Raft::shutdown);
    server.ticks(2);
    assert!(stopped.poll().is_some(), "shutdown");
}

/// Returns the number of entries in the log of a server.
fn log_len(server: &TestServer) -> u64 {
    let recovered = block_on(server.log.clone().recover()).unwrap();
    recovered.last.index - recovered.base.log_id.index
}

/// The entries would need memory and space on the disk for as long as the group has no traffic.
#[test]
fn log_is_empty_during_the_sleep() {
    let host = new_host();
    let server = leader(&host);
    let propose = |members: &[u64]| {
        for _ in 0..100 {
            let mut command = server.call(|raft| async move { raft.propose(vec![0; 100]).await });
            server.turn();
            while server.respond_as(members) {
                server.turn();
            }
            assert!(command.poll().unwrap().is_ok());
        }
    };
    propose(&[2, 3]);
    assert!(idle(&server, &[2, 3]));
    assert_eq!(log_len(&server), 0);
    host.set_alive("a3", false);
    propose(&[2]);
    assert!(idle(&server, &[2]));
    assert!(log_len(&server) >= 100, "server 3 needs the entries when it returns");
}

/// Each entry needs memory while the group sleeps, and a snapshot is smaller.
#[test]
fn long_log_is_not_kept_for_a_failed_server() {
    let host = new_host();
    host.set_alive("a3", false);
    let snapshot_and_len = |server: &TestServer| {
        let mut snapshot = server.call(|raft| async move { raft.snapshot().await });
        assert!(server.wait_for(&mut snapshot).is_ok());
        log_len(server)
    };
    let commands = [&[0; 10][..]; 1_000];
    let server = follower(&host);
    server.append(server.raft.status().term, &commands);
    assert!(snapshot_and_len(&server) > 1_000);
    assert!(ask(&server, 2, server.raft.status().last, &[3]));
    assert_eq!(log_len(&server), 0);

    let server = leader(&host);
    let mut many = server.call(move |raft| async move { raft.propose_many(commands).await });
    assert!(server.wait_for(&mut many).iter().all(Result::is_ok));
    assert!(snapshot_and_len(&server) > 1_000);
    assert!(idle(&server, &[2]));
    assert_eq!(log_len(&server), 0);
}

/// A snapshot of a large state at each pause would cost much more than one every hour.
#[test]
fn group_wakes_for_a_snapshot_that_is_due_by_time() {
    let hour = Duration::from_secs(3600);
    let server = TestServer::in_host(&new_host(), |parts| {
        (parts.config.snapshot_after_time, parts.config.scrub_every) = (hour, Duration::ZERO);
    });
    server.become_leader();
    let taken = || server.raft.status().counters.snapshots_taken;
    let before = taken();
    assert!(idle(&server, &[2, 3]));
    server.sim.run_for(hour - Duration::from_secs(60));
    assert!(server.raft.status().is_asleep);
    assert_eq!(taken(), before);
    let snapshot = (0..100 * 60).find(|_| {
        server.ticks(1);
        taken() > before
    });
    assert!(snapshot.is_some());
    assert!(idle(&server, &[2, 3]));
    let result = server.sim.run_until(hour, pending::<()>());
    assert!(matches!(result, Err(SimError::Deadlock { .. })), "nothing has changed: {result:?}");
}

#[test]
fn sleeping_node_keeps_only_the_latest_events() {
    let server = leader(&new_host());
    for _ in 0..20 {
        let used = |raft: Raft| async move {
            raft.propose("command").await.unwrap();
            raft.snapshot().await.unwrap();
        };
        server.wait_for(&mut server.call(used));
    }
    let events = || {
        let mut events = server.raft.events();
        std::iter::from_fn(|| events.try_next()).collect::<Vec<_>>()
    };
    let before = events();
    assert!(before.len() > 20);
    assert!(idle(&server, &[2, 3]));
    assert_eq!(events(), before[before.len() - 16..]);
}

#[test]
fn nodes_of_a_host_take_few_snapshots_at_the_same_time() {
    let host = new_host();
    let server = leader(&host);
    let of_another_node = host.begin_snapshot();
    let mut snapshot = server.call(|raft| async move { raft.snapshot().await });
    server.ticks(10);
    assert!(snapshot.poll().is_none());
    drop(of_another_node);
    server.ticks(1);
    assert!(snapshot.poll().unwrap().is_ok());
    assert!(host.begin_snapshot().is_some(), "the node has kept its permission");
}
