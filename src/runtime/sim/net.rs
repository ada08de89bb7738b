//! Simulated sockets. They deliver bytes in order, with a random latency for each chunk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use futures::io::{AsyncRead, AsyncWrite};

use super::faults::Link;
use super::names::HostNames;
use super::trace::{Trace, TraceEvent};
use super::{Sim, SimProcess, SimState, TimerKey};
use crate::runtime::{BoxStream, Listener, Runtime as _, Stream};

#[derive(Default)]
pub(super) struct VirtualNetwork {
    pub(super) names: HostNames,
    listeners: BTreeMap<String, ListenQueue>,
    /// The process that has last listened on each address.
    owners: BTreeMap<String, u64>,
    /// Each connection has two pipes. Pipe `2n` carries the data of the dialing process, and pipe
    /// `2n + 1` the data of the other one.
    pipes: BTreeMap<u64, Pipe>,
    /// Directions without traffic.
    cuts: BTreeSet<(u64, u64)>,
    links: BTreeMap<(u64, u64), Link>,
    /// The time at which each direction has sent all earlier data.
    busy: BTreeMap<(u64, u64), Duration>,
    connections: u64,
    ports: u64,
}

struct ListenQueue {
    process: u64,
    waiting: VecDeque<(SimStream, String)>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct Pipe {
    from: u64,
    to: u64,
    chunks: VecDeque<(Duration, Bytes)>,
    bytes: usize,
    last_arrival: Duration,
    ended: bool,
    reset: bool,
    reader: Option<Waker>,
    /// Wakes the reader when the first chunk arrives.
    timer: Option<TimerKey>,
    writer: Option<Waker>,
}

impl Sim {
    /// Stops all traffic between two processes. Sent data is delayed, and new connections time out.
    pub fn partition(&self, a: u64, b: u64) {
        let mut state = self.lock();
        state.net.cuts.insert((a, b));
        state.net.cuts.insert((b, a));
    }

    /// Stops the traffic in one direction only. New connections time out, because they need both
    /// directions.
    pub fn cut(&self, from: u64, to: u64) {
        self.lock().net.cuts.insert((from, to));
    }

    /// Restores the traffic in one direction.
    pub fn reconnect(&self, from: u64, to: u64) {
        self.restore(|cut| cut == (from, to));
    }

    /// Restores all traffic.
    pub fn heal(&self) {
        self.restore(|_| true);
    }

    fn restore(&self, is_restored: impl Fn((u64, u64)) -> bool) {
        let mut state = self.lock();
        state.net.cuts.retain(|&cut| !is_restored(cut));
        let readers: Vec<Waker> =
            state.net.pipes.values_mut().filter_map(|pipe| pipe.reader.take()).collect();
        drop(state);

        for reader in readers {
            reader.wake();
        }
    }

    /// Sets the latency, bandwidth and faults from one process to another.
    pub fn set_link(&self, from: u64, to: u64, link: Link) {
        self.lock().net.links.insert((from, to), link);
    }

    /// Returns the number of open connections of a process.
    #[must_use]
    pub fn connections(&self, process: u64) -> usize {
        // A process reads from one pipe of each connection.
        self.lock().net.pipes.values().filter(|pipe| pipe.to == process).count()
    }
}

impl VirtualNetwork {
    /// Closes the listeners of a process that has ended and resets its connections. The caller must
    /// drop the result after releasing the lock.
    pub(super) fn reset(&mut self, process: u64) -> impl Sized + use<> {
        let removed: Vec<_> =
            self.listeners.extract_if(.., |_, queue| queue.process == process).collect();

        for pipe in self.pipes.values_mut() {
            if pipe.from == process || pipe.to == process {
                pipe.reset();
            }
        }
        removed
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.cuts.contains(&(from, to))
    }

    fn link(&self, from: u64, to: u64) -> Link {
        self.links.get(&(from, to)).cloned().unwrap_or_default()
    }
}

impl SimState {
    /// Registers the task that waits for data in a pipe, with a timer if a chunk is in flight.
    ///
    /// Returns the waker of the previous timer, for the caller to drop after releasing the lock.
    fn register_reader(&mut self, pipe_id: u64, waker: &Waker) -> Option<Waker> {
        let pipe = self.net.pipes.get_mut(&pipe_id)?;
        pipe.reader = Some(waker.clone());
        let old_timer = pipe.timer.take();

        if let Some(arrival) = pipe.next_arrival()
            && arrival > self.now
        {
            let timer = self.wake_at(arrival, waker.clone());
            if let Some(pipe) = self.net.pipes.get_mut(&pipe_id) {
                pipe.timer = Some(timer);
            }
        }

        // Cancel the previous timer. If it stayed, each poll would add a timer, which polls again.
        self.timers.remove(&old_timer?)
    }
}

impl Pipe {
    /// Returns the time at which the first unread chunk arrives.
    fn next_arrival(&self) -> Option<Duration> {
        self.chunks.front().map(|(arrival, _)| *arrival)
    }

    fn reset(&mut self) {
        self.reset = true;
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Moves bytes of the first chunk to `into`, and wakes the writer, which now has room. Returns
    /// the number of bytes, or `None` if there is no chunk.
    fn read_first_chunk(&mut self, into: &mut [u8]) -> Option<usize> {
        let (_, chunk) = self.chunks.front_mut()?;
        let len = chunk.len().min(into.len());
        chunk.copy_to_slice(&mut into[..len]);
        if chunk.is_empty() {
            self.chunks.pop_front();
        }

        self.bytes -= len;
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
        Some(len)
    }

    /// Queues a chunk that leaves the sender at `sent_at`, and returns the time of its arrival. The
    /// latency is random, but a chunk never overtakes an earlier one.
    fn send_chunk(
        &mut self,
        bytes: &[u8],
        sent_at: Duration,
        link: &Link,
        rng: &mut fastrand::Rng,
    ) -> Duration {
        let arrival = (sent_at + draw(rng, &link.latency)).max(self.last_arrival);

        // Fault injection: flip a random bit.
        let mut chunk = bytes.to_vec();
        if occurs(rng, link.flips_ppm) {
            let bit = rng.u8(..8);
            let offset = rng.usize(..chunk.len());
            chunk[offset] ^= 1 << bit;
        }

        self.last_arrival = arrival;
        self.bytes += chunk.len();
        self.chunks.push_back((arrival, Bytes::from(chunk)));
        arrival
    }
}

/// Connects to `address`, after the time that the network needs for it.
pub(super) async fn connect(process: &SimProcess, address: &str) -> io::Result<BoxStream> {
    // A listener is registered under the name of its host, while `address` may contain an IP
    // address.
    let (listener_address, is_lost) = {
        let state = process.sim.lock();
        let VirtualNetwork { names, listeners, .. } = &state.net;
        let listener_address = names.hosts(address).find(|host| listeners.contains_key(host));
        (listener_address, names.is_lost(address))
    };
    if is_lost {
        process.timer(process.now() + LOST_TIMEOUT).await;
        return Err(io::ErrorKind::TimedOut.into());
    }
    let address = listener_address.as_deref().unwrap_or(address);

    let Some(latency) = connect_latency(process, address) else {
        process.timer(process.now() + DIAL_TIMEOUT).await;
        return Err(io::ErrorKind::TimedOut.into());
    };
    process.timer(process.now() + latency).await;

    establish(process, address)
}

/// Draws the round trip to `address`. Returns `None` if the traffic is cut in either direction.
fn connect_latency(process: &SimProcess, address: &str) -> Option<Duration> {
    let mut state = process.sim.lock();
    let peer = state.net.listeners.get(address).map(|queue| queue.process);
    let link = state.net.link(process.id, peer.unwrap_or(process.id));
    let latency = 2 * draw(&mut state.rng, &link.latency);

    // A refusal cannot cross a partition either.
    let owner =
        || state.net.names.hosts(address).find_map(|host| state.net.owners.get(&host).copied());
    if let Some(peer) = peer.or_else(owner)
        && (state.net.is_cut(process.id, peer) || state.net.is_cut(peer, process.id))
    {
        return None;
    }
    Some(latency)
}

/// Creates a connection to the listener at `address`, and returns the end of the dialing process.
fn establish(process: &SimProcess, address: &str) -> io::Result<BoxStream> {
    let mut state = process.sim.lock();
    state.check_descriptors(process.id)?;
    let Some(peer) = state.net.listeners.get(address).map(|queue| queue.process) else {
        return Err(io::ErrorKind::ConnectionRefused.into());
    };

    // Create one pipe for each direction. Each connection has two consecutive pipe ids.
    let number = state.net.connections;
    state.net.connections += 1;
    let outgoing = 2 * number;
    let incoming = 2 * number + 1;
    state.net.pipes.insert(outgoing, Pipe { from: process.id, to: peer, ..Pipe::default() });
    state.net.pipes.insert(incoming, Pipe { from: peer, to: process.id, ..Pipe::default() });
    state.trace.event(TraceEvent::Connect, &[process.id, peer, number]);
    state.resources.open_connection(process.id);

    let sim = &process.sim;
    let dialing_end = SimStream {
        sim: sim.clone(),
        process: Some(process.id),
        incoming_pipe: incoming,
        outgoing_pipe: outgoing,
    };
    let accepting_end = SimStream {
        sim: sim.clone(),
        process: None,
        incoming_pipe: outgoing,
        outgoing_pipe: incoming,
    };

    // The other end waits in the queue of the listener, and belongs to no process until it is
    // accepted.
    let dialer_address = format!("process-{}:{number}", process.id);
    if let Some(queue) = state.net.listeners.get_mut(address) {
        queue.waiting.push_back((accepting_end, dialer_address));
        if let Some(accept_waker) = queue.waker.take() {
            accept_waker.wake();
        }
    }

    Ok(Box::new(dialing_end))
}

pub(super) fn listen(process: &SimProcess, address: &str) -> io::Result<Box<dyn Listener>> {
    let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(_))) {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let mut state = process.sim.lock();
    let address = match address.strip_suffix(":0") {
        Some(host) => {
            state.net.ports += 1;
            format!("{host}:{}", FIRST_FREE_PORT + state.net.ports)
        }
        None => address.to_owned(),
    };
    if state.net.listeners.contains_key(&address) {
        return Err(io::ErrorKind::AddrInUse.into());
    }

    let queue = ListenQueue { process: process.id, waiting: VecDeque::new(), waker: None };
    state.net.owners.insert(address.clone(), process.id);
    state.net.listeners.insert(address.clone(), queue);
    let generation = process.generation;
    Ok(Box::new(SimListener { sim: process.sim.clone(), process: process.id, generation, address }))
}

struct SimListener {
    sim: Sim,
    process: u64,
    generation: u64,
    address: String,
}

#[async_trait]
impl Listener for SimListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, from) = std::future::poll_fn(|cx| {
            let mut state = self.sim.lock();
            let Some(queue) = state.net.listeners.get_mut(&self.address) else {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::NotConnected)));
            };
            if queue.waiting.is_empty() {
                queue.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }

            // Without a free file descriptor, the connection stays in the queue.
            state.check_descriptors(self.process)?;
            let queue = state.net.listeners.get_mut(&self.address);
            let next = queue.and_then(|queue| queue.waiting.pop_front());
            let (mut stream, from) = next.expect("the queue is not empty");
            stream.process = Some(self.process);
            state.resources.open_connection(self.process);
            Poll::Ready(Ok((stream, from)))
        })
        .await?;
        Ok((Box::new(stream), from))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.address.clone())
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        let mut state = self.sim.lock();
        // A listener of an earlier generation must not close the listener of the current one.
        if state.generation(self.process) != self.generation {
            return;
        }

        let waiting = state.net.listeners.remove(&self.address);
        drop(state);
        drop(waiting);
    }
}

struct SimStream {
    sim: Sim,
    /// The process that has opened this end. `None` until it is accepted.
    process: Option<u64>,
    incoming_pipe: u64,
    outgoing_pipe: u64,
}

impl AsyncRead for SimStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.sim.lock();
        let SimState { net, now, .. } = &mut *state;
        let end_of_stream = Poll::Ready(Ok(0));
        let Some(pipe) = net.pipes.get_mut(&self.incoming_pipe) else { return end_of_stream };

        // A partition delays the data, and also a reset or the end of the stream. Until a reset
        // arrives, the connection is half open.
        let is_partitioned = net.cuts.contains(&(pipe.from, pipe.to));
        if pipe.reset && !is_partitioned {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if pipe.ended && pipe.chunks.is_empty() && !is_partitioned {
            return end_of_stream;
        }

        // Wait until the next chunk has arrived and no partition holds it back.
        let has_arrived = pipe.next_arrival().is_some_and(|arrival| arrival <= *now);
        if is_partitioned || !has_arrived {
            let old_waker = state.register_reader(self.incoming_pipe, cx.waker());
            // Dropping a waker can run arbitrary code, so release the lock first.
            drop(state);
            drop(old_waker);
            return Poll::Pending;
        }

        let Some(len) = pipe.read_first_chunk(into) else { return end_of_stream };
        let Pipe { from, to, .. } = *pipe;
        state.trace.event(TraceEvent::Read, &[from, to, len as u64, Trace::digest(&into[..len])]);
        Poll::Ready(Ok(len))
    }
}

impl Stream for SimStream {}

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.sim.lock();
        let SimState { net, now, rng, .. } = &mut *state;
        let VirtualNetwork { pipes, cuts, links, busy, .. } = net;
        let Some(pipe) = pipes.get_mut(&self.outgoing_pipe) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let Pipe { from, to, .. } = *pipe;

        // The writer learns of a reset only if no partition cuts off the traffic from the peer.
        let has_seen_reset = pipe.reset && !cuts.contains(&(to, from));
        if pipe.ended || has_seen_reset {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        // The reader would take an empty chunk for the end of the stream.
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }

        // Wait for the reader while the buffer is full.
        let link = links.get(&(from, to)).cloned().unwrap_or_default();
        let room = link.max_buffered_bytes().saturating_sub(pipe.bytes);
        if room == 0 {
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }

        // Fault injection: `resets_ppm` of a million writes reset the connection in both
        // directions.
        if occurs(rng, link.resets_ppm) {
            pipe.reset();
            if let Some(reverse) = pipes.get_mut(&self.incoming_pipe) {
                reverse.reset();
            }
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }

        // All connections in this direction share the bandwidth, so the data waits for its turn.
        let len = bytes.len().min(room);
        let busy_until = busy.entry((from, to)).or_default();
        *busy_until = (*busy_until).max(*now) + link.transmission(len);

        // Queue the data, and wake a waiting reader when the data arrives.
        let arrival = pipe.send_chunk(&bytes[..len], *busy_until, &link, rng);
        if let Some(reader) = pipe.reader.clone() {
            state.wake_at(arrival, reader);
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.sim.lock();
        if let Some(pipe) = state.net.pipes.get_mut(&self.outgoing_pipe) {
            pipe.ended = true;
            if let Some(reader) = pipe.reader.take() {
                reader.wake();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        let mut state = self.sim.lock();
        if let Some(process) = self.process {
            state.resources.close_connection(process);
        }
        if let Some(pipe) = state.net.pipes.get_mut(&self.outgoing_pipe) {
            pipe.ended = true;
            pipe.wake();
        }

        // No process reads the data any more. Wake the writer, so that it gets an error.
        if let Some(mut pipe) = state.net.pipes.remove(&self.incoming_pipe) {
            pipe.wake();
        }
    }
}

fn draw(rng: &mut fastrand::Rng, range: &Range<Duration>) -> Duration {
    let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let start = nanos(range.start);
    let end = nanos(range.end);
    if start >= end { range.start } else { Duration::from_nanos(rng.u64(start..end)) }
}

fn occurs(rng: &mut fastrand::Rng, ppm: u32) -> bool {
    ppm > 0 && rng.u32(..1_000_000) < ppm
}

/// The time after which dialing fails if the traffic is stopped.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which connecting to an address fails if it receives no packets. Linux needs about
/// this long.
const LOST_TIMEOUT: Duration = Duration::from_secs(127);
const FIRST_FREE_PORT: u64 = 40_000;
