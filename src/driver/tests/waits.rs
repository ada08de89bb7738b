//! Waits end when the awaited event occurs, not at a later check.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::SystemTime;

use futures::StreamExt as _;
use futures::executor::block_on;

use super::server::TestServer;
use crate::common::interleavings::{Task, interleavings};
use crate::driver::NodeState;
use crate::driver::shared::status_cell::{Events, StatusCell, StatusWatch};
use crate::error::StopReason;
use crate::membership::Change;
use crate::results::event::{Event, EventKind};
use crate::results::operations::Freshness;
use crate::results::status::{Health, Status};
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
    let cell = new_cell(&new_state());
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
        cell.publish(|node, _| {
            node.applied = applied;
            false
        });
        wakes.0.swap(0, Ordering::Relaxed)
    };
    assert_eq!([apply(0), apply(1), apply(1), apply(9)], [0, 1, 0, 8]);
    assert!(is_done(&mut reads[8]) && !is_done(&mut reads[9]));
    // Every read checks again whether there is a leader.
    cell.publish(|_, _| true);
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

fn new_state() -> NodeState {
    TestServer::uninitialized(|_| {}).raft.node_state()
}

fn new_cell(first: &NodeState) -> Arc<StatusCell> {
    StatusCell::new(first.clone(), Status::new(first.id))
}

fn record(cell: &StatusCell, kind: EventKind) {
    cell.record(Event { number: 0, at: SystemTime::UNIX_EPOCH, kind, details: String::new() });
}

fn change(cell: &StatusCell, is_change: bool, change: impl FnOnce(&mut NodeState)) {
    cell.publish(|node, _| {
        change(node);
        is_change
    });
}

/// The event loop applies an entry and changes the term, in both orders. The watcher creates its
/// watch, and then alternately looks at the status and waits. Another watch comes and goes.
#[test]
fn every_order_shows_a_watcher_the_last_status() {
    let (first, orders) = (new_state(), interleavings(&[2, 4, 2]));
    for (order, applies_at) in orders.iter().flat_map(|order| [(order, 0), (order, 1)]) {
        let (cell, mut task) = (new_cell(&first), Task::default());
        let (mut watch, mut other, mut seen) = (None, None, None);
        let mut step_watcher = || match (&mut watch, seen) {
            (None, _) => watch = Some(StatusWatch::new(Arc::clone(&cell))),
            (Some(_), None) => {
                seen = Some(cell.with_status(|status| (status.applied, status.term)))
            }
            (Some(watch), Some((applied, _))) => {
                let changed = pin!(watch.changed_or_applied(applied + 1));
                seen = seen.filter(|_| task.poll(|cx| changed.poll(cx)).is_pending());
            }
        };
        for &step in order {
            match step {
                (0, at) if at == applies_at => change(&cell, false, |node| node.applied = 1),
                (0, _) => change(&cell, true, |node| node.term = 7),
                (1, _) => step_watcher(),
                (_, 0) => {
                    let watch = other.insert(StatusWatch::new(Arc::clone(&cell)));
                    let _ = Task::default().poll(|cx| pin!(watch.changed_or_applied(1)).poll(cx));
                }
                _ => other = None,
            }
        }
        (0..5).for_each(|_| step_watcher());
        assert_eq!(seen, Some((1, 7)), "{order:?}");
    }
}

#[test]
fn every_order_shows_a_reader_all_events_and_the_end() {
    let first = new_state();
    for order in interleavings(&[3, 4]) {
        let (cell, mut task) = (new_cell(&first), Task::default());
        let (mut events, mut read) = (Events::new(Arc::clone(&cell)), Vec::new());
        let mut step_reader = || {
            if let Poll::Ready(event) = task.poll(|cx| events.poll_next_unpin(cx)) {
                read.push(event.map(|event| event.number));
            }
        };
        for step in &order {
            match step {
                (0, 2) => change(&cell, true, |all| all.stop_reason = Some(StopReason::Shutdown)),
                (0, _) => record(&cell, EventKind::DiskStalled),
                _ => step_reader(),
            }
        }
        (0..3).for_each(|_| step_reader());
        assert_eq!(read[..3], [Some(0), Some(1), None], "{order:?}");
    }
}

/// Both readers take several locks or atomic values in one call, so only threads can come in
/// between. After a lost wake-up, the test would hang.
#[test]
fn threads_miss_no_event_and_no_lag() {
    const COMMITTED: u64 = 20;
    let first = NodeState { lag: COMMITTED, ..new_state() };
    for _ in 0..500 {
        let cell = new_cell(&first);
        thread::scope(|scope| {
            scope.spawn(|| {
                for applied in 1..=COMMITTED {
                    change(&cell, false, |all| (all.applied, all.lag) = (applied, all.lag - 1));
                    record(&cell, EventKind::DiskStalled);
                }
                change(&cell, true, |node| node.stop_reason = Some(StopReason::Shutdown));
            });
            let positions = Events::new(Arc::clone(&cell)).map(|_| cell.position());
            let positions: Vec<_> = block_on(positions.collect());
            assert_eq!(positions.len() as u64, COMMITTED);
            assert!(positions.iter().all(|seen| seen.applied + seen.lag >= COMMITTED));
        });
    }
}
