//! Streams a snapshot directly from the state machine's database, without a snapshot file.
//!
//! The state machine writes only while the reader polls, and the snapshot is released when the
//! reader is dropped. The stream cannot be rewound, so [`LiveState`] buffers the most recent bytes,
//! from which an interrupted transfer can resume.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::io::{AsyncRead, AsyncWriteExt as _};
use futures::task::AtomicWaker;
use futures::{Stream, TryStreamExt as _};
use sha2::{Digest as _, Sha256};

use super::checked_write::{Inspect, write_checked};
use crate::common::limits::Limits;
use crate::common::lock::lock;
use crate::runtime::{BoxFuture, ByteReader};
use crate::state::machine::{Decoder, Snapshot};
use crate::transport::ReceivedPart;

/// Returns the content of a snapshot: `head`, and then the state. The reader fails unless both
/// together have this `size`.
pub(super) fn read_captured(
    head: Bytes,
    state: Box<dyn Snapshot>,
    size: u64,
    decoder: Option<Arc<dyn Decoder>>,
) -> ByteReader {
    let written = Arc::<Mutex<WriteBuffer>>::default();
    let shared = Arc::clone(&written);
    let writing = async move {
        let write = |cx: &mut Context<'_>, bytes: &[u8]| lock(&shared).add(cx, bytes, size);
        let mut sink = Inspect(write);
        sink.write_all(&head).await.map_err(|error| error.to_string())?;
        write_checked(state, &mut sink, decoder).await?;

        match size - lock(&shared).total {
            0 => Ok(()),
            missing => Err(format!("the state is {missing} bytes shorter than its `size`")),
        }
    };

    let chunks = ChunkStream { writing: Some(Box::pin(writing)), written, size };
    Box::pin(chunks.into_async_read())
}

/// Drives the write of a snapshot, and yields the written bytes in chunks.
struct ChunkStream {
    /// The future in which the state machine writes the snapshot. `None` once it has finished.
    writing: Option<BoxFuture<'static, Result<(), String>>>,
    written: Arc<Mutex<WriteBuffer>>,
    size: u64,
}

#[derive(Default)]
struct WriteBuffer {
    chunk: BytesMut,
    total: u64,
}

impl WriteBuffer {
    /// Appends as many bytes as fit in the chunk. `size` is the size of the whole snapshot.
    fn add(&mut self, cx: &Context<'_>, bytes: &[u8], size: u64) -> Poll<io::Result<usize>> {
        // The size was announced in advance, so the receiver would get a truncated state.
        if self.total + bytes.len() as u64 > size {
            return Poll::Ready(Err(io::Error::other("the state is longer than its `size`")));
        }

        let len = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        if len == 0 && !bytes.is_empty() {
            // The chunk is full. Yield, so that `poll_next` hands it out before the next write.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        self.chunk.extend_from_slice(&bytes[..len]);
        self.total += len as u64;
        Poll::Ready(Ok(len))
    }
}

impl Stream for ChunkStream {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(writing) = &mut self.writing else { return Poll::Ready(None) };
        if let Poll::Ready(result) = writing.as_mut().poll(cx) {
            self.writing = None;
            result.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
        }

        let mut written = lock(&self.written);
        // Hold back the last chunk until the state machine has returned success. A reader that
        // knows the size stops at the last byte, and would accept a snapshot that fails afterwards.
        if self.writing.is_some() && (written.chunk.is_empty() || written.total == self.size) {
            return Poll::Pending;
        }

        let chunk = std::mem::take(&mut written.chunk);
        Poll::Ready(Some(Ok(chunk.freeze())))
    }
}

/// A snapshot that is being streamed to one follower. Dropping it makes its readers fail.
pub(super) struct LiveState(Arc<Mutex<ResendBuffer>>);

/// The unread part of a snapshot, and the most recently read chunks, which can be sent again.
struct ResendBuffer {
    unread: ByteReader,
    chunks: VecDeque<Chunk>,
    /// The offsets of the first byte of `chunks`, and of the byte after them.
    start: u64,
    end: u64,
    /// The hash of the bytes before `start`.
    hash: Sha256,
    /// The id of the only reader that may read. A transport may still hold readers of interrupted
    /// transfers.
    current_reader: u64,
    /// Wakes a pending reader when it is superseded, or when the snapshot is dropped. The state
    /// machine would not wake it in these cases, so its transfer would hang.
    waker: AtomicWaker,
    /// Whether no transfer can complete, because a read has failed, or because the receiver needs
    /// bytes that are no longer buffered.
    cannot_resume: bool,
    limits: Arc<Limits>,
}

/// The bytes of one read, and their offset in the snapshot.
struct Chunk {
    offset: u64,
    bytes: Bytes,
}

impl LiveState {
    pub(super) fn new(unread: ByteReader, limits: Arc<Limits>) -> Self {
        let buffer = ResendBuffer {
            unread,
            chunks: VecDeque::new(),
            start: 0,
            end: 0,
            hash: Sha256::new(),
            current_reader: 0,
            waker: AtomicWaker::new(),
            cannot_resume: false,
            limits,
        };
        Self(Arc::new(Mutex::new(buffer)))
    }

    pub(super) fn source(&self) -> LiveSource {
        LiveSource(Arc::downgrade(&self.0))
    }

    /// Returns the number of bytes that the state machine has written.
    pub(super) fn written(&self) -> u64 {
        lock(&self.0).end
    }

    pub(super) fn cannot_resume(&self) -> bool {
        lock(&self.0).cannot_resume
    }
}

/// A weak handle through which a transfer reads a [`LiveState`].
#[derive(Clone)]
pub(super) struct LiveSource(Weak<Mutex<ResendBuffer>>);

impl LiveSource {
    /// Returns a reader that starts at the offset `from`, or `None` if that offset is outside the
    /// buffer. Earlier readers fail from now on.
    pub(super) fn open(&self, from: u64) -> Option<ByteReader> {
        let buffer = self.0.upgrade()?;
        let mut buffer = lock(&buffer);
        buffer.current_reader += 1;
        buffer.waker.wake();

        if !(buffer.start..=buffer.end).contains(&from) {
            return None;
        }
        let reader = LiveReader { source: self.clone(), id: buffer.current_reader, offset: from };
        Some(Box::pin(reader))
    }

    /// Returns whether a transfer can resume after `part`, the prefix that the receiver already
    /// has.
    pub(super) fn begins_with(&self, part: ReceivedPart) -> bool {
        let Some(buffer) = self.0.upgrade() else { return false };
        let buffer = lock(&buffer);

        // Hash the same number of bytes: the evicted ones, and then a part of the buffer.
        let Some(mut rest) = part.bytes.checked_sub(buffer.start) else { return false };
        let mut hash = buffer.hash.clone();
        for chunk in &buffer.chunks {
            let len = usize::try_from(rest).unwrap_or(usize::MAX).min(chunk.bytes.len());
            hash.update(&chunk.bytes[..len]);
            rest -= len as u64;
        }

        // The prefix may come from another snapshot, whose bytes can differ even at the same log
        // position. Without the digest, the receiver would join parts of two database files.
        rest == 0 && hash.finalize() == part.digest
    }

    /// Marks the snapshot as unusable, because the receiver needs bytes that are no longer
    /// buffered.
    pub(super) fn abandon(&self) {
        if let Some(buffer) = self.0.upgrade() {
            lock(&buffer).cannot_resume = true;
        }
    }
}

struct LiveReader {
    source: LiveSource,
    id: u64,
    offset: u64,
}

impl AsyncRead for LiveReader {
    /// Reads a snapshot that the state machine produces only once. Each attempt to send it has a
    /// reader of its own, and all share a buffer of recent bytes, from which a retry can resume.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        // A reader has only a weak reference, so the snapshot may have been dropped.
        let Some(buffer) = self.source.0.upgrade() else {
            return Poll::Ready(Err(transfer_ended()));
        };
        let mut buffer = lock(&buffer);

        // Only the newest reader may continue: an older one could evict bytes from the buffer.
        if buffer.current_reader != self.id || buffer.cannot_resume {
            return Poll::Ready(Err(transfer_ended()));
        }

        // Wake this reader if it is superseded, or if the snapshot is dropped.
        buffer.waker.register(cx.waker());

        // At the end of the buffer, read from the state machine, and keep a copy for a retry.
        if self.offset == buffer.end {
            let max_len = into.len().min(CHUNK_BYTES);
            let read = ready!(buffer.unread.as_mut().poll_read(cx, &mut into[..max_len]));
            // A read error is final, or the incomplete stream would appear to end normally.
            buffer.cannot_resume = read.is_err();
            let len = read?;
            buffer.push(&into[..len]);
            self.offset = buffer.end;
            return Poll::Ready(Ok(len));
        }

        // A resumed transfer first repeats the buffered bytes.
        let len = buffer.copy(self.offset, into);
        self.offset += len as u64;
        Poll::Ready(Ok(len))
    }
}

impl Drop for ResendBuffer {
    fn drop(&mut self) {
        self.waker.wake();
    }
}

impl ResendBuffer {
    /// Evicts the oldest chunks while the buffer exceeds its limit, and appends `bytes`.
    fn push(&mut self, bytes: &[u8]) {
        while self.limits.max_resent_bytes.is_exceeded(self.end - self.start)
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.hash.update(&oldest.bytes);
            self.start += oldest.bytes.len() as u64;
        }

        if !bytes.is_empty() {
            self.chunks.push_back(Chunk { offset: self.end, bytes: Bytes::copy_from_slice(bytes) });
        }
        self.end += bytes.len() as u64;
    }

    /// Copies bytes from the offset `offset` on, up to the end of their chunk.
    fn copy(&self, offset: u64, into: &mut [u8]) -> usize {
        // A transport with small reads causes many chunks, so a linear search for each read would
        // take quadratic time.
        let next = self.chunks.partition_point(|chunk| chunk.offset <= offset);
        let index = next.checked_sub(1).expect("only chunks before the last reader are dropped");
        let chunk = &self.chunks[index];

        let skip = usize::try_from(offset - chunk.offset).expect("it is within the chunk");
        let rest = &chunk.bytes[skip..];
        let len = rest.len().min(into.len());
        into[..len].copy_from_slice(&rest[..len]);
        len
    }
}

fn transfer_ended() -> io::Error {
    io::Error::other("the transfer has ended")
}

const CHUNK_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::AsyncReadExt as _;

    use super::*;
    use crate::state::blocking::Captured;

    fn content(len: usize) -> Vec<u8> {
        let mut rng = fastrand::Rng::with_seed(1);
        (0..len).map(|_| rng.u8(..)).collect()
    }

    fn live(len: usize, size: usize) -> LiveState {
        let write = Box::new(move |to: &mut dyn io::Write| Ok(to.write_all(&content(len))?));
        let (runtime, threads) = Default::default();
        let state = Box::new(Captured { write, size: None, runtime, threads });
        let mut limits = Limits::default();
        limits.max_resent_bytes.set_max(2 * CHUNK_BYTES);
        LiveState::new(read_captured(Bytes::new(), state, size as u64, None), Arc::new(limits))
    }

    fn part(bytes: &[u8]) -> ReceivedPart {
        ReceivedPart { bytes: bytes.len() as u64, digest: Sha256::digest(bytes).into() }
    }

    #[test]
    fn reader_continues_only_after_the_same_recent_bytes() {
        let all = content(1_000_000);
        let state = live(1_000_000, 1_000_000);
        let source = state.source();
        let mut read = vec![0; 500_000];
        let mut first = source.open(0).unwrap();
        block_on(first.read_exact(&mut read)).unwrap();
        assert!(source.begins_with(part(&all[..400_000])));
        assert!(!source.begins_with(part(&all[1..400_001])), "another state");
        assert!(!source.begins_with(part(&all[..100_000])), "these bytes were dropped");
        assert!(!source.begins_with(part(&all[..900_000])), "another capture has sent them");
        assert!(source.open(0).is_none());
        read.truncate(400_000);
        block_on(source.open(400_000).unwrap().read_to_end(&mut read)).unwrap();
        assert!(read == all);
        block_on(first.read(&mut [0])).unwrap_err();
    }

    /// A linear search among the chunks would need five billion steps here.
    #[test]
    fn reader_repeats_many_small_chunks() {
        let all = content(100_000);
        let state = live(100_000, 100_000);
        for _attempt in 0..2 {
            let mut reader = state.source().open(0).unwrap();
            let mut read = vec![0; all.len()];
            for byte in read.chunks_mut(1) {
                block_on(reader.read_exact(byte)).unwrap();
            }
            assert!(read == all);
        }
    }

    #[test]
    fn wrong_size_is_an_error_before_the_last_byte() {
        for (len, size) in [(10, 9), (10, 11), (CHUNK_BYTES + 1, CHUNK_BYTES)] {
            let state = live(len, size);
            let mut reader = state.source().open(0).unwrap();
            let error = block_on(reader.read_exact(&mut vec![0; size])).unwrap_err();
            assert!(error.to_string().contains("than its `size`"), "{error}");
            assert!(state.cannot_resume());
        }
    }
}
