//! The published status of a node, and notifications about its changes.

use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use futures::Stream;

use super::node_state::NodeState;
use crate::common::lock::lock;
use crate::results::event::{Event, EventKind};
use crate::results::status::Status;

/// Holds the latest state of the node, and its status. Readers never wait for the event loop.
#[derive(Debug)]
pub(crate) struct StatusCell {
    state: Mutex<WatchedStatus>,
    /// Copies of some fields, for reads of the local state without a lock.
    applied: AtomicU64,
    lag: AtomicU64,
    has_leader: AtomicBool,
    has_stopped: AtomicBool,
}

/// How current the state of this server is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) applied: u64,
    /// At most this many commands are committed, but not applied.
    pub(crate) lag: u64,
    pub(crate) has_leader: bool,
    pub(crate) has_stopped: bool,
}

#[derive(Debug)]
struct WatchedStatus {
    node: NodeState,
    /// The fields that `node` also has are only current after [`status`](Self::status).
    status: Status,
    /// Counts the changes that watchers are notified of.
    version: u64,
    /// The wakers of the pending watches.
    wakers: BTreeMap<WakerKey, Waker>,
    /// The number of the last watch.
    last_watch: u64,
    /// The latest events.
    events: VecDeque<Event>,
}

/// Identifies a pending watch, and sorts it by the entry that it awaits.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct WakerKey {
    /// The entry that must be applied, or [`NO_ENTRY`].
    awaited: u64,
    /// The number of the watch.
    watch: u64,
}

impl StatusCell {
    pub(in crate::driver) fn new(node: NodeState, status: Status) -> Arc<Self> {
        let cell = Self {
            state: Mutex::new(WatchedStatus {
                node,
                status,
                version: 0,
                wakers: BTreeMap::new(),
                last_watch: 0,
                events: VecDeque::new(),
            }),
            applied: AtomicU64::default(),
            lag: AtomicU64::default(),
            has_leader: AtomicBool::default(),
            has_stopped: AtomicBool::default(),
        };

        // Initialize the atomic copies.
        cell.publish(|_, _| false);
        Arc::new(cell)
    }

    /// Changes the state, and the fields that only the status has. Watchers are notified if
    /// `change` returns `true`.
    pub(in crate::driver) fn publish(
        &self,
        change: impl FnOnce(&mut NodeState, &mut Status) -> bool,
    ) {
        let mut state = lock(&self.state);
        let WatchedStatus { node, status, .. } = &mut *state;
        let is_change = change(node, status);

        // Update the copies that `position` reads without the lock.
        self.applied.store(node.applied, Ordering::Release);
        self.lag.store(node.lag, Ordering::Release);
        let has_leader = node.leader.is_some() && node.removed.is_none();
        self.has_leader.store(has_leader, Ordering::Release);
        self.has_stopped.store(node.stop_reason.is_some(), Ordering::Release);

        // Wake the watchers without the lock, because a waker is foreign code.
        let wakers = state.take_wakers(is_change);
        drop(state);
        for waker in wakers {
            waker.wake();
        }
    }

    /// Changes fields that only the status has. No watcher waits for them.
    pub(in crate::driver) fn show_quietly(&self, change: impl FnOnce(&mut Status)) {
        change(&mut lock(&self.state).status);
    }

    /// Adds an event, and notifies watchers. The oldest event is dropped if there are too many. No
    /// event follows after the node has stopped.
    pub(in crate::driver) fn record(&self, event: Event) {
        {
            let mut state = lock(&self.state);
            let last = state.events.back().map(|last| &last.kind);
            if matches!(last, Some(EventKind::Stopped(_))) {
                return;
            }

            let number = state.events.back().map_or(0, |last| last.number + 1);
            // Make room first, so that a full list does not double its capacity.
            state.drop_events(MAX_EVENTS - 1);
            state.events.push_back(Event { number, ..event });
        }
        self.publish(|_, _| true);
    }

    /// Drops all events except the latest ones.
    pub(in crate::driver) fn free_memory(&self) {
        let mut state = lock(&self.state);
        state.drop_events(MAX_IDLE_EVENTS);
        state.events.shrink_to_fit();
    }

    /// Returns how current the state of this server is, without a lock.
    pub(crate) fn position(&self) -> Position {
        // In the opposite order of the writes, so that the state is at least as new as its lag.
        let has_stopped = self.has_stopped.load(Ordering::Acquire);
        let has_leader = self.has_leader.load(Ordering::Acquire);
        let lag = self.lag.load(Ordering::Acquire);
        let applied = self.applied.load(Ordering::Acquire);
        Position { applied, lag, has_leader, has_stopped }
    }

    pub(crate) fn with_state<T>(&self, read: impl FnOnce(&NodeState) -> T) -> T {
        read(&lock(&self.state).node)
    }

    /// Calls `read` with the status, in order to show it to users.
    pub(crate) fn with_status<T>(&self, read: impl FnOnce(&Status) -> T) -> T {
        read(lock(&self.state).status())
    }
}

impl WatchedStatus {
    /// Returns the status. It is updated only here, because turns are far more frequent than reads.
    fn status(&mut self) -> &Status {
        self.node.show(&mut self.status);
        &self.status
    }

    /// Drops the oldest events, so that at most `max` stay.
    fn drop_events(&mut self, max: usize) {
        let surplus = self.events.len().saturating_sub(max);
        self.events.drain(..surplus);
    }

    /// Returns the wakers of all watches if the status has changed, and otherwise those of the
    /// watches that await an applied entry.
    fn take_wakers(&mut self, is_change: bool) -> Vec<Waker> {
        if is_change {
            self.version += 1;
            return std::mem::take(&mut self.wakers).into_values().collect();
        }

        let mut wakers = Vec::new();
        while let Some(first) = self.wakers.first_entry()
            && first.key().awaited <= self.node.applied
        {
            wakers.push(first.remove());
        }
        wakers
    }
}

/// Notifies of changes of a node's [`Status`], such as the role, the leader, the term, the
/// membership, the newest snapshot, and whether the node runs. Progress of the log causes no
/// notification.
#[derive(Debug)]
pub struct StatusWatch {
    cell: Arc<StatusCell>,
    seen_version: u64,
    number: u64,
    /// The entry whose application was awaited last, or [`NO_ENTRY`].
    awaited: u64,
}

impl StatusWatch {
    pub(crate) fn new(cell: Arc<StatusCell>) -> Self {
        let mut state = lock(&cell.state);
        state.last_watch += 1;
        let number = state.last_watch;
        let seen_version = state.version;
        drop(state);
        Self { cell, seen_version, number, awaited: NO_ENTRY }
    }

    /// Returns the status once it has changed since the last call, or since the watch was created.
    ///
    /// Several changes may be reported as one. The returned status is always the latest one.
    pub fn changed(&mut self) -> impl Future<Output = Status> + Send {
        poll_fn(|cx| self.poll_next(cx, NO_ENTRY, |watched| watched.status().clone()))
    }

    /// Like [`changed`](Self::changed), but returns the state of the node.
    pub(crate) async fn next_state(&mut self) -> NodeState {
        poll_fn(|cx| self.poll_next(cx, NO_ENTRY, |watched| watched.node.clone())).await
    }

    /// Waits until the status has changed since the last call, or until the state machine has
    /// applied the entry `index`.
    pub(crate) async fn changed_or_applied(&mut self, index: u64) {
        poll_fn(|cx| self.poll_next(cx, index, |_| ())).await;
    }

    fn waker_key(&self, awaited: u64) -> WakerKey {
        WakerKey { awaited, watch: self.number }
    }

    /// Calls `read` once the status has changed, or the entry `index` has been applied.
    fn poll_next<T>(
        &mut self,
        cx: &Context<'_>,
        index: u64,
        read: impl FnOnce(&mut WatchedStatus) -> T,
    ) -> Poll<T> {
        let mut state = lock(&self.cell.state);
        if state.version != self.seen_version || state.node.applied >= index {
            self.seen_version = state.version;
            return Poll::Ready(read(&mut state));
        }

        let old_waker = state.wakers.remove(&self.waker_key(self.awaited));
        state.wakers.insert(self.waker_key(index), cx.waker().clone());
        drop(state);
        // Dropped without the lock, because a waker is foreign code.
        drop(old_waker);
        self.awaited = index;
        Poll::Pending
    }
}

/// Returns the [events](Event) of a node, oldest first. A slow reader does not delay the node: if
/// more than 256 events are pending, the oldest ones are dropped, and their numbers are missing. A
/// node of a [`Host`](crate::Host) keeps only the latest 16 when its group has no requests.
///
/// As a [`Stream`], it can be combined with others.
#[derive(Debug)]
pub struct Events {
    watch: StatusWatch,
    next: u64,
}

impl Events {
    pub(crate) fn new(cell: Arc<StatusCell>) -> Self {
        Self { watch: StatusWatch::new(cell), next: 0 }
    }

    /// Waits for the next event. Returns `None` after the node has stopped.
    pub async fn next(&mut self) -> Option<Event> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Returns the next event, or `None` if there is none yet.
    pub fn try_next(&mut self) -> Option<Event> {
        let state = lock(&self.watch.cell.state);
        let event = state.events.iter().find(|event| event.number >= self.next)?.clone();
        self.next = event.number + 1;
        Some(event)
    }

    fn poll_event(&mut self, cx: &Context<'_>) -> Poll<Option<Event>> {
        loop {
            if let Some(event) = self.try_next() {
                return Poll::Ready(Some(event));
            }
            if self.watch.cell.with_state(|node| node.stop_reason.is_some()) {
                // The last event may have arrived in between.
                return Poll::Ready(self.try_next());
            }
            ready!(self.watch.poll_next(cx, NO_ENTRY, |_| ()));
        }
    }
}

impl Stream for Events {
    type Item = Event;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        self.get_mut().poll_event(cx)
    }
}

impl Drop for StatusWatch {
    fn drop(&mut self) {
        let waker = lock(&self.cell.state).wakers.remove(&self.waker_key(self.awaited));
        // Dropped without the lock, because a waker is foreign code.
        drop(waker);
    }
}

/// An index that is never applied.
const NO_ENTRY: u64 = u64::MAX;
/// The documentation of [`Events`] contains this number.
const MAX_EVENTS: usize = 256;
/// The number of events that a sleeping node keeps. The documentation of [`Events`] contains it.
const MAX_IDLE_EVENTS: usize = 16;
