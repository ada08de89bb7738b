//! Sends snapshots to other servers.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::io::{AsyncRead, AsyncReadExt as _};
use sha2::{Digest as _, Sha256};

use super::live::LiveSource;
use super::observed_bytes::ObservedBytes;
use crate::common::error_chain::Chain;
use crate::common::id::{LogId, RaftId};
use crate::common::lock::lock;
use crate::driver::shared::SharedNode;
use crate::runtime::{ByteReader, Runtime, Timer, yield_now};
use crate::storage::{SnapshotMeta, SnapshotStore, StorageError};
use crate::transport::{
    Message, MessageBody, Peer, ReceivedPart, StreamRejected, Transport, TransportError,
};

/// The snapshots that this server is sending, which share one rate limit.
#[derive(Debug)]
pub(crate) struct SnapshotTransfers {
    limit: Arc<RateLimit>,
    /// Set when the current transfers are cancelled.
    is_cancelled: Arc<AtomicBool>,
    /// The sent bytes and the size of each snapshot, by its receiver.
    progress: BTreeMap<RaftId, TransferProgress>,
    /// The number of the last transfer.
    number: u64,
    /// The time at which the last transfer has failed.
    failed_at: Option<Instant>,
    /// The last snapshot that a transfer could not read.
    last_unreadable: Option<LogId>,
}

#[derive(Debug)]
struct TransferProgress {
    transfer: SnapshotTransfer,
    log_id: LogId,
    size_bytes: u64,
    /// The last observed number of sent bytes, and since when it has been the same.
    observed: ObservedBytes,
}

impl SnapshotTransfers {
    pub(crate) fn new(max_rate: u64, now: Instant) -> Self {
        let limit = RateLimit { max_rate: AtomicU64::new(max_rate), next: Mutex::new(now) };
        Self {
            limit: Arc::new(limit),
            is_cancelled: Arc::default(),
            progress: BTreeMap::new(),
            number: 0,
            failed_at: None,
            last_unreadable: None,
        }
    }

    /// Changes the maximum rate, also of the current transfers.
    pub(crate) fn set_max_rate(&self, max_rate: u64) {
        self.limit.max_rate.store(max_rate, Ordering::Relaxed);
    }

    /// Cancels all transfers: another server leads, or this one stops.
    pub(crate) fn cancel(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        // Later transfers get a new flag.
        self.is_cancelled = Arc::default();
        self.progress.clear();
    }

    /// Records the beginning of a transfer to `peer`.
    pub(crate) fn start(
        &mut self,
        peer: RaftId,
        meta: &SnapshotMeta,
        runtime: Arc<dyn Runtime>,
        now: Instant,
    ) -> SnapshotTransfer {
        self.number += 1;
        let transfer = SnapshotTransfer {
            number: self.number,
            runtime,
            limit: Arc::clone(&self.limit),
            is_cancelled: Arc::clone(&self.is_cancelled),
            sent: Arc::default(),
            read_failure: Arc::default(),
        };

        let progress = TransferProgress {
            transfer: transfer.clone(),
            log_id: meta.log_id,
            size_bytes: meta.size_bytes,
            observed: ObservedBytes::new(0, now),
        };
        self.progress.insert(peer, progress);
        transfer
    }

    /// Returns the position of the snapshot and the reason, if the transfer to `peer` has shown
    /// that it is unreadable. A failure that may be temporary must occur twice, because the
    /// transfer of another snapshot starts at its first byte.
    pub(crate) fn read_failure(&mut self, peer: RaftId) -> Option<(LogId, String)> {
        let progress = self.progress.get(&peer)?;
        let failure = progress.transfer.read_failure.get()?;

        let is_repeated = self.last_unreadable == Some(progress.log_id);
        self.last_unreadable = Some(progress.log_id);
        if failure.may_be_temporary && !is_repeated {
            return None;
        }
        Some((progress.log_id, failure.reason.clone()))
    }

    /// Records the end of a transfer. Returns `false` if it was cancelled before.
    pub(crate) fn end(&mut self, peer: RaftId, number: u64, arrived: bool, now: Instant) -> bool {
        let current = self.progress.get(&peer).map(|progress| progress.transfer.number);
        if current != Some(number) {
            return false;
        }

        self.progress.remove(&peer);
        if !arrived {
            self.failed_at = Some(now);
        }
        true
    }

    /// Records which transfers have sent further bytes, for [`is_active`](Self::is_active).
    pub(crate) fn observe_progress(&mut self, now: Instant) {
        for progress in self.progress.values_mut() {
            let sent_bytes = progress.transfer.sent.load(Ordering::Relaxed);
            progress.observed.update(sent_bytes, now);
        }
    }

    pub(crate) fn receivers(&self) -> impl Iterator<Item = RaftId> {
        self.progress.keys().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.progress.is_empty()
    }

    /// Returns whether a snapshot is being sent, or will soon be sent again. A newer snapshot would
    /// replace it, and its receiver could not continue.
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        let is_recent = |time| now.saturating_duration_since(time) < RETRY_TIME;
        self.failed_at.is_some_and(is_recent)
            || self.progress.values().any(|progress| is_recent(progress.observed.changed_at()))
    }

    /// Returns the number of sent bytes and the size of the snapshot, or zeros without a transfer.
    pub(crate) fn progress(&self, peer: RaftId) -> (u64, u64) {
        let Some(progress) = self.progress.get(&peer) else { return (0, 0) };
        (progress.transfer.sent.load(Ordering::Relaxed), progress.size_bytes)
    }
}

/// The maximum rate of all transfers together.
#[derive(Debug)]
struct RateLimit {
    /// In bytes per second, or 0 without a limit.
    max_rate: AtomicU64,
    /// The time from which on further bytes can be sent.
    next: Mutex<Instant>,
}

/// The state that one transfer shares with the node.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotTransfer {
    pub(crate) number: u64,
    runtime: Arc<dyn Runtime>,
    limit: Arc<RateLimit>,
    is_cancelled: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    /// Recorded here, because the error of the transport does not distinguish a failed read.
    read_failure: Arc<OnceLock<ReadFailure>>,
}

/// Why a transfer could not read its snapshot.
#[derive(Debug)]
struct ReadFailure {
    reason: String,
    /// The next attempt may succeed.
    may_be_temporary: bool,
}

impl SnapshotTransfer {
    fn read_failed(&self, error: &(dyn std::error::Error + 'static), may_be_temporary: bool) {
        let reason = Chain(error).to_string();
        self.read_failure.get_or_init(|| ReadFailure { reason, may_be_temporary });
    }

    /// Records that `len` bytes are sent. Returns a timer for the next ones, if they must wait.
    fn sent(&self, len: usize) -> Option<Pin<Box<dyn Timer>>> {
        self.sent.fetch_add(len as u64, Ordering::Relaxed);
        let max_rate = self.limit.max_rate.load(Ordering::Relaxed);
        if max_rate == 0 {
            return None;
        }

        let time = Duration::from_secs_f64(len as f64 / max_rate as f64);
        let mut next = lock(&self.limit.next);
        *next = (*next).max(self.runtime.now()) + time;
        Some(self.runtime.timer(*next))
    }
}

/// A snapshot that is being sent.
struct SentSnapshot {
    body: ByteReader,
    transfer: SnapshotTransfer,
    pause: Option<Pin<Box<dyn Timer>>>,
}

impl AsyncRead for SentSnapshot {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        // Wait until the rate limit permits further bytes.
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        if self.transfer.is_cancelled.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::Error::other("another server leads")));
        }

        match ready!(self.body.as_mut().poll_read(cx, into)) {
            Ok(len) => {
                self.pause = self.transfer.sent(len);
                Poll::Ready(Ok(len))
            }
            Err(error) => {
                let may_be_temporary = error.kind() != io::ErrorKind::InvalidData;
                self.transfer.read_failed(&error, may_be_temporary);
                Poll::Ready(Err(error))
            }
        }
    }
}

/// Where a transfer reads the state.
pub(super) enum TransferBody {
    Live(LiveSource),
    Stored(Arc<dyn SnapshotStore>),
}

/// Sends one snapshot to one peer.
pub(super) struct Sender {
    pub(super) source: TransferBody,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) transfer: SnapshotTransfer,
    pub(super) meta: SnapshotMeta,
    pub(super) peer: Peer,
    /// The message that precedes the stream, and describes it.
    pub(super) head: Message,
}

enum SendError {
    Open(StorageError),
    Transport(TransportError),
}

impl Sender {
    /// Streams the snapshot. Returns whether the peer has it or does not need it.
    pub(super) async fn run(self, shared: &SharedNode) -> bool {
        match self.send().await {
            Ok(()) => {
                let at = self.meta.log_id;
                tracing::info!(to = self.peer.address, %at, "a snapshot was sent");
                true
            }
            Err(SendError::Transport(TransportError::Rejected(StreamRejected::NotNeeded))) => true,
            Err(SendError::Transport(error)) => {
                let error = Chain(&error);
                tracing::info!(peer = self.peer.address, %error, "a snapshot could not be sent");
                false
            }
            Err(SendError::Open(error)) => {
                shared.note_snapshot_error(&error);
                tracing::warn!(error = %Chain(&error), "a snapshot could not be read for sending");
                false
            }
        }
    }

    /// Sends the snapshot, or only its rest if the receiver has a part from an earlier transfer.
    async fn send(&self) -> Result<(), SendError> {
        let part = match self.send_from(None).await {
            Err(SendError::Transport(TransportError::Rejected(StreamRejected::Partial(part)))) => {
                part
            }
            result => return result,
        };

        // Resume only after identical bytes. The same state can have several encodings.
        let can_resume = match &self.source {
            TransferBody::Live(state) => state.begins_with(part),
            TransferBody::Stored(store) => {
                begins_with(&**store, &self.meta, part, &self.transfer).await
            }
        };
        let offset = if can_resume { part.bytes } else { 0 };
        self.send_from(Some(offset)).await
    }

    /// Sends the bytes from the offset `from` on. `None` starts at the beginning, but permits the
    /// receiver to offer a part that it already has.
    async fn send_from(&self, from: Option<u64>) -> Result<(), SendError> {
        let offset = from.unwrap_or(0);
        let sent = match &self.source {
            TransferBody::Live(state) => match state.open(offset) {
                Some(body) => self.stream(from, body).await,
                None => self.stream_empty(from, state).await,
            },
            TransferBody::Stored(store) => {
                let body = self.open_file(&**store, offset).await.map_err(SendError::Open)?;
                self.stream(from, body).await
            }
        };
        sent.map_err(SendError::Transport)
    }

    /// Opens the snapshot file. A failure marks it as unreadable, unless the process is only out of
    /// file descriptors.
    async fn open_file(
        &self,
        store: &dyn SnapshotStore,
        offset: u64,
    ) -> Result<ByteReader, StorageError> {
        let opened = store.open(&self.meta, offset).await;
        if let Err(error) = &opened
            && !error.is_out_of_files()
        {
            let may_be_temporary = false;
            self.transfer.read_failed(error, may_be_temporary);
        }
        opened
    }

    /// Sends an empty body in place of bytes that are no longer buffered. The receiver offers its
    /// part before it reads anything. If it rejects the body instead, the state is useless.
    async fn stream_empty(
        &self,
        from: Option<u64>,
        state: &LiveSource,
    ) -> Result<(), TransportError> {
        let sent = self.stream(from, Box::pin(futures::io::empty())).await;
        if matches!(sent, Err(TransportError::Rejected(StreamRejected::Failed(_)))) {
            state.abandon();
        }
        sent
    }

    /// Passes `body`, which begins at the offset `from`, to the transport.
    async fn stream(&self, from: Option<u64>, body: ByteReader) -> Result<(), TransportError> {
        self.transfer.sent.store(from.unwrap_or(0), Ordering::Relaxed);
        let body = SentSnapshot { body, transfer: self.transfer.clone(), pause: None };

        let mut head = self.head.clone();
        if let MessageBody::Raft(message) = &mut head.body {
            message.snapshot_from = from;
        }
        self.transport.send_stream(&self.peer, head, Box::pin(body)).await
    }
}

/// Returns whether an interrupted transfer can resume: the stored snapshot must begin with the
/// `part` that the receiver already has. Returns `false` after an error or a cancellation.
async fn begins_with(
    store: &dyn SnapshotStore,
    meta: &SnapshotMeta,
    part: ReceivedPart,
    transfer: &SnapshotTransfer,
) -> bool {
    let offset = 0;
    let Ok(snapshot) = store.open(meta, offset).await else { return false };
    let mut prefix = snapshot.take(part.bytes);

    // Restart the progress counter. The receiver has ignored the bytes that were sent before it
    // reported its part.
    transfer.sent.store(0, Ordering::Relaxed);

    let mut hash = Sha256::new();
    let mut chunk = vec![0; READ_BYTES];
    while !transfer.is_cancelled.load(Ordering::Relaxed) {
        match prefix.read(&mut chunk).await {
            Ok(0) => return hash.finalize() == part.digest,
            Ok(len) => {
                // Count hashed bytes as progress. The transfer would otherwise seem stalled, and a
                // newer snapshot could replace this one.
                transfer.sent.fetch_add(len as u64, Ordering::Relaxed);
                hash.update(&chunk[..len]);
            }
            Err(_) => return false,
        }
        // Let other tasks run while a large part is hashed.
        yield_now().await;
    }
    false
}

const READ_BYTES: usize = 1 << 20;
/// The time after a failed transfer in which the next one usually begins. A transfer without
/// progress for this time is considered stalled.
const RETRY_TIME: Duration = Duration::from_secs(10);

#[cfg(all(test, feature = "runtime-sim"))]
mod tests {
    use futures::executor::block_on;
    use futures::io::AsyncWriteExt as _;

    use super::*;
    use crate::runtime::sim::Sim;
    use crate::storage::MemorySnapshotStore;

    /// Otherwise, a newer snapshot would replace this one during the comparison.
    #[test]
    fn comparison_of_a_part_is_progress() {
        let (store, runtime) = (MemorySnapshotStore::new(), Sim::new(1).process(1));
        let now = runtime.now();
        let meta = block_on(async {
            let mut sink = store.create(SnapshotMeta::default()).await.unwrap();
            sink.write_all(&[7; 1_000]).await.unwrap();
            sink.commit().await.unwrap()
        });
        let mut transfers = SnapshotTransfers::new(0, now);
        let transfer = transfers.start(RaftId(2), &meta, runtime, now);
        let part = ReceivedPart { bytes: 600, digest: Sha256::digest([7; 600]).into() };
        assert!(block_on(begins_with(&store, &meta, part, &transfer)));
        assert_eq!(transfers.progress(RaftId(2)), (600, 1_000));
    }

    #[test]
    fn temporary_read_failure_counts_when_it_is_repeated() {
        let (meta, runtime) = (SnapshotMeta::default(), Sim::new(1).process(1));
        let now = runtime.now();
        let mut transfers = SnapshotTransfers::new(0, now);
        for is_repeated in [false, true] {
            let transfer = transfers.start(RaftId(2), &meta, runtime.clone(), now);
            transfer.read_failed(&io::Error::other("the disk has failed"), true);
            assert_eq!(transfers.read_failure(RaftId(2)).is_some(), is_repeated);
        }
    }
}
