//! An in-process network for kontiki, with fault injection for tests.
//!
//! The network uses the timers and the randomness of its [`Runtime`], so faults are reproducible on
//! a simulated runtime. Without faults, `send` delivers the message directly, within the task of
//! the sender.
//!
//! ```
//! # fn demo(runtime: std::sync::Arc<dyn kontiki::runtime::Runtime>) {
//! use std::time::Duration;
//! use kontiki_transport_memory::{Faults, Network};
//!
//! let network = Network::new(runtime);
//! let one = network.endpoint("one");
//! let delay = Duration::ZERO..Duration::from_millis(5);
//! network.set_faults(Faults { loss: 0.05, delay, ..Faults::default() });
//! network.isolate("one");
//! network.heal();
//! # }
//! ```

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod queue;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{AbortHandle, Abortable, Aborted, join_all};
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::transport::{Admission, Inbox, Message, Peer, Transport, TransportError};
use kontiki::{GroupId, NodeId, Removed};

use self::queue::Queue;
use self::streams::{RunningStream, Streams};

/// Faults of the network. They apply to messages. `loss` and `delay` also apply to the start of
/// streams.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "tests build it by literal")]
pub struct Faults {
    /// The probability that a message is lost, from 0 to 1.
    pub loss: f64,
    /// The probability that a message arrives twice, from 0 to 1.
    pub duplication: f64,
    /// The delay of a message, drawn at random for each one. Messages can therefore overtake each
    /// other, unless both ends of the range are the same.
    pub delay: Range<Duration>,
}

/// Counters of a [`Network`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Counters {
    /// Messages that were delivered, or will be delivered after a delay.
    pub delivered: u64,
    /// Messages lost because of [`Faults::loss`], or because too many were pending.
    pub lost: u64,
    /// Messages to an unknown server, or across a partition.
    pub undeliverable: u64,
}

/// An in-process network. Clones refer to the same network.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
}

struct Shared {
    runtime: Arc<dyn Runtime>,
    state: Mutex<State>,
    queue: Arc<Queue>,
}

/// The address of a server and one of its groups.
type GroupAddress = (String, GroupId);

struct State {
    inboxes: BTreeMap<GroupAddress, Arc<dyn Inbox>>,
    streams: Streams,
    faults: Faults,
    encoded: bool,
    cuts: BTreeSet<(String, String)>,
    isolated: BTreeSet<String>,
    rng: fastrand::Rng,
    counters: Counters,
}

impl Network {
    /// Creates a network without faults.
    #[must_use]
    pub fn new(runtime: impl Runtime) -> Self {
        let runtime: Arc<dyn Runtime> = Arc::new(runtime);
        let state = State {
            inboxes: BTreeMap::new(),
            streams: Streams::default(),
            faults: Faults::default(),
            encoded: cfg!(debug_assertions),
            cuts: BTreeSet::new(),
            isolated: BTreeSet::new(),
            rng: fastrand::Rng::with_seed(runtime.random()),
            counters: Counters::default(),
        };
        let queue = Queue::start(&runtime);
        Self { shared: Arc::new(Shared { runtime, state: Mutex::new(state), queue }) }
    }

    /// Returns the transport of the server at `address`.
    #[must_use]
    pub fn endpoint(&self, address: impl Into<String>) -> Arc<MemoryTransport> {
        Arc::new(MemoryTransport { network: self.clone(), address: address.into() })
    }

    /// Sets the faults of the network from now on.
    pub fn set_faults(&self, faults: Faults) {
        self.lock().faults = faults;
    }

    /// Sets whether every message is encoded and decoded. Defaults to `true` in debug builds, so
    /// that tests cover the encoding.
    pub fn set_encoded(&self, encoded: bool) {
        self.lock().encoded = encoded;
    }

    /// Stops all traffic between `a` and `b`.
    pub fn partition(&self, a: &str, b: &str) {
        let mut state = self.lock();
        state.cuts.insert((a.to_owned(), b.to_owned()));
        state.cuts.insert((b.to_owned(), a.to_owned()));
    }

    /// Stops all traffic to and from one server.
    pub fn isolate(&self, address: &str) {
        self.lock().isolated.insert(address.to_owned());
    }

    /// Restores all traffic. Does not change the [`Faults`].
    pub fn heal(&self) {
        let mut state = self.lock();
        state.cuts.clear();
        state.isolated.clear();
    }

    /// Returns the counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.lock().counters
    }

    /// Queues a message that was already counted as delivered. If the queue is full, counts the
    /// message as lost instead.
    fn deliver_later(&self, delay: Duration, inbox: Arc<dyn Inbox>, message: Message) {
        let is_queued = self.shared.queue.push(delay, inbox, message);
        if !is_queued {
            let counters = &mut self.lock().counters;
            counters.delivered -= 1;
            counters.lost += 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

/// The destination of a message.
struct Route {
    inbox: Arc<dyn Inbox>,
    /// Set if the cluster has removed the sender.
    removal: Option<Removal>,
}

/// Tells the sender of a message that the cluster has removed it.
struct Removal {
    sender: Arc<dyn Inbox>,
    /// The receiver of the message, which knows of the removal.
    reported_by: NodeId,
    removed: Removed,
}

impl Route {
    /// Informs the sender if it was removed, and returns the destination. Must be called after the
    /// lock of the network was released.
    fn report_removal_and_get_inbox(self) -> Arc<dyn Inbox> {
        if let Some(Removal { sender, reported_by, removed }) = self.removal {
            sender.removed(reported_by, removed);
        }
        self.inbox
    }
}

impl State {
    /// Finds the inbox for a message from the address `from`. Returns the reason if the message
    /// cannot be delivered.
    ///
    /// If the receiver knows that the cluster has removed the sender, the message is still
    /// delivered, and the route also has a `removal` notice for the sender.
    fn route(&self, from: &str, peer: &Peer, message: &Message) -> Result<Route, String> {
        if self.is_partitioned(from, &peer.address) {
            return Err(format!("{from} cannot reach {} because of a partition", peer.address));
        }

        let key = (peer.address.clone(), message.group());
        let Some(inbox) = self.inboxes.get(&key) else {
            return Err(format!("there is no server at {}", peer.address));
        };
        let node = inbox.local().node;
        if peer.id.is_some_and(|id| id != node) {
            return Err(format!("the server at {} is {node}", peer.address));
        }

        let removal = match inbox.accepts(message.cluster(), message.from()) {
            Admission::Accepted => None,
            Admission::Rejected => return Err(format!("{node} belongs to another cluster")),
            Admission::Removed(removed) => self.removal_notice(from, peer, message, removed),
        };

        Ok(Route { inbox: Arc::clone(inbox), removal })
    }

    /// Returns the notice for a removed server that has sent `message`. Returns `None` if the
    /// sender must not get one.
    fn removal_notice(
        &self,
        from: &str,
        peer: &Peer,
        message: &Message,
        removed: Removed,
    ) -> Option<Removal> {
        // Another server may have taken over the address of the sender.
        let sender = self.inboxes.get(&(from.to_owned(), message.group()))?;
        if sender.local().node != message.from() {
            return None;
        }

        // The sender trusts a notice only from a receiver that it has addressed by its id. As on a
        // real network, any other receiver could be an unknown host.
        let reported_by = peer.id?;
        Some(Removal { sender: Arc::clone(sender), reported_by, removed })
    }

    fn is_partitioned(&self, from: &str, to: &str) -> bool {
        let is_cut = !self.cuts.is_empty() && self.cuts.contains(&(from.to_owned(), to.to_owned()));
        is_cut || self.isolated.contains(from) || self.isolated.contains(to)
    }

    fn occurs(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.rng.f64() < probability
    }

    fn delay(&mut self) -> Duration {
        let Range { start, end } = self.faults.delay.clone();
        let spread = end.saturating_sub(start);
        if spread.is_zero() {
            return start;
        }
        start + spread.mul_f64(self.rng.f64())
    }
}

/// The transport of one server in a [`Network`].
///
/// A stream runs in the task of its sender. `detach` waits at both ends until that task was polled
/// again. While the runtime of the sender is paused, the receiver therefore cannot complete its
/// shutdown.
#[derive(Debug)]
pub struct MemoryTransport {
    network: Network,
    address: String,
}

#[async_trait]
impl Transport for MemoryTransport {
    fn is_local(&self, _: &str) -> bool {
        true
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        let key = (self.address.clone(), inbox.local().group);
        self.network.lock().inboxes.insert(key, inbox);
    }

    /// Passes a message to the inbox of `peer`, subject to the faults of the network.
    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let mut state = self.network.lock();
        let route = match state.route(&self.address, peer, &message) {
            Ok(route) => route,
            Err(reason) => {
                state.counters.undeliverable += 1;
                return Err(TransportError::Unreachable { reason });
            }
        };

        // Draw the faults of this message: loss, duplication and delay.
        let loss = state.faults.loss;
        if state.occurs(loss) {
            state.counters.lost += 1;
            return Ok(());
        }
        let duplication = state.faults.duplication;
        let is_duplicated = state.occurs(duplication);
        let duplicate_delay = if is_duplicated { Some(state.delay()) } else { None };
        let delay = state.delay();
        state.counters.delivered += if is_duplicated { 2 } else { 1 };
        let uses_wire_format = state.encoded;
        drop(state);

        // Call the inboxes without the lock of the network. If the cluster has removed the sender,
        // it is notified first.
        let inbox = route.report_removal_and_get_inbox();
        let message = if uses_wire_format { encode_and_decode(message) } else { message };
        if let Some(duplicate_delay) = duplicate_delay {
            self.network.deliver_later(duplicate_delay, Arc::clone(&inbox), message.clone());
        }
        if delay.is_zero() {
            inbox.deliver(message);
        } else {
            self.network.deliver_later(delay, inbox, message);
        }
        Ok(())
    }

    /// Passes a message with a large body to the inbox of `peer`, and waits for the result.
    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        // Do all that needs the lock of the network before the first await.
        let (route, delay, running_stream, abort_registration) = {
            let mut state = self.network.lock();
            let route = state.route(&self.address, peer, &head);
            let route = route.map_err(|reason| TransportError::Unreachable { reason })?;

            let loss = state.faults.loss;
            if state.occurs(loss) {
                state.counters.lost += 1;
                return Err(unreachable("the stream was lost"));
            }

            // Register the stream, so that detaching either endpoint aborts it.
            let endpoints = [&self.address, &peer.address].map(|name| (name.clone(), head.group()));
            let (abort_handle, abort_registration) = AbortHandle::new_pair();
            let (stream_number, end_guard) = state.streams.begin(endpoints, abort_handle);
            let running_stream = RunningStream {
                network: self.network.clone(),
                number: stream_number,
                _ended: end_guard,
            };

            let delay = state.delay();
            (route, delay, running_stream, abort_registration)
        };

        // Notify the sender if the cluster has removed it, and get the inbox of the receiver.
        let inbox = route.report_removal_and_get_inbox();

        // The receiver reads the body within this task, after the delay of the network.
        let runtime = Arc::clone(&self.network.shared.runtime);
        let receiving = async move {
            if !delay.is_zero() {
                runtime.timer(runtime.now() + delay).await;
            }
            inbox.receive_stream(encode_and_decode(head), body).await
        };
        let received = Abortable::new(receiving, abort_registration).await;

        // Dropping `running_stream` marks the stream as ended. That must happen only now, after
        // `receiving` has dropped the body and the inbox.
        drop(running_stream);
        match received {
            Ok(result) => result.map_err(TransportError::Rejected),
            Err(Aborted) => Err(unreachable("one of the servers was detached")),
        }
    }

    async fn detach(&self, group: GroupId) {
        let address = (self.address.clone(), group);
        let (removed, streams) = {
            let mut state = self.network.lock();
            let removed = state.inboxes.remove(&address);
            let streams = state.streams.abort(&address);
            (removed, streams)
        };

        if let Some(inbox) = removed {
            self.network.shared.queue.remove_inbox(&inbox);
        }
        join_all(streams).await;
    }
}

fn unreachable(reason: &str) -> TransportError {
    TransportError::Unreachable { reason: reason.to_owned() }
}

fn encode_and_decode(message: Message) -> Message {
    Message::decode(message.encode().into_bytes()).expect("an encoded message can be decoded")
}
