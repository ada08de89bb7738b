//! Every call ends, even if a component hangs, panics or is dropped.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use futures::future::pending;

use super::server::{Fault, TestServer};
use crate::error::StopReason;
use crate::handle::Raft;
use crate::membership::{Change, MembershipError};
use crate::results::operations::{
    BootstrapError, JoinError, ProposeError, ReadError, TransferError,
};
use crate::results::status::RaftRole;
use crate::storage::{MemorySnapshotStore, SnapshotStore as _};
use crate::transport::{MessageBody, Reply, RequestBody, Response};

#[test]
fn command_expires_while_state_machine_hangs() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.state_machine.block();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    server.ticks(298);
    assert_eq!(command.poll(), None);
    server.ticks(4);
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    // The late response is dropped, and the next caller receives its own response.
    server.state_machine.unblock();
    let mut command = server.call(|raft| async move { raft.propose("four").await });
    assert_eq!(server.wait_for(&mut command).unwrap().response[..], [4]);
}

/// P18.
#[test]
fn shutdown_ends_while_state_machine_hangs() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.state_machine.block();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    server.ticks(200);
    let mut shutdown = server.shut_down();
    server.ticks(102);
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)), "the deadline has not changed");
    server.ticks(188);
    assert_eq!(shutdown.poll(), None, "the shutdown waits for the state machine");
    server.ticks(11);
    assert_eq!(shutdown.poll(), Some(Ok(())));
    assert_eq!(server.raft.status().stop_reason, Some(StopReason::Shutdown));
}

/// P18.
#[test]
fn shutdown_ends_while_disk_hangs() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.disk.block();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    let mut shutdown = server.shut_down();
    server.ticks(301);
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    assert_eq!(shutdown.poll(), Some(Ok(())));
}

/// The job that writes a snapshot holds the store, which would stay locked after the shutdown.
#[test]
fn shutdown_waits_until_no_snapshot_is_written() {
    let store = Arc::new(MemorySnapshotStore::new());
    let server = TestServer::new(|parts| {
        parts.config.snapshot_after_entries = 1;
        parts.snapshots = store.clone();
    });
    server.become_leader();
    let newest = server.raft.status().snapshot;
    server.snapshot_writes.block();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    assert!(server.wait_for(&mut command).is_ok());
    let mut shutdown = server.shut_down();
    server.ticks(1);
    assert_eq!(shutdown.poll(), None);
    assert_eq!(server.raft.status().role, RaftRole::Follower, "the server does not lead any more");
    server.snapshot_writes.unblock();
    server.ticks(1);
    assert_eq!(shutdown.poll(), Some(Ok(())));
    assert_eq!(Arc::strong_count(&store), 1, "the store is still in use");
    let stored = block_on(store.list()).unwrap();
    assert!(
        stored.iter().all(|meta| meta.log_id <= newest),
        "the shutdown waited until the state was written"
    );
}

#[test]
fn every_shutdown_waits_until_the_stores_are_free() {
    let store = Arc::new(MemorySnapshotStore::new());
    let server = TestServer::new(|parts| {
        parts.config.snapshot_after_entries = 1;
        parts.snapshots = store.clone();
    });
    server.become_leader();
    server.snapshot_writes.block();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    assert!(server.wait_for(&mut command).is_ok());
    let mut first = server.call(Raft::shutdown);
    let mut second = server.call(Raft::shutdown);
    server.ticks(33);
    let closed = server.now(|raft| async move { raft.propose("x").await });
    assert_eq!(closed, Err(ProposeError::Stopped(StopReason::Shutdown)));
    let mut third = server.call(Raft::shutdown);
    server.ticks(1);
    assert_eq!([first.poll(), second.poll(), third.poll()], [None, None, None]);
    server.snapshot_writes.unblock();
    server.turn();
    assert_eq!(
        [first.poll(), second.poll(), third.poll()],
        [Some(Ok(())), Some(Ok(())), Some(Ok(()))]
    );
    assert_eq!(Arc::strong_count(&store), 1, "the store is still in use");
}

/// A program that starts the node again after a failure would find its directory locked.
#[test]
fn failed_node_has_stopped_when_its_stores_are_free() {
    for (fault, is_hanging) in [(None, false), (Some(Fault::Write), false), (None, true)] {
        let store = Arc::new(MemorySnapshotStore::new());
        let server = TestServer::new(|parts| {
            parts.config.snapshot_after_entries = 1;
            parts.snapshots = store.clone();
        });
        server.become_leader();
        server.snapshot_writes.block();
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        assert!(server.wait_for(&mut command).is_ok());
        match fault {
            Some(fault) => server.fail(fault),
            None => server.log.fail_next_write(),
        }
        let mut stopped = server.call(|raft| async move { raft.stopped().await });
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        server.turn();
        assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
        assert_eq!(stopped.poll(), None);
        if is_hanging {
            server.ticks(301);
            assert!(matches!(stopped.poll(), Some(StopReason::Storage(_))));
            continue;
        }
        server.snapshot_writes.unblock();
        server.turn();
        assert!(matches!(stopped.poll(), Some(StopReason::Storage(_) | StopReason::Engine(_))));
        assert_eq!(Arc::strong_count(&store), 1, "the store is still in use");
    }
}

/// P18.
#[test]
fn shutdown_ends_while_transport_hangs() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.transport.detaching.block();
    let log_writes = || server.raft.status().counters.log_writes;
    let before = log_writes();
    let mut shutdown = server.shut_down();
    server.ticks(145);
    assert_eq!((shutdown.poll(), log_writes()), (None, before));
    server.ticks(6);
    assert_eq!(shutdown.poll(), Some(Ok(())));
    assert_eq!(log_writes(), before + 1, "the commit index was not written");
}

/// P19.
/// A runtime that shuts down drops its tasks.
#[test]
fn calls_end_when_runtime_drops_the_node() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    let mut appended = server.call(|raft| async move { raft.propose("x").await });
    server.turn();
    let mut queued = server.call(|raft| async move { raft.propose("y").await });
    let mut read = server.call(|raft| async move { raft.ensure_linearizable().await });
    let mut watch = server.raft.watch();
    let mut changed = server.call(|_| async move { watch.changed().await.stop_reason });
    server.sim.kill(1);
    let stopped = StopReason::Shutdown;
    assert_eq!(appended.poll(), Some(Err(ProposeError::Unknown)));
    assert_eq!(queued.poll(), Some(Err(ProposeError::Stopped(stopped.clone()))));
    assert_eq!(read.poll(), Some(Err(ReadError::Stopped(stopped.clone()))));
    assert_eq!(changed.poll(), Some(Some(stopped.clone())));
    let after = server.now(|raft| async move { raft.propose("z").await });
    assert_eq!(after, Err(ProposeError::Stopped(stopped)));
}

#[test]
fn calls_end_when_runtime_drops_the_node_before_its_first_turn() {
    let server = TestServer::uninitialized(|_| {});
    server.sim.kill(1);
    let command = server.now(|raft| async move { raft.propose("x").await });
    assert_eq!(command, Err(ProposeError::Stopped(StopReason::Shutdown)));
    assert_eq!(server.now(Raft::shutdown), Ok(()));
}

#[test]
fn panic_of_store_stops_the_node() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.fail(Fault::Write);
    let mut leading = server.call(|raft| async move { raft.lead(|_| pending()).await });
    assert_eq!(leading.poll(), None);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.turn();
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    assert!(matches!(leading.poll(), Some(StopReason::Engine(_))));
    let Some(StopReason::Engine(reason)) = server.raft.status().stop_reason else {
        panic!("the node still runs")
    };
    assert!(reason.contains("injected"), "{reason}");
    let after = server.now(|raft| async move { raft.propose("y").await });
    assert!(matches!(after, Err(ProposeError::Stopped(StopReason::Engine(_)))));
    assert!(server.is_detached());
}

#[test]
fn longest_timeout_is_accepted() {
    let server = TestServer::new(|_| {});
    let waited = server.now(|raft| async move { raft.wait_until(Duration::MAX, |_| true).await });
    assert!(waited.is_ok());
}

#[test]
fn calls_end_after_panic_while_transport_hangs() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.transport.detaching.block();
    server.fail(Fault::Write);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.turn();
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    assert!(matches!(server.raft.status().stop_reason, Some(StopReason::Engine(_))));
    let after = server.now(|raft| async move { raft.propose("y").await });
    assert!(matches!(after, Err(ProposeError::Stopped(StopReason::Engine(_)))), "{after:?}");
    let shutdown = server.now(Raft::shutdown);
    assert!(matches!(shutdown, Err(StopReason::Engine(_))), "{shutdown:?}");
}

#[test]
fn stop_reason_is_known_during_shutdown() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.transport.detaching.block();
    server.log.fail_next_write();
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.turn();
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    assert_eq!(server.raft.status().stop_reason, None, "the node has not stopped yet");
    let rejected = server.now(|raft| async move { raft.propose("y").await });
    assert!(matches!(rejected, Err(ProposeError::Stopped(StopReason::Storage(_)))), "{rejected:?}");
}

#[test]
fn panic_of_state_machine_stops_the_node() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.fail(Fault::Apply);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    let Some(Err(ProposeError::StateMachine { log_id, reason })) = command.poll() else {
        panic!("the caller does not learn the reason")
    };
    assert_eq!(reason.to_string(), format!("the command {log_id} panicked: injected"));
    server.ticks(1);
    let stopped = server.raft.status().stop_reason.unwrap().to_string();
    let tool = format!("`kontiki data recover --skip {log_id}`");
    assert!(stopped.contains(&*reason) && stopped.ends_with(&tool), "{stopped}");
}

#[test]
fn panic_during_a_snapshot_stops_no_node() {
    for fault in [Fault::Snapshot, Fault::WriteSnapshot] {
        let server = TestServer::new(|parts| parts.config.snapshot_after_entries = 2);
        server.become_leader();
        server.fail(fault);
        for _ in 0..4 {
            let mut command = server.call(|raft| async move { raft.propose("x").await });
            assert!(server.wait_for(&mut command).is_ok());
        }
        let status = server.raft.status();
        assert!(status.snapshot_error.unwrap().contains("injected"));
        assert_eq!((status.stop_reason, status.counters.snapshots_taken), (None, 0));
        server.clear_fault();
        server.ticks(200);
        let status = server.raft.status();
        assert_eq!((status.snapshot_error, status.counters.snapshots_taken), (None, 1));
    }
}

#[test]
fn missing_response_stops_the_node() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    server.fail(Fault::Responses);
    let mut command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    assert_eq!(command.poll(), Some(Err(ProposeError::Unknown)));
    let reason = server.raft.status().stop_reason.unwrap().to_string();
    assert_eq!(reason, "the state machine failed: 1 commands, but 0 responses");
}

/// Both calls are retried until there is a leader. The last attempt has the deadline of the call.
#[test]
fn retried_call_keeps_its_deadline() {
    let server = TestServer::new(|_| {});
    let change = Change::Remove(3.into());
    let mut change = server.call(|raft| async move { raft.change_membership(change).await });
    let mut transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    for _ in 0..58 {
        server.ticks(5);
        assert!(change.poll().is_none() && transfer.poll().is_none());
    }
    server.become_follower(&[]);
    server.ticks(5);
    assert!(change.poll().is_none() && transfer.poll().is_none());
    server.turn();
    // The server also asks how far it must catch up.
    let calls =
        server.requests().into_iter().filter(|it| !matches!(it.body, RequestBody::ReadIndex));
    assert_eq!(calls.count(), 2);
    server.ticks(8);
    assert_eq!(change.poll(), Some(Err(MembershipError::Unknown)));
    assert_eq!(transfer.poll(), Some(Err(TransferError::Unknown)));
}

#[test]
fn full_mailbox_causes_a_retry() {
    let server = TestServer::new(|parts| parts.config.max_pending_requests = 1);
    server.become_follower(&[]);
    let mut first = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    // The driver has taken no call out of the mailbox yet, so the mailbox is full.
    let change = Change::Remove(3.into());
    let mut change = server.call(|raft| async move { raft.change_membership(change).await });
    let mut transfer = server.call(|raft| async move { raft.transfer_leadership(3.into()).await });
    let overloaded = BootstrapError::Overloaded { limit: 1 };
    assert_eq!(
        server.now(|raft| async move { raft.bootstrap(vec![], "test").await }),
        Err(overloaded)
    );
    let overloaded = JoinError::Overloaded { limit: 1 };
    assert_eq!(server.now(|raft| async move { raft.join([""; 0]).await }), Err(overloaded));
    server.turn();
    let id = server.requests()[0].id;
    server.deliver(2, MessageBody::Response(Response { id, result: Ok(Reply::Transferred) }));
    server.ticks(5);
    assert_eq!(first.poll(), Some(Ok(())));
    assert!(change.poll().is_none() && transfer.poll().is_none());
}

/// Handles may exist long after the runtime has dropped the tasks of the node.
#[test]
fn stopped_node_keeps_no_messages() {
    let server = TestServer::new(|_| {});
    let content: Arc<[u8]> = [7; 100].into();
    let message = || MessageBody::Probe(Bytes::from_owner(Arc::clone(&content)));
    server.deliver(2, message());
    server.sim.kill(1);
    server.deliver(2, message());
    assert_eq!(Arc::strong_count(&content), 1);
}

/// The error guarantees that the change was not made.
#[test]
fn change_that_a_stopped_node_has_not_started_is_not_unknown() {
    let server = TestServer::new(|_| {});
    let change = Change::Remove(3.into());
    let mut changed = server.call(|raft| async move { raft.change_membership(change).await });
    server.sim.kill(1);
    assert_eq!(changed.poll(), Some(Err(MembershipError::Stopped(StopReason::Shutdown))));
}
