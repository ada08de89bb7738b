//! A TCP transport for kontiki. It works with every [`Runtime`] and [`Net`].
//!
//! All messages to a peer share one connection. Each stream, which carries a snapshot, has its own.
//! A connection begins with a handshake that contains the versions, the cluster, the group and both
//! servers, so an unknown host is rejected before it can send a message. Messages that do not fit
//! in the queue of a peer are dropped and reported, and the consensus engine resends them.
//! `docs/formats.md` in kontiki's repository describes the protocol.
//!
//! The transport reconnects automatically, with a backoff of up to two seconds. A panic in a
//! [`Net`] or in its connections is logged, and counts as an error of that connection.
//!
//! # Security
//!
//! A host that reaches the peer port can read and change the state. Beyond loopback, a server
//! therefore starts only with [`Tcp::secret`] or [`Tcp::tls`], which need the feature `tls`, or
//! with [`Tcp::trust_network`].

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(all(doctest, feature = "tls"))]
#[doc = include_str!("../README.md")]
struct Readme;

mod accept;
mod addresses;
mod dial;
mod frames;
mod handshake;
mod incoming;
mod last_error;
mod list;
mod machines;
mod message_stream;
#[cfg(feature = "options")]
mod options;
mod outbox;
mod pieces;
mod progress;
mod readiness;
mod redial;
mod round_trip;
mod signal;
mod stats;
mod supervised;
mod tcp;
mod vanished;
mod writer;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::io;
use std::iter::successors;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use kontiki::runtime::{BoxFuture, ByteReader, Connector, Net, Runtime};
use kontiki::transport::{
    ConnectionCounters, Inbox, MachineState, Message, Peer, Transport, TransportError,
    TransportStats,
};
use kontiki::{Chain, GroupId, NodeId};

use self::addresses::AddressRules;
use self::incoming::Incoming;
use self::machines::Machines;
pub use self::message_stream::message_stream;
#[cfg(feature = "options")]
pub use self::options::ServerOptions;
use self::outbox::{Lane, Outbox};
use self::signal::{Running, Signal};
use self::stats::{Rejection, Stats, host_of};
use self::supervised::Supervised;
#[doc(hidden)]
pub use self::supervised::supervise;
pub use self::tcp::{Streams, Tcp};

/// Configuration of a [`TcpTransport`].
///
/// ```
/// use kontiki_transport_tcp::TcpConfig;
///
/// // Always end with the defaults, because later versions add fields.
/// let config = TcpConfig { max_connections: 1_000, ..TcpConfig::default() };
/// ```
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct TcpConfig {
    /// The maximum size of a message in bytes. Defaults to 16 MiB. A node does not start if its
    /// configuration allows larger messages. Peers that do not name a cluster can send at most 128
    /// KiB.
    pub max_message_bytes: u64,
    /// The maximum number of messages in the queue of one peer. Defaults to 4,096. Further messages
    /// are dropped. Requests and responses fill at most half of the queue, measured in messages and
    /// in bytes. The other half is reserved for the consensus engine, whose messages are also sent
    /// first.
    pub max_queued_messages: usize,
    /// The maximum total size of the messages in the queue of one peer, in bytes. Defaults to 64
    /// MiB. Further messages are dropped. An empty queue accepts one message of any size.
    pub max_queue_bytes: usize,
    /// The maximum duration of a handshake, for incoming and outgoing connections. Also limits each
    /// attempt to connect to an address. Defaults to 3 seconds. The lookup of a host name has its
    /// own limit; see [`Connector`].
    ///
    /// A connection also counts as dead if the peer is silent for this time after a ping, but at
    /// least for 3 seconds. Long writes add up to one [`stall_timeout`](Self::stall_timeout).
    pub handshake_timeout: Duration,
    /// The maximum time without progress during a write, a message or a stream. Defaults to 10
    /// seconds. It does not apply between two messages. On Linux, it is also the time after which a
    /// connection is closed if sent data is not acknowledged, for example after a network failure.
    pub stall_timeout: Duration,
    /// The maximum time between the end of a stream and its acknowledgement, in which the receiver
    /// stores the snapshot. Defaults to 60 seconds.
    pub snapshot_ack_timeout: Duration,
    /// The time without messages after which a connection is closed. Defaults to 60 seconds. The
    /// next message opens a new connection. Voters contact each other at least every 15 seconds, so
    /// that an election needs no new connection.
    pub idle_timeout: Duration,
    /// The maximum number of servers to which a group is connected, unless it has more members.
    /// Defaults to 64. If it is reached, a message to another server closes the least recently used
    /// connection to a server that is not a member.
    pub max_outgoing_connections: usize,
    /// The maximum number of incoming connections. Defaults to 256. Further connections are closed
    /// immediately. Each server has one connection for each group that it shares with this server,
    /// and one for each stream.
    pub max_connections: usize,
    /// The maximum number of incoming connections from unidentified peers, which have not named the
    /// cluster of this server. These are joining servers and unknown hosts. Defaults to 64. If a
    /// connection limit is reached, a new connection replaces one of these, so that unknown hosts
    /// cannot block members.
    pub max_unidentified_connections: usize,
    /// The maximum number of connections from unidentified peers with the same IP address. Defaults
    /// to 32, half of the limit for all of them, so that one host leaves room for others. Increase
    /// it if more servers or groups with the same address join at the same time.
    pub max_unidentified_per_address: usize,
    /// The maximum duration of a connection from an unidentified peer. Defaults to 10 seconds. The
    /// first message must arrive within [`handshake_timeout`](Self::handshake_timeout).
    pub unidentified_timeout: Duration,
    /// Permits addresses beyond loopback without a secret or certificates; see
    /// [`Tcp::trust_network`]. Defaults to `false`.
    pub trust_network: bool,
}

/// Another name for [`TcpConfig`], which also configures the transports over
/// QUIC, HTTP and messages.
pub type TransportConfig = TcpConfig;

impl Default for TcpConfig {
    fn default() -> Self {
        Self {
            max_message_bytes: 16 << 20,
            max_queued_messages: 4_096,
            max_queue_bytes: 64 << 20,
            handshake_timeout: Duration::from_secs(3),
            stall_timeout: Duration::from_secs(10),
            snapshot_ack_timeout: Duration::from_secs(60),
            idle_timeout: Duration::from_secs(60),
            max_outgoing_connections: 64,
            max_connections: 256,
            max_unidentified_connections: 64,
            max_unidentified_per_address: 32,
            unidentified_timeout: Duration::from_secs(10),
            trust_network: false,
        }
    }
}

impl TcpConfig {
    /// Limits all durations, so that they can be added to any time.
    fn limit_durations(mut self) -> Self {
        for limit in [
            &mut self.handshake_timeout,
            &mut self.stall_timeout,
            &mut self.snapshot_ack_timeout,
            &mut self.idle_timeout,
            &mut self.unidentified_timeout,
        ] {
            *limit = (*limit).min(LONGEST);
        }
        self
    }
}

/// Longer durations have the same effect.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);

/// A [`Transport`] over TCP. Dropping it closes the port and all connections.
pub struct TcpTransport {
    shared: Arc<Shared>,
}

struct Shared {
    runtime: Arc<dyn Runtime>,
    net: Arc<dyn Net>,
    connector: Connector,
    config: TcpConfig,
    address: String,
    address_rules: AddressRules,
    state: Mutex<State>,
    closed: Signal,
    incoming: Incoming,
    machines: Machines,
    stats: Mutex<Stats>,
}

struct State {
    groups: BTreeMap<GroupId, Group>,
    rng: fastrand::Rng,
    /// The time of the last warning of each kind.
    warnings: BTreeMap<&'static str, Instant>,
}

struct Group {
    inbox: Arc<dyn Inbox>,
    outboxes: BTreeMap<Peer, Arc<Outbox>>,
    /// Ends every task of the group.
    ended: Signal,
}

/// The state of a task that belongs to a group. It is created while the group is locked, so that
/// detaching the group waits for all its tasks.
struct GroupTask {
    // The inbox must be dropped before the task counts as ended. Fields are dropped in the order of
    // their declaration.
    inbox: Arc<dyn Inbox>,
    ended: Signal,
    _running: Running,
}

/// What the task of a new outbox needs from the locked state.
struct NewDialer {
    group_task: GroupTask,
    /// The peer whose outbox was closed to make room.
    evicted: Option<NodeId>,
    rng: fastrand::Rng,
}

impl Group {
    fn enter(&self) -> GroupTask {
        GroupTask {
            inbox: Arc::clone(&self.inbox),
            ended: self.ended.clone(),
            _running: self.ended.enter(),
        }
    }

    /// Adds an outbox. If there are too many, closes the least needed one and returns its peer.
    fn add_outbox(
        &mut self,
        peer: &Peer,
        shared: &Shared,
        now: Instant,
    ) -> (Arc<Outbox>, Option<NodeId>) {
        let config = &shared.config;
        let is_full = self.outboxes.len() >= config.max_outgoing_connections;
        let evicted = if is_full { self.evict(shared).and_then(|to| to.id) } else { None };

        let outbox = Arc::new(Outbox::new(config, now));
        self.outboxes.insert(peer.clone(), Arc::clone(&outbox));
        (outbox, evicted)
    }

    /// Closes the least recently used outbox that no member needs, and returns its peer. Members
    /// keep theirs, because their next heartbeat would open it again.
    fn evict(&mut self, shared: &Shared) -> Option<Peer> {
        let unneeded = self.outboxes.iter().filter(|(to, outbox)| !shared.is_member(to, outbox));
        let (evicted, _) = unneeded.min_by_key(|(_, outbox)| outbox.usage())?;
        let evicted = evicted.clone();
        self.close_outboxes(|to| *to == evicted);
        Some(evicted)
    }

    fn close_outboxes(&mut self, filter: impl Fn(&Peer) -> bool) {
        self.outboxes.retain(|to, outbox| {
            let closes = filter(to);
            if closes {
                outbox.close();
            }
            !closes
        });
    }
}

impl TcpTransport {
    /// Listens on `address`. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// Returns an error if the system cannot listen on the address, for example because the port is
    /// in use. Also returns one if the address is beyond loopback, unless `net` has
    /// TLS, or [`trust_network`](TcpConfig::trust_network) is set.
    pub async fn bind(
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
        address: &str,
        config: TcpConfig,
    ) -> io::Result<Arc<Self>> {
        // Cap the timeouts, so that adding them to the current time cannot overflow.
        let config = config.limit_durations();
        let net: Arc<dyn Net> = Arc::new(Supervised(net));
        let listener = net.listen(address).await?;

        // Only the listener knows for which address a name stands. It has accepted nothing yet.
        let address = listener.local_address()?;
        let address_rules = AddressRules::new(&*runtime, &*net, &address, &config)
            .map_err(|error| io::Error::new(io::ErrorKind::PermissionDenied, error))?;

        let rng = fastrand::Rng::with_seed(runtime.random());
        let shared = Arc::new(Shared {
            address,
            address_rules,
            connector: Connector::new(Arc::clone(&runtime), Arc::clone(&net)),
            net,
            runtime,
            config,
            state: Mutex::new(State { groups: BTreeMap::new(), rng, warnings: BTreeMap::new() }),
            closed: Signal::default(),
            incoming: Incoming::default(),
            machines: Machines::default(),
            stats: Mutex::default(),
        });

        // Accept connections in the background until the transport is dropped.
        let closed = shared.closed.clone();
        let listening = closed.enter();
        let port_freed = listener.closed();
        let accepting = accept::run(Arc::downgrade(&shared), listener);
        shared.runtime.spawn(Box::pin(async move {
            closed.until(accepting).await;
            port_freed.await;
            drop(listening);
        }));

        Ok(Arc::new(Self { shared }))
    }

    /// Returns the address on which this server listens, with the actual port.
    #[must_use]
    pub fn local_address(&self) -> &str {
        &self.shared.address
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.shared.closed.set();
        self.shared.incoming.close();
        for group in lock(&self.shared.state).groups.values() {
            group.ended.set();
        }
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport")
            .field("address", &self.shared.address)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Transport for TcpTransport {
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        let max_bytes = self.shared.config.max_message_bytes;
        if message_bytes > max_bytes {
            return Err(TransportError::TooLarge { bytes: message_bytes, max_bytes });
        }
        self.shared.address_rules.check(address)?;
        Ok(self.shared.config.max_queue_bytes as u64)
    }

    fn is_local(&self, address: &str) -> bool {
        self.shared.address_rules.is_local(address)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        let id = inbox.local().group;
        let group = Group { inbox, outboxes: BTreeMap::new(), ended: Signal::default() };
        if let Some(previous) = lock(&self.shared.state).groups.insert(id, group) {
            previous.ended.set();
        }
    }

    /// Queues a message for `peer`, and starts the task that connects to it if there is none.
    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let config = &self.shared.config;

        // The lane is the priority of the message in the queue of the peer (its outbox).
        let lane = Lane::of(&message);
        let frame = message.encode();
        let bytes = frame.len() as u64;
        if bytes > config.max_message_bytes {
            return Err(TransportError::TooLarge { bytes, max_bytes: config.max_message_bytes });
        }

        // Find the outbox of the peer in the Raft group of the message. A new outbox needs a dialer
        // task. If the group has too many outboxes, the least needed one is evicted.
        let now = self.shared.runtime.now();
        let mut state = lock(&self.shared.state);
        let State { groups, rng, .. } = &mut *state;
        let group = groups.get_mut(&message.group()).ok_or(TransportError::Detached)?;
        let (outbox, new_dialer) = match group.outboxes.get(peer) {
            Some(outbox) => (Arc::clone(outbox), None),
            None => {
                let (outbox, evicted) = group.add_outbox(peer, &self.shared, now);
                // `enter` counts the dialer as a running task of the group.
                let dialer = NewDialer { group_task: group.enter(), evicted, rng: rng.fork() };
                (outbox, Some(dialer))
            }
        };

        // Push while the state is locked, so that no task removes the outbox as idle in between.
        let pushed = outbox.push(lane, frame, now);
        drop(state);

        // Start or wake the task that sends the message.
        if let Some(dialer) = new_dialer {
            self.spawn_dialer(dialer, peer.clone(), outbox);
        }
        match pushed {
            Ok(Some(waker)) => waker.wake(),
            // The task is not waiting for a message, so it needs no wake-up.
            Ok(None) => {}
            Err(error) => {
                self.shared.count(|counters| counters.overflowed += 1);
                return Err(error);
            }
        }
        Ok(())
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        let group_task = self.shared.enter(head.group()).ok_or(TransportError::Detached)?;
        let sending = dial::send_stream(&self.shared, &*group_task.inbox, peer, head, body);
        group_task.ended.until(sending).await.unwrap_or(Err(TransportError::Detached))
    }

    fn disconnect(&self, group: GroupId, peer: NodeId) {
        let mut state = lock(&self.shared.state);
        let Some(group) = state.groups.get_mut(&group) else { return };
        group.close_outboxes(|to| to.id == Some(peer));
    }

    async fn test_machine(&self, peer: &Peer, patience: Duration) -> MachineState {
        match vanished::test(&self.shared, peer, patience.min(LONGEST)) {
            Some(test) => test.await,
            None => MachineState::Unknown,
        }
    }

    fn stats(&self) -> TransportStats {
        let now = self.shared.runtime.now();
        let state = lock(&self.shared.state);
        let outboxes = state.groups.values().flat_map(|group| &group.outboxes);
        let peers = outboxes.map(|(peer, outbox)| outbox.stats(peer, now)).collect();
        drop(state);

        let stats = self.shared.stats();
        let Stats { sent, received, counters, .. } = *stats;
        let error = stats.accept_error.recent(now);
        TransportStats { sent, received, counters, peers, rejections: stats.rejections(), error }
    }

    async fn detach(&self, group: GroupId) {
        let removed = lock(&self.shared.state).groups.remove(&group);
        if let Some(removed) = removed {
            removed.ended.set();
            removed.ended.all_ended().await;
        }
    }

    fn closed(&self) -> BoxFuture<'static> {
        let closed = self.shared.closed.clone();
        Box::pin(async move { closed.all_ended().await })
    }
}

impl TcpTransport {
    /// Starts the task that sends the messages of a new outbox.
    fn spawn_dialer(&self, dialer: NewDialer, peer: Peer, outbox: Arc<Outbox>) {
        let NewDialer { group_task, evicted, rng } = dialer;
        let shared = Arc::clone(&self.shared);
        self.shared.runtime.spawn(Box::pin(async move {
            // Move the whole value into the task. The closure would otherwise capture only the
            // fields that it uses.
            let group_task: GroupTask = group_task;
            if let Some(evicted) = evicted {
                group_task.inbox.unreachable(evicted);
            }

            let task = dial::run(shared, &*group_task.inbox, peer, outbox, rng);
            group_task.ended.until(task).await;
        }));
    }
}

impl Shared {
    /// Tells the operator and the nodes that the process has no file descriptor left.
    fn report_out_of_files(&self, error: &(dyn Error + 'static)) {
        if self.may_warn("out of files") {
            tracing::warn!(
                error = %Chain(error),
                "this server has no file descriptors left for connections to other servers; \
                 raise the limit on open files, or accept fewer clients"
            );
        }

        // Call the nodes outside of the lock.
        let groups: Vec<_> = lock(&self.state).groups.values().map(Group::enter).collect();
        for group in groups {
            group.inbox.out_of_descriptors();
        }
    }

    /// Frees file descriptors by closing connections that no member uses. Without this, unknown
    /// hosts could prevent members from connecting.
    fn make_room(&self) {
        for group in lock(&self.state).groups.values_mut() {
            group.evict(self);
        }
        self.incoming.evict();
    }

    /// Ends the pause between two attempts to reach a member, because it has connected itself.
    fn peer_connected(&self, group: GroupId, peer: NodeId) {
        let state = lock(&self.state);
        let Some(group) = state.groups.get(&group) else { return };
        let outboxes: Vec<_> = group
            .outboxes
            .iter()
            .filter(|(to, _)| to.id == Some(peer))
            .map(|(_, outbox)| Arc::clone(outbox))
            .collect();
        drop(state);

        for outbox in &outboxes {
            outbox.peer_connected();
        }
    }

    /// Followers exchange no messages of the engine, but need their connections for an election.
    fn is_member(&self, peer: &Peer, outbox: &Outbox) -> bool {
        outbox.usage().is_member || peer.id.is_some_and(|id| self.machines.is_identified(id))
    }

    fn has_groups(&self) -> bool {
        !lock(&self.state).groups.is_empty()
    }

    fn enter(&self, id: GroupId) -> Option<GroupTask> {
        lock(&self.state).groups.get(&id).map(Group::enter)
    }

    /// Removes an outbox if it is empty. Returns whether it was.
    fn remove_if_empty(&self, group: GroupId, outbox: &Arc<Outbox>) -> bool {
        let mut state = lock(&self.state);
        let is_empty = outbox.is_empty();
        if is_empty && let Some(group) = state.groups.get_mut(&group) {
            group.outboxes.retain(|_, other| !Arc::ptr_eq(other, outbox));
        }
        is_empty
    }

    /// Returns whether to log a warning. A host can cause any number of them, so each kind is
    /// logged only once per [`WARNING_INTERVAL`]. [`Transport::stats`] counts all.
    fn may_warn(&self, kind: &'static str) -> bool {
        let now = self.runtime.now();
        let mut state = lock(&self.state);
        let last = state.warnings.get(kind);
        let is_due = last.is_none_or(|last| now >= *last + WARNING_INTERVAL);
        if is_due {
            state.warnings.insert(kind, now);
        }
        is_due
    }

    fn count(&self, count: impl FnOnce(&mut ConnectionCounters)) {
        count(&mut self.stats().counters);
    }

    /// Counts a connection that was rejected or closed. `from` is the address of the peer.
    fn reject(&self, from: &str, reason: Rejection) {
        self.stats().reject(host_of(from), reason);
    }

    fn stats(&self) -> MutexGuard<'_, Stats> {
        // The code under the lock does not panic.
        lock(&self.stats)
    }
}

/// Returns whether an error or one of its causes means that no file descriptor is left.
fn is_out_of_files(error: &(dyn Error + 'static)) -> bool {
    successors(Some(error), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error())
        .any(|code| OUT_OF_FILES.contains(&code))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The code under the lock does not panic halfway through a change, so the data stays valid.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The minimum time between two warnings of the same kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// `EMFILE` and `ENFILE`, or on Windows `ERROR_TOO_MANY_OPEN_FILES` and `WSAEMFILE`.
const OUT_OF_FILES: [i32; 2] = if cfg!(windows) { [4, 10_024] } else { [24, 23] };
