//! Each kind of pending work keeps a node awake, also if there is no other one.
//!
//! Some conditions have no case of their own, because another one holds together with them. For
//! example, the core is not settled during a change, a transfer of the leadership, or the
//! restoration of a snapshot.

use std::sync::Arc;
use std::time::Duration;

use super::{TIMEOUT_TICKS, ask, follower, idle, new_host};
use crate::common::id::{ClusterId, LogId};
use crate::config::Config;
use crate::driver::tests::server::{Fault, TestServer, respond};
use crate::driver::{HostShare, InternalEntry};
use crate::error::Removed;
use crate::membership::{AutopilotConfig, Change, Member};
use crate::storage::{Entry, EntryKind};
use crate::transport::{
    Message, MessageBody, RaftKind, RaftMessage, Reply, Request, RequestBody, RequestId,
};

/// A name, the settings of the node, and a function that causes the work.
type Case = (&'static str, fn(&mut Config), fn(&TestServer, &Arc<HostShare>));

const DEFAULT: fn(&mut Config) = |_| {};

/// Work that leaders and followers can have.
const COMMON: &[Case] = &[
    ("the server was removed", DEFAULT, |server, _| {
        server.inbox().removed(2.into(), Removed::new(100, false));
    }),
    ("a command is not durable", DEFAULT, |server, _| {
        server.disk.block();
        append(server, EntryKind::Application, b"x");
    }),
    ("a command is being applied", DEFAULT, |server, _| {
        server.state_machine.block();
        append(server, EntryKind::Application, b"x");
    }),
    ("a requested snapshot waits for other groups", DEFAULT, |server, host| {
        take_the_permit(host);
        start(server, |raft| async move { raft.snapshot().await });
    }),
    ("a snapshot has failed", DEFAULT, |server, _| {
        server.fail(Fault::WriteSnapshot);
        start(server, |raft| async move { raft.snapshot().await });
    }),
    ("the log must become shorter", DEFAULT, |server, host| {
        take_the_permit(host);
        append(server, EntryKind::Application, &[0; 100_000]);
        pass_ticks(server, 4 * TIMEOUT_TICKS);
    }),
    (
        "a snapshot is due by time",
        |config| config.snapshot_after_time = Duration::from_secs(1),
        |server, host| {
            take_the_permit(host);
            append(server, EntryKind::Application, b"x");
            pass_ticks(server, 250);
        },
    ),
    (
        "a snapshot is being written",
        |config| config.snapshot_after_entries = 5,
        |server, _| {
            server.snapshot_writes.block();
            (0..10).for_each(|_| append(server, EntryKind::Application, b"x"));
        },
    ),
];

const OF_FOLLOWERS: &[Case] = &[
    ("a forwarded command has no response", DEFAULT, |server, _| {
        start(server, |raft| async move { raft.propose("x").await });
    }),
    ("a forwarded read has no response", DEFAULT, |server, _| {
        start(server, |raft| async move { raft.ensure_linearizable().await });
    }),
    ("a forwarded change has no response", DEFAULT, |server, _| {
        let change = Change::Remove(3.into());
        start(server, |raft| async move { raft.change_membership(change).await });
    }),
    ("a forwarded transfer has no response", DEFAULT, |server, _| {
        start(server, |raft| async move { raft.transfer_leadership(3.into()).await });
    }),
    ("a caller waits for its entry", DEFAULT, |server, _| {
        start(server, |raft| async move { raft.propose("x").await });
        respond(server, &server.requests()[0], Ok(Reply::Appended { first: next(server) }));
    }),
    ("a read waits for an entry", DEFAULT, |server, _| {
        start(server, |raft| async move { raft.ensure_linearizable().await });
        let reply = Reply::ReadAt { index: next(server).index };
        respond(server, &server.requests()[0], Ok(reply));
    }),
    ("an entry is not committed", DEFAULT, |server, _| {
        deliver_entry(server, EntryKind::Application, b"x", 0);
    }),
    ("a snapshot is being restored", DEFAULT, |server, _| {
        server.state_machine.block();
        let term = server.raft.status().term;
        server.receive_snapshot(2, term, LogId { term, index: 100 });
    }),
    ("a backup is being uploaded", DEFAULT, |server, _| {
        append(server, EntryKind::System, &InternalEntry::Begin { upload: 7 }.encode());
    }),
    ("its entry in the membership is outdated", |config| config.priority = 1, |_, _| {}),
    ("the disk is full", DEFAULT, |server, _| {
        server.become_leader();
        server.fail(Fault::Full);
        start(server, |raft| async move { raft.propose("x").await });
        pass_ticks(server, 5);
        server.become_follower(&[b"a"]);
    }),
];

const OF_LEADERS: &[Case] = &[
    ("a joining server is being contacted", DEFAULT, |server, _| {
        // The contact has a timeout, so it begins shortly before the group would sleep.
        pass_ticks(server, 4 * TIMEOUT_TICKS);
        let body = RequestBody::Join { member: Member::voter(4.into(), "nowhere"), proof: None };
        let id = RequestId { origin: 4.into(), incarnation: 7, number: 1 };
        let term = server.raft.status().term;
        let request = Request { id, hops: 2, term, timeout_ms: 60_000, body };
        let message = server.message(4, MessageBody::Request(request));
        server.deliver_message(Message { cluster: ClusterId::NIL, to: None, ..message });
    }),
    ("a failed server will be removed", DEFAULT, |server, host| {
        let settings = AutopilotConfig { cleanup_dead_servers: true, ..AutopilotConfig::default() };
        let change = Change::SetAutopilot(settings);
        start(server, |raft| async move { raft.change_membership(change).await });
        host.set_alive("a3", false);
    }),
];

/// Starts a call. The node works on it although the caller does not wait.
fn start<T, F: Future<Output = T> + 'static>(
    server: &TestServer,
    call: impl FnOnce(crate::Raft) -> F,
) {
    drop(server.call(call));
    server.turn();
}

/// Lets another group of the host take a snapshot that never ends.
fn take_the_permit(host: &Arc<HostShare>) {
    std::mem::forget(host.begin_snapshot().unwrap());
}

fn next(server: &TestServer) -> LogId {
    let status = server.raft.status();
    LogId { term: status.term, index: status.last.index + 1 }
}

/// Commits an entry. A leader accepts only commands.
fn append(server: &TestServer, kind: EntryKind, data: &[u8]) {
    if !server.raft.status().can_serve {
        return deliver_entry(server, kind, data, next(server).index);
    }
    let command = data.to_vec();
    start(server, |raft| async move { raft.propose(command).await });
    server.run();
}

/// Delivers an entry and a commit index of server 2.
fn deliver_entry(server: &TestServer, kind: EntryKind, data: &[u8], commit: u64) {
    let entry = Entry { log_id: next(server), kind, data: data.to_vec().into() };
    let (term, log_id) = (entry.log_id.term, server.raft.status().last);
    let (kind, entries) = (RaftKind::Append, vec![entry]);
    let append = RaftMessage { kind, term, log_id, commit, entries, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(append));
    server.turn();
}

/// Lets time pass in which the other members stay in contact.
fn pass_ticks(server: &TestServer, count: u32) {
    for _ in 0..count {
        server.ticks(1);
        let status = server.raft.status();
        if status.can_serve {
            server.run();
        } else {
            server.respond_to_reports();
            server.append(status.term, &[]);
        }
    }
}

fn follower_sleeps((_, configure, cause): &Case) -> bool {
    let host = new_host();
    let server = TestServer::in_host(&host, |parts| configure(&mut parts.config));
    server.become_follower(&[b"a"]);
    cause(&server, &host);
    server.turn();
    server.sent();
    ask(&server, 2, server.raft.status().last, &[])
}

fn leader_sleeps((_, configure, cause): &Case) -> bool {
    let host = new_host();
    let server = TestServer::in_host(&host, |parts| configure(&mut parts.config));
    server.become_leader();
    cause(&server, &host);
    idle(&server, &[2, 3])
}

/// Returns the names of the cases in which the node sleeps. The first one has no work.
fn sleeping(own: &[Case], sleeps: fn(&Case) -> bool) -> Vec<&'static str> {
    let nothing: Case = ("nothing", DEFAULT, |_, _| {});
    let all = std::iter::once(&nothing).chain(COMMON).chain(own);
    all.filter(|case| sleeps(case)).map(|(name, ..)| *name).collect()
}

#[test]
fn each_kind_of_work_keeps_a_follower_awake() {
    assert_eq!(sleeping(OF_FOLLOWERS, follower_sleeps), ["nothing"]);
}

#[test]
fn each_kind_of_work_keeps_a_leader_awake() {
    assert_eq!(sleeping(OF_LEADERS, leader_sleeps), ["nothing"]);
}

/// The request was lost. Without ticks, the call would never end.
#[test]
fn call_of_a_follower_ends_after_a_request_to_sleep() {
    let server = follower(&new_host());
    let mut command = server.call(|raft| async move { raft.propose("lost").await });
    server.turn();
    assert_eq!(server.requests().len(), 1);
    ask(&server, 2, server.raft.status().last, &[]);
    server.ticks(100 * TIMEOUT_TICKS);
    assert!(command.poll().is_some());
}
