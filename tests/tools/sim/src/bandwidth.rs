//! Limits the bandwidth of links that carry whole messages. For connections, the simulated network
//! itself does this.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::io::AsyncRead;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{ByteReader, Runtime as _, Timer};

use crate::options::Options;
use crate::wire::Links;

/// Sends the queued data of each link at the speed of the link. Messages of the consensus engine
/// are sent before requests, responses and snapshots, as in the TCP transport.
pub(crate) struct Bandwidth {
    /// The bandwidth of each link, or 0 for no limit.
    bytes_per_second: u64,
    max_queue_bytes: u64,
    busy: BTreeMap<(u64, u64), Busy>,
}

/// The times at which a link will have sent its queued data.
#[derive(Default)]
struct Busy {
    /// All messages of the consensus engine.
    consensus: Duration,
    /// All messages, which share a queue. Streams have their own connections.
    messages: Duration,
    /// All messages and streams.
    all: Duration,
}

impl Bandwidth {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            bytes_per_second: options.bytes_per_second,
            max_queue_bytes: options.queue_bytes as u64,
            busy: BTreeMap::new(),
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.bytes_per_second > 0
    }

    /// Returns the maximum number of queued bytes for a link, or `None` without a limit.
    pub(crate) fn queue_bytes(&self) -> Option<u64> {
        self.is_limited().then_some(self.max_queue_bytes)
    }

    /// Queues a message on the link `(from, to)`. Returns the time until it is sent, or `None` if
    /// the queue is full. Raft's own messages (`is_consensus`) overtake all other data.
    pub(crate) fn send(
        &mut self,
        link: (u64, u64),
        bytes: usize,
        is_consensus: bool,
        now: Duration,
    ) -> Option<Duration> {
        // The message and the queue are both measured as the time that it takes to send them.
        let duration = self.transmission(bytes);
        let max_queue = self.transmission(usize::try_from(self.max_queue_bytes).ok()?);
        let busy_until = self.busy.entry(link).or_default();

        // Half of the queue is reserved for Raft's own messages. An empty queue accepts any size.
        let queued = busy_until.messages.saturating_sub(now);
        let max_queue = if is_consensus { max_queue } else { max_queue / 2 };
        if !queued.is_zero() && queued + duration > max_queue {
            return None;
        }

        busy_until.messages = busy_until.messages.max(now) + duration;
        busy_until.all = busy_until.all.max(now) + duration;
        if is_consensus {
            busy_until.consensus = busy_until.consensus.max(now) + duration;
            return Some(busy_until.consensus - now);
        }
        Some(busy_until.all - now)
    }

    /// Returns the time until `bytes` of a stream are sent after all queued data. A stream waits if
    /// the queue is full, while a message would be dropped.
    pub(crate) fn stream(&mut self, link: (u64, u64), bytes: usize, now: Duration) -> Duration {
        let duration = self.transmission(bytes);
        let busy = &mut self.busy.entry(link).or_default().all;
        *busy = (*busy).max(now) + duration;
        *busy - now
    }

    fn transmission(&self, bytes: usize) -> Duration {
        let nanos = (bytes as u64).saturating_mul(1_000_000_000);
        Duration::from_nanos(nanos.checked_div(self.bytes_per_second).unwrap_or(0))
    }
}

/// A stream that is limited to the speed of its link.
pub(crate) struct Throttled {
    pub(crate) inner: ByteReader,
    pub(crate) links: Arc<Links>,
    pub(crate) link: (u64, u64),
    pub(crate) clock: Arc<SimProcess>,
    pub(crate) pause: Option<Pin<Box<dyn Timer>>>,
}

impl AsyncRead for Throttled {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(pause) = &mut self.pause {
            std::task::ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }

        let len = into.len().min(PIECE_BYTES);
        let read = std::task::ready!(self.inner.as_mut().poll_read(cx, &mut into[..len]))?;
        let duration = self.links.stream(self.link, read);
        self.pause = Some(self.clock.timer(self.clock.now() + duration));
        Poll::Ready(Ok(read))
    }
}

/// The number of bytes after which a stream lets other messages use the link.
const PIECE_BYTES: usize = 4 << 10;
