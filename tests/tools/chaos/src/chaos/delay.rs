//! Delays, reorders and drops packets, which it holds in user space.
//!
//! The kernel's own implementation (`netem`) is missing in some kernels. The packet queue is almost
//! always available.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::wall;

#[derive(Clone, Copy)]
pub(crate) struct Conditions {
    pub(crate) base: Duration,
    pub(crate) jitter: Duration,
    pub(crate) loss_percent: u64,
}

/// Delays the queued packets until it is dropped.
pub(crate) struct Delayer {
    /// The number of the kernel's queue, which a rule of the packet filter must name.
    pub(crate) queue_number: u16,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<io::Result<u64>>>,
}

impl Delayer {
    pub(crate) fn start(seed: u64, conditions: Conditions) -> Result<Self, String> {
        let failed = |error: io::Error| format!("the packet queue: {error}");

        // A server that starts during a delay inherits the socket, and keeps its queue bound for as
        // long as it runs. So no queue is used twice.
        let queue_number = NEXT_QUEUE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let mut queue = nfq::Queue::open().map_err(failed)?;
        queue.bind(queue_number).map_err(failed)?;
        queue.set_queue_max_len(queue_number, MAX_PACKETS).map_err(failed)?;
        queue.set_nonblocking(true);

        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&stop);
        let thread = wall::spawn(move || delay(&mut queue, seed, conditions, &seen));
        Ok(Self { queue_number, stop, thread: Some(thread) })
    }

    /// Releases all delayed packets and returns the number of packets that were delayed.
    pub(crate) fn finish(mut self) -> Result<u64, String> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("only this method takes the thread");
        let done = thread.join().map_err(|_| "the packet queue's thread panicked")?;
        done.map_err(|error| format!("the packet queue: {error}"))
    }
}

impl Drop for Delayer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A delayed packet. Packets are ordered by their due time, then by their arrival.
struct DelayedPacket {
    due: Instant,
    number: u64,
    packet: nfq::Message,
}

impl Ord for DelayedPacket {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, self.number).cmp(&(other.due, other.number))
    }
}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for DelayedPacket {}

fn delay(
    queue: &mut nfq::Queue,
    seed: u64,
    conditions: Conditions,
    stop: &AtomicBool,
) -> io::Result<u64> {
    let mut rng = Rng::with_seed(seed);
    let mut waiting = BinaryHeap::new();
    let mut number = 0;
    loop {
        let stopping = stop.load(Ordering::Relaxed);
        while let Some(packet) = received(queue)? {
            number += 1;
            if rng.u64(..100) < conditions.loss_percent {
                decide(queue, packet, nfq::Verdict::Drop)?;
                continue;
            }
            let delay = conditions.base + conditions.jitter.mul_f64(rng.f64());
            waiting.push(Reverse(DelayedPacket { due: wall::now() + delay, number, packet }));
        }
        let now = wall::now();
        while waiting.peek().is_some_and(|Reverse(next)| stopping || next.due <= now) {
            let Some(Reverse(next)) = waiting.pop() else { break };
            decide(queue, next.packet, nfq::Verdict::Accept)?;
        }
        if stopping {
            return Ok(number);
        }
        wall::pause(1);
    }
}

fn decide(
    queue: &mut nfq::Queue,
    mut packet: nfq::Message,
    verdict: nfq::Verdict,
) -> io::Result<()> {
    packet.set_verdict(verdict);
    match queue.verdict(packet) {
        // The kernel drops queued packets when the rule that queued them is removed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

fn received(queue: &mut nfq::Queue) -> io::Result<Option<nfq::Message>> {
    match queue.recv() {
        Ok(packet) => Ok(Some(packet)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        // The kernel reports that the packet no longer existed when the verdict arrived.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // The queue was full and the kernel dropped packets. This is a fault like the injected
        // ones.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NOBUFS.raw_os_error()) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

static NEXT_QUEUE_NUMBER: AtomicU16 = AtomicU16::new(0);
const MAX_PACKETS: u32 = 4096;
