//! One end of a connection.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf as _, Bytes};
use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::{BoxFuture, Stream};

use crate::net::Shared;
use crate::packet::{Key, Kind, Packet};

/// The state that received messages change.
#[derive(Default)]
pub(crate) struct Connection {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    input: VecDeque<Bytes>,
    /// The number of the next message with data.
    next_number: u64,
    /// Messages that have arrived before an earlier one.
    early: BTreeMap<u64, Bytes>,
    /// The number that follows the last message with data, if the peer has sent all.
    end_number: Option<u64>,
    /// The bytes that have arrived.
    received: u64,
    /// The bytes that this end has read, and the part of them that the peer knows of.
    consumed: u64,
    credited: u64,
    /// The bytes that this end has sent, and the part of them that the peer has read.
    sent: u64,
    read_by_peer: u64,
    failed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl State {
    /// Moves the messages that are next in order to the input, and enforces the limits.
    fn take_in_order(&mut self, window_bytes: u64) {
        while let Some(next) = self.early.remove(&self.next_number) {
            self.next_number += 1;
            self.received += next.len() as u64;
            self.input.push_back(next);
        }

        let is_message_lost = self.early.len() > MAX_EARLY;
        let is_window_exceeded = self.received - self.consumed > window_bytes;
        if is_message_lost || is_window_exceeded {
            self.failed = true;
        }
    }
}

impl Connection {
    /// Handles a message. It may be a duplicate, and it may have overtaken a few others. The peer
    /// may send `window_bytes` that this end has not read.
    pub(crate) fn handle(&self, packet: Packet, window_bytes: u64) {
        let mut state = self.lock();
        let Packet { kind, number, data, .. } = packet;
        match kind {
            Kind::Close => state.end_number = Some(number),
            Kind::Credit => state.read_by_peer = state.read_by_peer.max(number).min(state.sent),
            Kind::Data if number >= state.next_number => {
                state.early.insert(number, data);
                state.take_in_order(window_bytes);
            }
            Kind::Data | Kind::Open => {}
            // The other end does not know this connection.
            Kind::Reset => state.failed = true,
        }

        let wakers = [state.reader.take(), state.writer.take()];
        drop(state);
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) struct MessageStream {
    pub(crate) shared: Arc<Shared>,
    pub(crate) connection: Arc<Connection>,
    pub(crate) key: Key,
    /// The address of the other end.
    pub(crate) peer: Arc<str>,
    /// The number of the next message with data.
    pub(crate) number: u64,
    pub(crate) sending: Option<BoxFuture<'static, io::Result<()>>>,
    pub(crate) closed: bool,
    /// Ends when the other end has been silent for too long.
    pub(crate) idle_timer: Option<BoxFuture<'static, ()>>,
}

impl MessageStream {
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(sending) = &mut self.sending else { return Poll::Ready(Ok(())) };
        let sent = ready!(sending.as_mut().poll(cx));
        self.sending = None;
        Poll::Ready(sent)
    }

    /// Fails if the other end has sent nothing for a long time. A process that was killed cannot
    /// close its connections, and this end would never notice. The end that has opened the
    /// connection closes it earlier if it needs no connection.
    fn poll_idle_timeout(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.key.is_dialer {
            return Poll::Pending;
        }

        let shared = &self.shared;
        let idle_timer = self
            .idle_timer
            .get_or_insert_with(|| shared.runtime.timer(shared.runtime.now() + shared.max_silence));
        ready!(idle_timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn begin_close(&mut self) {
        self.closed = true;
        self.sending = Some(self.shared.send(&self.peer, self.key, Kind::Close, self.number, None));
    }

    /// Tells the peer that it may send more, each time that a quarter of the flow-control window
    /// has been read. Releases the lock of `state`.
    fn send_credit_if_due(&self, mut state: MutexGuard<'_, State>) {
        let unreported_bytes = state.consumed - state.credited;
        if unreported_bytes >= self.shared.window_bytes / 4 {
            state.credited = state.consumed;
            let crediting =
                self.shared.send(&self.peer, self.key, Kind::Credit, state.consumed, None);
            drop(state);
            self.shared.runtime.spawn(Box::pin(async move {
                // An error can be ignored: if the peer stalls because this message is lost, the
                // transport replaces the connection.
                let _ = crediting.await;
            }));
        }
    }
}

impl Drop for MessageStream {
    fn drop(&mut self) {
        self.shared.remove(self.key);

        // Finish the last write and close the connection in the background.
        let pending = self.sending.take();
        if !self.closed {
            self.begin_close();
        }
        let closing = self.sending.take();
        self.shared.runtime.spawn(Box::pin(async move {
            // The other end detects a lost message by its number, or when it sends something.
            for sending in [pending, closing].into_iter().flatten() {
                let _ = sending.await;
            }
        }));
    }
}

impl Stream for MessageStream {}

impl AsyncRead for MessageStream {
    /// Reads from a byte stream that is carried in numbered messages. `input` has the data of the
    /// messages that have arrived, in order.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let connection = Arc::clone(&self.connection);
        let mut state = connection.lock();

        // A failure or the end is reported only after all input has been read.
        let Some(oldest_chunk) = state.input.front_mut() else {
            if state.failed {
                return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
            }
            let has_received_all = state.end_number == Some(state.next_number);
            if has_received_all {
                return Poll::Ready(Ok(0));
            }
            state.reader = Some(cx.waker().clone());
            drop(state);
            return self.poll_idle_timeout(cx);
        };

        // The peer has sent data, so cancel the idle timeout.
        self.idle_timer = None;

        let len = oldest_chunk.len().min(into.len());
        oldest_chunk.copy_to_slice(&mut into[..len]);
        if oldest_chunk.is_empty() {
            state.input.pop_front();
        }
        state.consumed += len as u64;

        // Reading frees room in the flow-control window. A credit tells the peer about it.
        self.send_credit_if_due(state);
        Poll::Ready(Ok(len))
    }
}

impl AsyncWrite for MessageStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    /// Sends as much of `parts` as fits into the next numbered message of the stream.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // Only one message is sent at a time, so finish the previous one first.
        ready!(self.poll_sent(cx))?;
        let mut state = self.connection.lock();
        if state.failed || self.closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        // Take as much as the flow-control window and the size of a message allow.
        let unread = state.sent - state.read_by_peer;
        let free_window = self.shared.window_bytes.saturating_sub(unread);
        let max_len = usize::try_from(free_window).unwrap_or(usize::MAX).min(self.shared.max_data);
        let mut data = Vec::new();
        for part in parts {
            let len = part.len().min(max_len - data.len());
            data.extend_from_slice(&part[..len]);
        }

        // If the window is full, wait until the peer reports that it has read more.
        if data.is_empty() && parts.iter().any(|part| !part.is_empty()) {
            state.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }

        // Begin the message. The next write or flush drives it to completion.
        let len = data.len();
        state.sent += len as u64;
        drop(state);
        if len > 0 {
            let sending =
                self.shared.send(&self.peer, self.key, Kind::Data, self.number, Some(data.into()));
            self.sending = Some(sending);
            self.number += 1;
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_sent(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(cx))?;
        if !self.closed {
            self.begin_close();
        }
        self.poll_sent(cx)
    }
}

/// The maximum number of messages that may overtake another one.
const MAX_EARLY: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn data(number: u64, len: usize) -> Packet {
        let key = Key { connection: 1, is_dialer: true };
        Packet { kind: Kind::Data, key, number, from: String::new(), data: vec![0; len].into() }
    }

    #[test]
    fn duplicates_and_reordered_messages_are_accepted() {
        let connection = Connection::default();
        for number in [1, 0, 0, 2, 1] {
            connection.handle(data(number, 10), 100);
        }
        let state = connection.lock();
        assert_eq!((state.received, state.next_number, state.failed), (30, 3, false));
    }

    #[test]
    fn unread_data_is_limited() {
        let connection = Connection::default();
        connection.handle(data(0, 60), 100);
        assert!(!connection.lock().failed);
        connection.handle(data(1, 60), 100);
        assert!(connection.lock().failed);
    }
}
