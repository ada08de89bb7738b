//! Waits end when the awaited event occurs, not at a later check.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use super::server::TestServer;
use crate::driver::report::status_cell::{StatusCell, StatusWatch};
use crate::membership::Change;
use crate::results::operations::Freshness;
use crate::results::status::Health;
use crate::runtime::BoxFuture;
use crate::storage::MemorySnapshotStore;

#[test]
fn read_at_an_index_ends_when_the_entry_is_applied() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let next = server.raft.status().last.index + 1;
    let freshness = Freshness::AtIndex(next);
    let mut read = server.call(move |raft| async move { raft.ensure_fresh(freshness).await });
    server.append(server.raft.status().term, &[b"x"]);
    assert_eq!(read.poll(), Some(Ok(next)));
}

#[test]
fn read_with_a_lag_ends_when_the_server_catches_up() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    server.state_machine.block();
    for _ in 0..3 {
        server.append(server.raft.status().term, &[b"x"]);
    }
    let last = server.raft.status().last.index;
    let mut read = server.call(|raft| async move { raft.ensure_fresh(Freshness::MaxLag(0)).await });
    server.turn();
    assert_eq!(read.poll(), None);
    server.state_machine.unblock();
    server.turn();
    assert_eq!(read.poll(), Some(Ok(last)));
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn applied_entries_wake_only_the_reads_that_await_them() {
    let cell = StatusCell::new(TestServer::uninitialized(|_| {}).raft.status());
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let wait = |index| -> BoxFuture<'static> {
        let mut watch = StatusWatch::new(Arc::clone(&cell));
        Box::pin(async move { watch.changed_or_applied(index).await })
    };
    let mut reads: Vec<_> = (1..=10_000).map(wait).collect();
    let is_done = |read: &mut BoxFuture<'static>| {
        Pin::new(read).poll(&mut Context::from_waker(&waker)).is_ready()
    };
    assert!(!reads.iter_mut().any(is_done));
    let apply = |applied| {
        cell.publish(|status| {
            status.applied = applied;
            false
        });
        wakes.0.swap(0, Ordering::Relaxed)
    };
    assert_eq!([apply(0), apply(1), apply(1), apply(9)], [0, 1, 0, 8]);
    assert!(is_done(&mut reads[8]) && !is_done(&mut reads[9]));
    // Every read checks again whether there is a leader.
    cell.publish(|_| true);
    assert_eq!(wakes.0.load(Ordering::Relaxed), 10_000 - 9);
}

/// The state machine may lag behind, but the server has joined before.
#[test]
fn member_stays_ready_during_a_membership_change() {
    let server = TestServer::new(|_| {});
    server.become_leader();
    assert_eq!(server.raft.status().health(), Health::Ready);
    server.state_machine.block();
    let _command = server.call(|raft| async move { raft.propose("x").await });
    server.run();
    let change = Change::Remove(3.into());
    let mut changed = server.call(|raft| async move { raft.change_membership(change).await });
    let index = server.wait_for(&mut changed).unwrap().index();
    let status = server.raft.status();
    assert!(status.applied < index);
    assert_eq!(status.health(), Health::Ready);
}

/// The state machine applies the log again, including the last change of the membership.
#[test]
fn restarted_member_is_not_joining() {
    let snapshots = Arc::new(MemorySnapshotStore::new());
    let before = TestServer::new(|parts| parts.snapshots = snapshots.clone());
    before.become_leader();
    before.wait_for(&mut before.call(|raft| async move { raft.propose("a").await })).unwrap();
    let change = Change::Remove(3.into());
    let mut removed = before.call(|raft| async move { raft.change_membership(change).await });
    before.wait_for(&mut removed).unwrap();
    let server = TestServer::uninitialized(|parts| {
        parts.log = Box::new(before.log.clone());
        parts.snapshots = snapshots.clone();
    });
    server.state_machine.block();
    for _ in 0..2 {
        let status = server.raft.status();
        assert!(status.applied < status.membership.index());
        assert!(matches!(status.health(), Health::NoLeader { .. }), "{status:?}");
        server.ticks(100);
    }
}
