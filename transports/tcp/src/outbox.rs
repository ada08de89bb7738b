//! The queue of messages to one peer.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use kontiki::transport::{Frame, Message, Peer, PeerStats, RaftKind, Traffic, TransportError};

use crate::TcpConfig;
use crate::last_error::LastError;
use crate::lock;
use crate::signal::Signal;

/// A bounded queue with three lanes. Heartbeats, votes and acknowledgements are sent first, because
/// the leader would step down if they had to wait behind megabytes of commands. Entries of the log
/// are sent before requests and responses.
pub(crate) struct Outbox {
    state: Mutex<State>,
    closing: Signal,
    max_messages: usize,
    max_bytes: usize,
}

/// The priority of a message. Messages in the same lane stay in order.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Lane {
    /// Heartbeats, votes and acknowledgements.
    Control,
    /// Appends, which must not overtake earlier ones. A server that is asked to start an election
    /// should first receive the entries before that message.
    Appends,
    Requests,
}

impl Lane {
    pub(crate) fn of(message: &Message) -> Self {
        match message.summary().map(|summary| summary.kind) {
            None => Self::Requests,
            Some(RaftKind::Append | RaftKind::TimeoutNow) => Self::Appends,
            Some(_) => Self::Control,
        }
    }
}

struct State {
    /// The queue of each [`Lane`].
    queues: [Queue; 3],
    waker: Option<Waker>,
    closed: bool,
    usage: Usage,
    peer_connected: Signal,
    /// The statistics of the connections. [`Outbox::stats`] adds the peer and the queued messages.
    link: PeerStats,
    error: LastError,
}

/// The priority of an outbox. If there are too many, the one with the lowest priority is closed.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Usage {
    /// Only members of the cluster receive messages of the consensus engine.
    pub(crate) is_member: bool,
    pub(crate) last_push: Instant,
}

/// The messages of one write.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) messages: Vec<Frame>,
    /// The size without frame headers.
    pub(crate) size: Traffic,
}

impl Batch {
    fn has_room(&self) -> bool {
        self.size.bytes < WRITE_BYTES
    }
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<Frame>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, frame: Frame) {
        self.bytes += frame.len();
        self.frames.push_back(frame);
    }

    /// Moves the first message to a batch, if there is one.
    fn pop_into(&mut self, batch: &mut Batch) {
        let Some(frame) = self.frames.pop_front() else { return };
        let bytes = frame.len();
        self.bytes -= bytes;
        batch.size.add(1, bytes as u64);
        batch.messages.push(frame);
    }
}

impl State {
    fn queued(&self) -> Traffic {
        Traffic {
            messages: self.queues.iter().map(|queue| queue.frames.len() as u64).sum(),
            bytes: self.queues.iter().map(|queue| queue.bytes as u64).sum(),
        }
    }
}

impl Outbox {
    pub(crate) fn new(config: &TcpConfig, now: Instant) -> Self {
        let state = State {
            queues: Default::default(),
            waker: None,
            closed: false,
            usage: Usage { is_member: false, last_push: now },
            peer_connected: Signal::default(),
            link: PeerStats::default(),
            error: LastError::default(),
        };
        Self {
            state: Mutex::new(state),
            closing: Signal::default(),
            max_messages: config.max_queued_messages,
            max_bytes: config.max_queue_bytes,
        }
    }

    /// Adds a message. Returns the waker of the task that sends it, if this task is waiting.
    pub(crate) fn push(
        &self,
        lane: Lane,
        frame: Frame,
        now: Instant,
    ) -> Result<Option<Waker>, TransportError> {
        let mut state = lock(&self.state);
        state.usage.last_push = now;
        if lane != Lane::Requests {
            state.usage.is_member = true;
        }

        if !self.has_room(&state, lane, frame.len()) {
            return Err(TransportError::Full);
        }
        state.queues[lane as usize].push(frame);
        Ok(state.waker.take())
    }

    /// Returns whether a message fits. All lanes share the limits, but requests fill at most half
    /// of the queue. An empty lane accepts a message of any size. Without this, a message larger
    /// than the queue could never be sent, and an entry of the log would block all later ones.
    fn has_room(&self, state: &State, lane: Lane, bytes: usize) -> bool {
        let [control, appends, requests] = &state.queues;
        let queued = state.queued();
        if queued.messages >= self.max_messages as u64 {
            return false;
        }

        let fits = queued.bytes + bytes as u64 <= self.max_bytes as u64;
        match lane {
            Lane::Control => fits || control.frames.is_empty(),
            Lane::Appends => fits || appends.frames.is_empty(),
            Lane::Requests if requests.frames.is_empty() => true,
            Lane::Requests => {
                let is_within_share = requests.frames.len() < self.max_messages / 2
                    && requests.bytes + bytes <= self.max_bytes / 2;
                fits && is_within_share
            }
        }
    }

    /// Removes and returns the messages of the next write. Returns `None` if the outbox is closed.
    ///
    /// The queues have this priority: Raft's control messages (heartbeats, votes,
    /// acknowledgements), appends, and then the requests and responses outside of Raft. Each write
    /// takes at least one message from the last queue, so that a long series of appends cannot
    /// starve it.
    pub(crate) fn poll_take(&self, cx: &Context<'_>) -> Poll<Option<Batch>> {
        let mut state = lock(&self.state);
        if state.closed {
            return Poll::Ready(None);
        }

        let mut batch = Batch::default();
        let [control, appends, requests] = &mut state.queues;
        for queue in [control, appends] {
            while batch.has_room() && !queue.frames.is_empty() {
                queue.pop_into(&mut batch);
            }
        }

        // The first request is added even if the batch is full.
        while !requests.frames.is_empty() {
            requests.pop_into(&mut batch);
            if !batch.has_room() {
                break;
            }
        }

        if batch.messages.is_empty() {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(batch))
    }

    /// Drops all queued messages, because they were intended for a connection that has failed.
    pub(crate) fn clear(&self) {
        lock(&self.state).queues = Default::default();
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).queued().messages == 0
    }

    pub(crate) fn usage(&self) -> Usage {
        lock(&self.state).usage
    }

    pub(crate) fn update_link(&self, change: impl FnOnce(&mut PeerStats)) {
        change(&mut lock(&self.state).link);
    }

    pub(crate) fn record_error(&self, error: &(dyn Error + 'static), now: Instant) {
        lock(&self.state).error.set(error, now);
    }

    pub(crate) fn stats(&self, peer: &Peer, now: Instant) -> PeerStats {
        let state = lock(&self.state);
        PeerStats {
            id: peer.id,
            address: peer.address.clone(),
            queued: state.queued(),
            error: state.error.recent(now),
            ..state.link.clone()
        }
    }

    /// Returns a signal that is set when the peer next connects to this server.
    pub(crate) fn watch_peer(&self) -> Signal {
        lock(&self.state).peer_connected.clone()
    }

    pub(crate) fn peer_connected(&self) {
        let signal = std::mem::take(&mut lock(&self.state).peer_connected);
        signal.set();
    }

    /// Runs `task` until the outbox is closed.
    pub(crate) async fn while_open<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        self.closing.until(task).await
    }

    /// Ends the task that sends the messages, after the current write.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        let waker = state.waker.take();
        drop(state);

        self.closing.set();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The approximate size of one write.
const WRITE_BYTES: u64 = 256 << 10;
