//! A wrapper around the transport that reports messages to the checker. It also injects message
//! faults if whole messages are transferred.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fastrand::Rng;
use futures::io::AsyncReadExt as _;
use futures::{TryStreamExt as _, stream};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::transport::{
    Admission, Inbox, Local, MachineState, Message, Peer, RaftKind, StreamRejected, Transport,
    TransportError,
};
use kontiki::{ClusterId, GroupId, NodeId, Removed};

use crate::bandwidth::{Bandwidth, Throttled};
use crate::checker::Checker;
use crate::directory::{Directory, address};
use crate::evidence::Inboxes;
use crate::options::Options;
use crate::own_id::OwnId;
use crate::plan::{Effect, MessageKind, Moment};
use crate::random::{Stream, stream};
use crate::requests::Request;
use crate::unknown_peers::as_unknown_peer;

/// The faults and the bandwidth of the links between servers.
pub(crate) struct Links {
    pub(crate) directory: Directory,
    pub(crate) inboxes: Inboxes,
    sim: Sim,
    checker: Checker,
    servers: Vec<u64>,
    state: Mutex<State>,
}

struct State {
    rng: Rng,
    misdelivery_ppm: u32,
    echo_ppm: u32,
    stranger_ppm: u32,
    /// The number of bytes within which half of all transfers are cut, or 0.
    cut_within: u64,
    cuts: BTreeSet<(u64, u64)>,
    /// Like `cuts`, but connections in the other direction work.
    blocked_ports: BTreeSet<(u64, u64)>,
    planned_crashes: BTreeMap<u64, Moment>,
    /// Servers that are to be isolated at a moment, and for how long.
    planned_isolations: BTreeMap<u64, (Moment, Duration)>,
    /// Links that delay their messages until this time.
    clogs: BTreeMap<(u64, u64), Duration>,
    mutes: BTreeSet<(u64, MessageKind)>,
    disturbances: Vec<Disturbance>,
    /// The node that does not get the next response to its commands.
    loses_response: Option<NodeId>,
    /// How often all links were healed.
    heal_count: u64,
    bandwidth: Bandwidth,
    /// Earlier messages, which may be delivered again.
    earlier: VecDeque<(Peer, Message)>,
}

/// A planned disturbance of a single message.
pub(crate) struct Disturbance {
    /// The number of messages up to this one.
    pub(crate) count: u64,
    pub(crate) effect: Effect,
    /// The duration of an isolation.
    pub(crate) time: Duration,
}

impl Links {
    /// Returns links that have no faults yet.
    pub(crate) fn new(options: &Options, sim: Sim, checker: Checker) -> Self {
        let state = State {
            rng: stream(options.seed, Stream::Messages),
            misdelivery_ppm: 0,
            echo_ppm: 0,
            stranger_ppm: 0,
            cut_within: 0,
            cuts: BTreeSet::new(),
            blocked_ports: BTreeSet::new(),
            planned_crashes: BTreeMap::new(),
            planned_isolations: BTreeMap::new(),
            clogs: BTreeMap::new(),
            mutes: BTreeSet::new(),
            disturbances: Vec::new(),
            loses_response: None,
            heal_count: 0,
            bandwidth: Bandwidth::new(options),
            earlier: VecDeque::new(),
        };

        let servers = options.servers().collect();
        let directory = Directory::default();
        let inboxes = Inboxes::default();
        Self { directory, inboxes, sim, checker, servers, state: Mutex::new(state) }
    }

    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.lock().cuts.insert((from, to));
    }

    /// Drops all that `from` sends to the port of `to`, until all links are healed.
    pub(crate) fn block_port(&self, from: u64, to: u64) {
        self.cut(from, to);
        self.lock().blocked_ports.insert((from, to));
    }

    fn is_blocked(&self, from: u64, to: u64) -> bool {
        self.lock().blocked_ports.contains(&(from, to))
    }

    pub(crate) fn reconnect(&self, from: u64, to: u64) {
        self.lock().cuts.remove(&(from, to));
    }

    pub(crate) fn heal(&self) {
        let mut state = self.lock();
        state.cuts.clear();
        state.blocked_ports.clear();
        state.planned_crashes.clear();
        state.planned_isolations.clear();
        state.clogs.clear();
        state.mutes.clear();
        state.disturbances.clear();
        state.loses_response = None;
        state.heal_count += 1;
    }

    /// Sets whether messages are misdelivered, or repeated later or by unknown peers.
    pub(crate) fn set_faulty(&self, options: &Options, faulty: bool) {
        let mut state = self.lock();
        state.misdelivery_ppm = if faulty { options.misdelivery_ppm } else { 0 };
        state.echo_ppm = if faulty { options.echo_ppm } else { 0 };
        state.stranger_ppm = if faulty { options.stranger_ppm } else { 0 };
    }

    /// Delays the messages of a link until this virtual time.
    pub(crate) fn clog(&self, from: u64, to: u64, until: Duration) {
        self.lock().clogs.insert((from, to), until);
    }

    /// Drops this kind of message from a server, until `unmute` is called.
    pub(crate) fn mute(&self, server: u64, kind: MessageKind) {
        self.lock().mutes.insert((server, kind));
    }

    pub(crate) fn unmute(&self, server: u64, kind: MessageKind) {
        self.lock().mutes.remove(&(server, kind));
    }

    /// Returns whether messages from one server to another are lost.
    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.lock().cuts.contains(&(from, to))
    }

    /// Returns whether some messages of a server are lost or late, although its links work.
    pub(crate) fn is_disturbed(&self, server: u64) -> bool {
        let now = self.sim.elapsed();
        let state = self.lock();
        let is_muted = state.mutes.iter().any(|(muted, _)| *muted == server);
        let is_clogged = state
            .clogs
            .iter()
            .any(|(&(from, to), &until)| (from == server || to == server) && until > now);
        is_muted || is_clogged
    }

    fn is_muted(&self, server: u64, kind: RaftKind) -> bool {
        let kind = MessageKind::of(kind);
        kind.is_some_and(|kind| self.lock().mutes.contains(&(server, kind)))
    }

    /// Returns the delay of a message that is sent now.
    fn delay_of(&self, from: u64, to: u64, now: Duration) -> Option<Duration> {
        self.lock().clogs.get(&(from, to)).and_then(|until| until.checked_sub(now))
    }

    /// Cuts half of all transfers within this number of bytes. 0 cuts none.
    pub(crate) fn cut_transfers_within(&self, bytes: u64) {
        self.lock().cut_within = bytes;
    }

    /// Returns the time that it takes to send this many bytes of a stream.
    pub(crate) fn stream(&self, link: (u64, u64), bytes: usize) -> Duration {
        let now = self.sim.elapsed();
        self.lock().bandwidth.stream(link, bytes, now)
    }

    /// Kills the server at the next such moment.
    pub(crate) fn crash_at(&self, server: u64, moment: Moment) {
        self.lock().planned_crashes.insert(server, moment);
    }

    /// Isolates the server from all others at the next such moment.
    pub(crate) fn isolate_at(&self, server: u64, moment: Moment, time: Duration) {
        self.lock().planned_isolations.insert(server, (moment, time));
    }

    pub(crate) fn disturb_message(&self, disturbance: Disturbance) {
        self.lock().disturbances.push(disturbance);
    }

    pub(crate) fn lose_next_response(&self, to: NodeId) {
        self.lock().loses_response = Some(to);
    }

    /// Returns whether this response to commands is to be lost.
    fn take_response_loss(&self, response: &Message) -> bool {
        self.lock().loses_response.take_if(|id| response.to() == Some(*id)).is_some()
    }

    /// Counts a message. Returns what is planned for it.
    fn next_disturbance(&self) -> Option<Disturbance> {
        let mut state = self.lock();
        // Two may be planned for the same message. The second one then gets the next message.
        for planned in &mut state.disturbances {
            planned.count = planned.count.saturating_sub(1);
        }
        let due = state.disturbances.iter().position(|planned| planned.count == 0)?;
        Some(state.disturbances.swap_remove(due))
    }

    /// Isolates the server if this is planned at this moment.
    fn isolate_at_moment(self: &Arc<Self>, server: u64, moment: Moment) {
        let planned = self.lock().planned_isolations.get(&server).copied();
        let Some((_, time)) = planned.filter(|(planned, _)| *planned == moment) else { return };
        self.lock().planned_isolations.remove(&server);
        self.checker.sometimes("a server was isolated at a chosen moment");
        self.isolate(server, time);
    }

    /// Isolates a server from all others for a while.
    fn isolate(self: &Arc<Self>, server: u64, time: Duration) {
        let others = self.servers.iter().copied().filter(|&other| other != server);
        let links: Vec<_> = others.flat_map(|other| [(server, other), (other, server)]).collect();
        for &(from, to) in &links {
            self.sim.cut(from, to);
            self.cut(from, to);
        }

        // Reconnect the links after the time has passed. Process 0 is no server, so no crash ends
        // this task.
        let this = Arc::clone(self);
        let clock = self.sim.process(0);
        let heal_count = self.lock().heal_count;
        let timer = clock.timer(clock.now() + time);
        clock.spawn(Box::pin(async move {
            timer.await;
            // If the whole network was healed meanwhile, this isolation is over. Links that are cut
            // now belong to a later fault, and must stay cut.
            if this.lock().heal_count != heal_count {
                return;
            }
            for (from, to) in links {
                this.sim.reconnect(from, to);
                this.reconnect(from, to);
            }
        }));
    }

    /// Isolates or kills the server if this is planned at this moment. Returns whether it was
    /// killed.
    pub(crate) fn kill_at_moment(self: &Arc<Self>, server: u64, moment: Moment) -> bool {
        self.isolate_at_moment(server, moment);
        let mut state = self.lock();
        let is_planned = state.planned_crashes.get(&server) == Some(&moment);
        if is_planned {
            state.planned_crashes.remove(&server);
            drop(state);
            self.checker.sometimes("a server crashed at a chosen moment");
            self.sim.kill(server);
        }
        is_planned
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Keeps a message for a later repetition, and returns one of the kept messages.
    fn exchange_for_earlier(&mut self, peer: &Peer, message: &Message) -> (Peer, Message) {
        self.earlier.push_back((peer.clone(), message.clone()));
        if self.earlier.len() > MAX_EARLIER {
            self.earlier.pop_front();
        }
        let index = self.rng.usize(..self.earlier.len());
        self.earlier[index].clone()
    }

    fn occurs(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.rng.u32(..1_000_000) < ppm
    }
}

/// The transport of a server.
pub(crate) struct WatchedTransport {
    pub(crate) inner: Arc<dyn Transport>,
    pub(crate) sim: Sim,
    pub(crate) process: Arc<SimProcess>,
    pub(crate) id: OwnId,
    pub(crate) links: Arc<Links>,
    pub(crate) checker: Checker,
    /// `true` if whole messages are transferred. Only these are subject to the faults in [`Links`].
    pub(crate) sends_whole_messages: bool,
    /// The inbox that the node has attached last.
    pub(crate) inbox: Mutex<Option<Weak<dyn Inbox>>>,
}

impl WatchedTransport {
    /// Limits the body of a transfer to the bandwidth of the link to the machine `to`.
    fn throttle(&self, body: ByteReader, to: u64) -> ByteReader {
        if !self.sends_whole_messages || !self.links.lock().bandwidth.is_limited() {
            return body;
        }
        Box::pin(Throttled {
            inner: body,
            links: Arc::clone(&self.links),
            link: (self.process.id(), to),
            clock: self.sim.process(0),
            pause: None,
        })
    }

    /// Lets half of the snapshot transfers fail with a connection reset, at a random offset below
    /// `cut_within` (0 disables this). A body that ends before the offset arrives intact.
    fn cut_sometimes(&self, body: ByteReader) -> ByteReader {
        let mut state = self.links.lock();
        let max_offset = state.cut_within;
        if max_offset == 0 || state.rng.bool() {
            return body;
        }

        let mut body = body.take(state.rng.u64(..max_offset));
        let checker = self.checker.clone();
        let read = async move {
            let mut delivered = Vec::new();
            body.read_to_end(&mut delivered).await?;
            // Consume some more, like bytes that were in flight when the connection broke.
            let lost_bytes = body.into_inner().read(&mut [0; 1_000]).await?;

            let mut chunks: Vec<io::Result<Vec<u8>>> = Vec::new();
            if !delivered.is_empty() {
                chunks.push(Ok(delivered));
            }
            if lost_bytes > 0 {
                checker.sometimes("a transfer of a database was cut");
                chunks.push(Err(io::ErrorKind::ConnectionReset.into()));
            }
            Ok::<_, io::Error>(stream::iter(chunks))
        };
        Box::pin(Box::pin(stream::once(read).try_flatten()).into_async_read())
    }

    /// Injects at most one random fault for a message, which may send an additional message.
    /// Returns the peer to which the caller must send the original, or `None` if it is lost.
    fn apply_faults(&self, peer: &Peer, message: &Message) -> Option<Peer> {
        let from = self.process.id();
        let mut state = self.links.lock();
        let to = self.links.directory.machine_at(&peer.address)?;
        if state.cuts.contains(&(from, to)) {
            return None;
        }

        // An unknown peer may repeat a request in its own name. Each probability is in parts per
        // million (ppm).
        let stranger_ppm = state.stranger_ppm;
        if state.occurs(stranger_ppm)
            && let Some(copy) = as_unknown_peer(message)
        {
            drop(state);
            self.checker.note(|| shorten(format!("unknown peer: {copy:?}")));
            self.send_later(Duration::from_millis(1), peer.clone(), copy);
            return Some(peer.clone());
        }

        // An earlier message may arrive again, much later.
        let echo_ppm = state.echo_ppm;
        if state.occurs(echo_ppm) {
            drop(state);
            self.repeat_earlier_message(peer, message);
            // Without an id, the original reaches whichever server has the address.
            return Some(Peer { id: None, ..peer.clone() });
        }

        // The message may go to a random one of the servers 1 to 7, which need not exist.
        let misdelivery_ppm = state.misdelivery_ppm;
        if state.occurs(misdelivery_ppm) {
            let wrong_server = 1 + state.rng.u64(..7);
            drop(state);
            self.checker.sometimes("a message was misdelivered");
            return Some(peer_of(wrong_server));
        }
        Some(peer.clone())
    }

    /// Adds a message to the kept ones, and sends a random one of these again after a delay.
    fn repeat_earlier_message(&self, peer: &Peer, message: &Message) {
        let mut state = self.links.lock();
        let delay = Duration::from_millis(state.rng.u64(10..8_000));
        let (earlier_peer, earlier_message) = state.exchange_for_earlier(peer, message);
        drop(state);

        // Without a peer id, a message reaches whichever server has the address by then.
        self.send_later(delay, Peer { id: None, ..earlier_peer }, earlier_message);
        self.checker.sometimes("an old message was delivered again");
    }

    fn send_later(&self, delay: Duration, peer: Peer, message: Message) {
        let clock = self.sim.process(0);
        let inner = Arc::clone(&self.inner);
        let inbox = self.inbox.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let links = Arc::clone(&self.links);
        let from = self.process.id();
        let timer = clock.timer(clock.now() + delay);
        clock.spawn(Box::pin(async move {
            timer.await;
            // A firewall also drops what was sent before it closed the port.
            let to = links.directory.machine_at(&peer.address).unwrap_or_default();
            if links.is_blocked(from, to) {
                return;
            }

            // The sender may have stopped.
            if let Err(TransportError::Unreachable { .. }) = inner.send(&peer, message)
                && let (Some(id), Some(inbox)) = (peer.id, inbox.and_then(|inbox| inbox.upgrade()))
            {
                inbox.unreachable(id);
            }
        }));
    }

    /// Returns the time that the link needs to send a message, or `None` if its queue is full.
    fn transmission(&self, to: u64, message: &Message) -> Option<Duration> {
        let mut state = self.links.lock();
        if !state.bandwidth.is_limited() {
            return Some(Duration::ZERO);
        }
        let link = (self.process.id(), to);
        let is_consensus = message.summary().is_some();
        state.bandwidth.send(link, message.encode().len(), is_consensus, self.sim.elapsed())
    }

    /// Sends a message, and injects the fault that is planned for it.
    fn send_disturbed(
        &self,
        peer: &Peer,
        message: Message,
        disturbance: &Disturbance,
    ) -> Result<(), TransportError> {
        let Disturbance { effect, time: isolation_time, .. } = *disturbance;
        self.checker.sometimes("a single message was disturbed");
        let from = self.process.id();
        let to = self.links.directory.machine_at(&peer.address).unwrap_or_default();
        self.checker.note(|| shorten(format!("{effect:?}, {from} -> {to}: {message:?}")));

        // `to` is 0 if no machine has the address. Process 0 runs the operators, and must survive.
        if effect == Effect::CrashReceiver && to != 0 {
            self.sim.kill(to);
        }

        // This call injects a loss or a delay. The remaining effects follow the message.
        let sent = self.report_and_send(peer, message, Some(effect));
        match effect {
            Effect::CrashSender => self.sim.kill(from),
            Effect::IsolateReceiver => self.links.isolate(to, isolation_time),
            Effect::IsolateSender => self.links.isolate(from, isolation_time),
            _ => {}
        }
        sent
    }

    /// Reports a message to the checker and sends it. Then kills or isolates the sender, if the
    /// plan has such a fault for this moment.
    fn report_and_send(
        &self,
        peer: &Peer,
        message: Message,
        effect: Option<Effect>,
    ) -> Result<(), TransportError> {
        // The status may show a full disk too briefly for the supervisor to see it.
        if message.probe_payload().is_some_and(|payload| payload.first() == Some(&FULL_PROBE)) {
            self.checker.disk_is_full(self.id.get());
        }

        let moment = match message.summary() {
            Some(summary) => self.checker.sending(self.id.get(), message.to(), &summary),
            None => None,
        };
        let sent = self.send_over_link(peer, message, effect);
        if let Some(moment) = moment {
            self.links.kill_at_moment(self.process.id(), moment);
        }
        sent
    }

    /// Sends a message, unless it is dropped or delayed by a fault of the link, or by `effect`, the
    /// fault that is planned for this particular message.
    fn send_over_link(
        &self,
        peer: &Peer,
        message: Message,
        effect: Option<Effect>,
    ) -> Result<(), TransportError> {
        let from = self.process.id();
        // The checker tracks requests and responses. This is `None` for Raft's own messages.
        let request = Request::of(&message);
        if request.is_some() {
            self.checker.note(|| shorten(format!("{message:?}")));
        }

        // A fault may drop one kind of Raft message, or all messages to one port. The sender does
        // not learn of a loss, so it gets `Ok`.
        if message.summary().is_some_and(|summary| self.links.is_muted(from, summary.kind)) {
            self.checker.sometimes("messages of one kind were lost");
            return Ok(());
        }
        if request == Some(Request::NotOverloaded) && self.links.take_response_loss(&message) {
            self.checker.sometimes("only the response to a command was lost");
            return Ok(());
        }
        // An unknown address gets the number 0, which no server has.
        let to = self.links.directory.machine_at(&peer.address).unwrap_or_default();
        if effect == Some(Effect::Lose) || self.links.is_blocked(from, to) {
            self.report_sent(request, &Ok(()));
            return Ok(());
        }

        // A clogged link holds its messages back, and later delivers them all at once.
        let delay = match effect {
            Some(Effect::Delay) => Some(DELAY),
            _ => self.links.delay_of(from, to, self.sim.elapsed()),
        };
        if let Some(delay) = delay {
            self.checker.sometimes("delayed messages arrived at once");
            self.send_later(delay, peer.clone(), message);
            return Ok(());
        }

        // The in-memory network gets its bandwidth limit and further faults here. Simulated TCP
        // connections have their own.
        let sent = if self.sends_whole_messages {
            self.send_whole_message(peer, to, message)
        } else {
            self.inner.send(peer, message)
        };
        self.report_sent(request, &sent);
        sent
    }

    /// Sends a message to the machine `to`, with limited bandwidth and random faults.
    fn send_whole_message(
        &self,
        peer: &Peer,
        to: u64,
        message: Message,
    ) -> Result<(), TransportError> {
        let Some(delay) = self.transmission(to, &message) else {
            // No copy of this message may arrive, because the sender will repeat it.
            self.checker.sometimes("the queue of a slow link was full");
            return Err(TransportError::Full);
        };

        match self.apply_faults(peer, &message) {
            None => Ok(()),
            Some(peer) if delay.is_zero() => self.inner.send(&peer, message),
            Some(peer) => {
                self.send_later(delay, peer, message);
                Ok(())
            }
        }
    }

    fn report_sent(&self, request: Option<Request>, sent: &Result<(), TransportError>) {
        if let Some(request) = request
            && sent.is_ok()
        {
            self.checker.request_sent(self.id.get(), request);
        }
    }

    /// Returns whether this wrapper must fail a snapshot transfer because of a fault of its link.
    fn must_fail_transfer(&self, from: u64, to: u64) -> bool {
        // Simulated TCP connections fail by themselves if their link is cut.
        let is_cut = self.sends_whole_messages && self.links.is_cut(from, to);
        is_cut || self.links.is_blocked(from, to)
    }

    /// Tells the checker how a snapshot transfer has ended.
    fn report_snapshot_result(
        &self,
        sent: &Result<(), TransportError>,
        receiver: Option<NodeId>,
        term: u64,
    ) {
        match (sent, receiver) {
            (Ok(()), Some(receiver)) => self.checker.snapshot_arrived(receiver, term),
            // The receiver has kept a part of an earlier attempt, after which the sender resumes.
            (Err(TransportError::Rejected(StreamRejected::Partial(_))), _) => {
                self.checker.sometimes("an interrupted snapshot transfer continued");
            }
            _ => self.checker.sometimes("a snapshot transfer failed"),
        }
    }
}

/// Returns whether a message is a heartbeat, its response, or a health probe.
fn is_heartbeat(message: &Message) -> bool {
    let kind = message.summary().map(|summary| summary.kind);
    matches!(kind, Some(RaftKind::Heartbeat | RaftKind::HeartbeatResponse))
        || is_health_probe(message)
}

fn is_health_probe(message: &Message) -> bool {
    let kind = message.probe_payload().and_then(|payload| payload.first());
    kind.is_some_and(|kind| HEALTH_PROBES.contains(kind))
}

/// Shortens a request or response for the trace.
fn shorten(mut text: String) -> String {
    if let Some((at, _)) = text.char_indices().nth(MAX_TRACED) {
        text.truncate(at);
        text.push_str("...");
    }
    text
}

fn peer_of(server: u64) -> Peer {
    Peer { id: None, address: address(server, 0) }
}

/// A wrapper around the inbox of a server that reports received messages to the checker.
struct WatchedInbox {
    inner: Arc<dyn Inbox>,
    id: NodeId,
    process: Arc<SimProcess>,
    checker: Checker,
}

#[async_trait]
impl Inbox for WatchedInbox {
    fn local(&self) -> Local {
        self.inner.local()
    }

    fn deliver(&self, message: Message) {
        if let Some(summary) = message.summary()
            && message.to() == Some(self.id)
        {
            self.checker.received(self.id, message.from(), &summary, self.process.now());
        }
        if let Some(response) = Request::of(&message) {
            self.checker.response_received(self.id, response);
        }
        self.inner.deliver(message);
    }

    fn unreachable(&self, peer: NodeId) {
        self.inner.unreachable(peer);
    }

    fn gone(&self, peer: NodeId) {
        self.checker.evidence_received(self.id, peer);
        self.inner.gone(peer);
    }

    fn out_of_descriptors(&self) {
        self.inner.out_of_descriptors();
    }

    async fn receive_stream(&self, head: Message, body: ByteReader) -> Result<(), StreamRejected> {
        self.inner.receive_stream(head, body).await
    }

    fn accepts(&self, cluster: ClusterId, node: NodeId) -> Admission {
        self.inner.accepts(cluster, node)
    }

    fn removed(&self, by: NodeId, removed: Removed) {
        self.inner.removed(by, removed);
    }

    fn is_name_of(&self, node: NodeId, name: &str) -> bool {
        self.inner.is_name_of(node, name)
    }
}

#[async_trait]
impl Transport for WatchedTransport {
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        let queue_bytes = self.inner.check(address, message_bytes)?;
        Ok(self.links.lock().bandwidth.queue_bytes().unwrap_or(queue_bytes))
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        let id = self.id.get();
        let process = Arc::clone(&self.process);
        *self.inbox.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::downgrade(&inbox));
        self.inner.attach(Arc::new(WatchedInbox {
            inner: inbox,
            id,
            process,
            checker: self.checker.clone(),
        }));
    }

    /// Sends a message. The fault plan can disturb the n-th message, not counting heartbeats: it is
    /// lost or delayed, or its sender or receiver crashes or is isolated.
    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        if !self.process.is_running() {
            return Err(TransportError::Detached);
        }

        let disturbance = if is_heartbeat(&message) { None } else { self.links.next_disturbance() };
        match disturbance {
            Some(disturbance) => self.send_disturbed(peer, message, &disturbance),
            None => self.report_and_send(peer, message, None),
        }
    }

    /// Sends a snapshot through the faults of its link, and reports the result to the checker.
    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        let to = self.links.directory.machine_at(&peer.address).unwrap_or_default();
        let from = self.process.id();
        if self.must_fail_transfer(from, to) {
            return Err(TransportError::Unreachable { reason: "the link is cut".to_owned() });
        }

        self.checker.sometimes("a snapshot was sent");
        self.sim.record_event("snapshot", &[TRANSFER_BEGUN, from, to]);
        self.checker.note(|| format!("{} -> {} snapshot", self.id, peer.address));

        let term = head.summary().map_or(0, |summary| summary.term);
        let receiver = head.to();
        let body = self.throttle(body, to);
        let body = self.cut_sometimes(body);
        let sent = self.inner.send_stream(peer, head, body).await;

        self.checker.note(|| format!("{} -> {} snapshot ended: {sent:?}", self.id, peer.address));
        self.sim
            .record_event("snapshot done", &[TRANSFER_ENDED, from, to, u64::from(sent.is_ok())]);
        self.report_snapshot_result(&sent, receiver, term);
        sent
    }

    fn disconnect(&self, group: GroupId, peer: NodeId) {
        self.inner.disconnect(group, peer);
    }

    async fn test_machine(&self, peer: &Peer, patience: Duration) -> MachineState {
        let state = self.inner.test_machine(peer, patience).await;
        if state == MachineState::Vanished
            && let Some(id) = peer.id
        {
            self.checker.evidence_received(self.id.get(), id);
        }
        state
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}

/// The kinds of the probes about health; see `docs/formats.md`.
const HEALTH_PROBES: RangeInclusive<u8> = 19..=23;
/// The probe with which a follower says that it has no space for entries.
const FULL_PROBE: u8 = 16;
/// The maximum number of characters of a request or response in the trace.
const MAX_TRACED: usize = 400;
/// The delay of a disturbed message. Many later ones overtake it.
const DELAY: Duration = Duration::from_millis(300);
/// The maximum number of earlier messages that are kept.
const MAX_EARLIER: usize = 64;
/// The tags of snapshot transfers in the hash of all events.
const TRANSFER_BEGUN: u64 = 11;
const TRANSFER_ENDED: u64 = 12;
