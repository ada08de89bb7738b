//! Backups that replace the state of a running cluster.

use bytes::Bytes;
use futures::io::Cursor;

use super::server::{Call, TestServer};
use crate::backup::RestoreError;
use crate::common::id::LogId;
use crate::config::Config;
use crate::driver::InternalEntry;
use crate::error::Removed;
use crate::results::operations::{ProposeError, ReadError, SnapshotError};
use crate::storage::{Entry, EntryKind};
use crate::transport::{MessageBody, RaftKind, RaftMessage};

/// Returns a leader that restores a backup, whose state is blocked by its gates.
fn restore(server: &TestServer) -> Call<Result<LogId, RestoreError>> {
    let mut written = server.call(|raft| async move {
        let mut backup = Vec::new();
        raft.backup(&mut backup).await.map(|_| backup)
    });
    let backup = server.wait_for(&mut written).unwrap();
    server.checks.block();
    server.state_machine.block();
    server.call(|raft| async move { raft.restore(Box::pin(Cursor::new(backup))).await })
}

/// Runs the cluster for more than two request timeouts, in which `call` does not end.
fn pass_time<T>(server: &TestServer, call: &mut Call<T>) {
    for _ in 0..650 {
        server.ticks(1);
        server.run();
        assert!(call.poll().is_none(), "the call has ended early");
    }
}

#[test]
fn state_that_takes_long_to_load_is_restored() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let mut restored = restore(&server);
    for _ in 0..3 {
        // The state machine checks the state.
        pass_time(&server, &mut restored);
        let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
        assert!(server.wait_for(&mut read).is_ok(), "the old state can be read");
    }
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    assert_eq!(server.wait_for(&mut command), Err(ProposeError::StateReplaced));
    server.checks.unblock();
    // The state machine loads the state again.
    pass_time(&server, &mut restored);
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    assert_eq!(server.wait_for(&mut read), Err(ReadError::TimedOut));
    let mut backup = server.call(|raft| async move { raft.backup(&mut Vec::new()).await });
    pass_time(&server, &mut backup);
    server.state_machine.unblock();
    assert!(server.wait_for(&mut restored).is_ok());
    assert!(server.wait_for(&mut backup).is_ok());
}

#[test]
fn restoration_ends_if_the_followers_fail() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let mut restored = restore(&server);
    pass_time(&server, &mut restored);
    // The leader steps down, and no other one is found.
    let ended = (0..1_300).find_map(|_| {
        server.ticks(1);
        restored.poll()
    });
    let error = ended.expect("the restoration ends").unwrap_err();
    assert!(matches!(error, RestoreError::Propose(ProposeError::NoLeader(_))), "{error}");
}

/// If the restore continued without its check, it would report that the node has stopped.
#[test]
fn restore_reports_a_full_mailbox_that_rejects_its_check() {
    let is_full_mailbox =
        |error| matches!(error, RestoreError::Propose(ProposeError::Overloaded { limit: 1 }));
    assert!((0..5).map(overload_restore_after).any(is_full_mailbox));
}

/// Lets a restore take some steps, and returns its error if the next one finds no room. An entry
/// then exceeds the limit on pending bytes, and the check exceeds that of the mailbox.
fn overload_restore_after(steps: usize) -> RestoreError {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 1);
    server.become_leader();
    let mut restored = restore(&server);
    for _ in 0..=steps {
        assert!(restored.poll().is_none(), "the call has ended early");
        server.run();
    }

    let _read = server.call(|raft| async move { raft.ensure_linearizable().await });
    let _permit = server.raft.shared().budget.take(Config::default().max_pending_bytes).unwrap();
    server.wait_for(&mut restored).unwrap_err()
}

/// A server that was removed during a restore may still receive its end: a leader can add the
/// server again. A snapshot would lack the parts so far, so the server would keep the old state.
#[test]
fn removed_server_keeps_the_beginning_of_a_backup() {
    let server = TestServer::new(|parts| parts.config.snapshot_after_entries = 5);
    let snapshots_taken = || server.raft.status().counters.snapshots_taken;
    server.inbox().removed(2.into(), Removed::new(9, false));
    let parts = (0..10).map(|_| InternalEntry::Part { upload: 7, data: Bytes::from_static(b"x") });
    let contents = [InternalEntry::Begin { upload: 7 }].into_iter().chain(parts);
    let commit = commit_entries(&server, contents);

    // The server forgets its leader in this time.
    server.ticks(80);
    assert_eq!((server.raft.status().applied, snapshots_taken()), (commit, 0));
    let mut snapshot = server.call(|raft| async move { raft.snapshot().await });
    let error = server.wait_for(&mut snapshot).unwrap_err();
    assert!(matches!(error, SnapshotError::State { .. }), "{error}");

    let commit = commit_entries(&server, [InternalEntry::Cancel { upload: None }]);
    server.ticks(1);
    let mut snapshot = server.call(|raft| async move { raft.snapshot().await });
    assert_eq!(server.wait_for(&mut snapshot).unwrap().log_id.index, commit);
}

/// Lets server 2 append and commit internal entries. Returns the index of the last one.
fn commit_entries(server: &TestServer, contents: impl IntoIterator<Item = InternalEntry>) -> u64 {
    let last = server.raft.status().last;
    let entry = |(index, content): (u64, InternalEntry)| {
        let log_id = LogId { term: 2, index };
        Entry { log_id, kind: EntryKind::System, data: content.encode() }
    };
    let entries: Vec<Entry> = (last.index + 1..).zip(contents).map(entry).collect();

    let kind = RaftKind::Append;
    let commit = last.index + entries.len() as u64;
    let append =
        RaftMessage { kind, term: 2, log_id: last, commit, entries, ..RaftMessage::default() };
    server.deliver(2, MessageBody::Raft(append));
    commit
}
