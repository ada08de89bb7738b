//! An inbox that records messages and receives streams according to a policy.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncRead, AsyncReadExt as _};
use kontiki::runtime::ByteReader;
use kontiki::transport::{Admission, Inbox, Local, Message, StreamRejected};
use kontiki::{ClusterId, NodeId, Removed};

use super::pattern;
use crate::{PATTERN_PERIOD, lock, read_all};

/// An inbox that behaves like that of a node.
pub(super) struct Recorder {
    state: Mutex<State>,
}

struct State {
    local: Local,
    received: Received,
    stream_policy: StreamPolicy,
    /// A server that was removed from the cluster.
    removed: Option<(NodeId, Removed)>,
    wakers: Vec<Waker>,
}

/// The received messages and streams.
#[derive(Default)]
pub(super) struct Received {
    pub(super) messages: Vec<Message>,
    /// The heads and contents of accepted streams.
    pub(super) streams: Vec<(Bytes, Vec<u8>)>,
    /// The number of streams being received.
    pub(super) open_streams: usize,
    /// The number of streams that started.
    pub(super) started_streams: usize,
    /// Servers that were reported as unreachable.
    pub(super) unreachable: Vec<NodeId>,
    /// Notifications that this server was removed, with the reporting members.
    pub(super) removed: Vec<(NodeId, Removed)>,
}

/// The handling of received streams.
#[derive(Clone)]
pub(super) enum StreamPolicy {
    /// Reads and accepts the stream.
    Accept,
    /// Reads the stream, and fails if the transport reads more than this many bytes ahead.
    LimitReadAhead(Arc<Source>, usize),
    /// Reads this many bytes, then rejects the stream.
    Reject(usize, StreamRejected),
    /// Does not read until the policy changes.
    Wait,
}

impl Received {
    pub(super) fn payloads(&self) -> impl Iterator<Item = &Bytes> {
        self.messages.iter().filter_map(Message::probe_payload)
    }
}

impl Recorder {
    pub(super) fn new(local: Local) -> Arc<Self> {
        let received = Received::default();
        let wakers = Vec::new();
        let state =
            State { local, received, stream_policy: StreamPolicy::Accept, removed: None, wakers };
        Arc::new(Self { state: Mutex::new(state) })
    }

    /// Inspects what was received so far.
    pub(super) fn with<T>(&self, inspect: impl FnOnce(&Received) -> T) -> T {
        inspect(&self.lock().received)
    }

    /// Waits until the received data meets a condition.
    pub(super) async fn until(&self, holds: &mut impl FnMut(&Received) -> bool) {
        poll_fn(|cx| {
            let mut state = self.lock();
            if holds(&state.received) {
                return Poll::Ready(());
            }
            state.wakers.push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    pub(super) fn set_stream_policy(&self, policy: StreamPolicy) {
        self.change(|state| state.stream_policy = policy);
    }

    /// Simulates that the server joined a cluster.
    pub(super) fn join(&self, cluster: ClusterId) {
        self.change(|state| state.local.cluster = cluster);
    }

    /// Simulates that the cluster removed a server.
    pub(super) fn remove(&self, node: NodeId, removed: Removed) {
        self.change(|state| state.removed = Some((node, removed)));
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let changed = change(&mut state);
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);

        for waker in wakers {
            waker.wake();
        }
        changed
    }

    /// Waits for a policy other than [`StreamPolicy::Wait`].
    async fn stream_policy(&self) -> StreamPolicy {
        poll_fn(|cx| {
            let mut state = self.lock();
            match state.stream_policy.clone() {
                StreamPolicy::Wait => {
                    state.wakers.push(cx.waker().clone());
                    Poll::Pending
                }
                known => Poll::Ready(known),
            }
        })
        .await
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

#[async_trait]
impl Inbox for Recorder {
    fn local(&self) -> Local {
        self.lock().local.clone()
    }

    fn deliver(&self, message: Message) {
        self.change(|state| state.received.messages.push(message));
    }

    fn unreachable(&self, peer: NodeId) {
        self.change(|state| state.received.unreachable.push(peer));
    }

    /// Reads or rejects a stream according to the policy that the test has set, and records it if
    /// it is accepted. While the policy is `Wait`, `stream_policy` stays pending.
    async fn receive_stream(
        &self,
        head: Message,
        mut body: ByteReader,
    ) -> Result<(), StreamRejected> {
        // Count the stream as open until this future ends or is dropped.
        let _open = Open::new(self);

        let mut bytes = Vec::new();
        let read = match self.stream_policy().await {
            StreamPolicy::Reject(len, reason) => {
                bytes.resize(len, 0);
                // Rejects the stream even if reading fails.
                let _ = body.read_exact(&mut bytes).await;
                return Err(reason);
            }
            StreamPolicy::LimitReadAhead(source, max_ahead) => {
                read_with_limit(body, &source, max_ahead).await
            }
            StreamPolicy::Accept | StreamPolicy::Wait => read_all(&mut body, &mut bytes).await,
        };
        if let Err(error) = read {
            return Err(StreamRejected::Failed(error.to_string()));
        }

        let head = head.probe_payload().cloned().unwrap_or_default();
        self.change(|state| state.received.streams.push((head, bytes)));
        Ok(())
    }

    fn accepts(&self, cluster: ClusterId, node: NodeId) -> Admission {
        let local = self.local();
        let removed = self.lock().removed;
        let is_uninitialized = cluster.is_nil() || local.cluster.is_nil();
        let is_other_cluster = !is_uninitialized && cluster != local.cluster;
        if node == local.node || is_other_cluster {
            return Admission::Rejected;
        }

        if !is_uninitialized
            && let Some((removed_node, removal)) = removed
            && removed_node == node
        {
            return Admission::Removed(removal);
        }
        Admission::Accepted
    }

    fn removed(&self, by: NodeId, removed: Removed) {
        self.change(|state| state.received.removed.push((by, removed)));
    }

    fn gone(&self, _: NodeId) {}

    fn out_of_descriptors(&self) {}

    fn is_name_of(&self, _: NodeId, _: &str) -> bool {
        true
    }
}

/// Counts a stream as open until it is dropped.
struct Open<'a>(&'a Recorder);

impl<'a> Open<'a> {
    fn new(recorder: &'a Recorder) -> Self {
        recorder.change(|state| {
            state.received.open_streams += 1;
            state.received.started_streams += 1;
        });
        Self(recorder)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.change(|state| state.received.open_streams -= 1);
    }
}

/// Reads the received stream `body` to its end. Fails if its data differs from `source`, or if the
/// transport has taken more than `max_ahead` bytes from `source` that it has not delivered yet.
async fn read_with_limit(
    mut body: ByteReader,
    source: &Source,
    max_ahead: usize,
) -> io::Result<()> {
    let mut offset = 0;
    let mut chunk = vec![0; 64 << 10];
    loop {
        let chunk_len = body.read(&mut chunk).await?;
        if chunk_len == 0 {
            break;
        }
        if !source.matches_at(offset, &chunk[..chunk_len]) {
            return Err(io::Error::other(format!("different data at byte {offset}")));
        }
        offset += chunk_len;

        let ahead = source.bytes_read().saturating_sub(offset);
        if ahead > max_ahead {
            return Err(io::Error::other(format!("the transport read {ahead} bytes ahead")));
        }
    }

    if offset != source.len {
        return Err(io::Error::other(format!(
            "the stream ended after {offset} of {} bytes",
            source.len
        )));
    }
    Ok(())
}

/// The content of a stream, generated when it is read.
pub(super) struct Source {
    block: Vec<u8>,
    len: usize,
    end: End,
    bytes_read: AtomicUsize,
}

/// The end of a source.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum End {
    Error,
    Never,
    Normal,
}

impl Source {
    pub(super) fn new(seed: u64, len: usize, end: End) -> Arc<Self> {
        let block = pattern(seed, len.clamp(1, PATTERN_PERIOD));
        Arc::new(Self { block, len, end, bytes_read: AtomicUsize::new(0) })
    }

    pub(super) fn reader(self: &Arc<Self>) -> ByteReader {
        Box::pin(Reader { source: Arc::clone(self), at: 0 })
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len];
        self.fill(0, &mut bytes);
        bytes
    }

    /// Returns how many bytes were read.
    pub(super) fn bytes_read(&self) -> usize {
        self.bytes_read.load(Ordering::SeqCst)
    }

    fn fill(&self, mut at: usize, mut into: &mut [u8]) {
        while !into.is_empty() {
            let from = &self.block[at % self.block.len()..];
            let len = from.len().min(into.len());
            into[..len].copy_from_slice(&from[..len]);
            at += len;
            into = &mut into[len..];
        }
    }

    fn matches_at(&self, at: usize, bytes: &[u8]) -> bool {
        let mut wanted = vec![0; bytes.len()];
        self.fill(at, &mut wanted);
        wanted == bytes
    }
}

struct Reader {
    source: Arc<Source>,
    at: usize,
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let len = into.len().min(self.source.len - self.at);
        if len == 0 && !into.is_empty() {
            return match self.source.end {
                End::Normal => Poll::Ready(Ok(0)),
                End::Error => Poll::Ready(Err(io::Error::other("injected read error"))),
                // Never wakes the reader, which must be dropped.
                End::Never => Poll::Pending,
            };
        }
        self.source.fill(self.at, &mut into[..len]);
        self.at += len;
        self.source.bytes_read.store(self.at, Ordering::SeqCst);
        Poll::Ready(Ok(len))
    }
}
