//! Outgoing connections. Each peer has a task that connects, sends the queued messages, and
//! reconnects after a failure.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::io::{AsyncRead as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::{BoxStream, ByteReader, ConnectError, Timer};
use kontiki::transport::frame::{frame, frame_head, read_frame};
use kontiki::transport::{Inbox, Message, Peer, Traffic, TransportError};
use kontiki::{Chain, GroupId};

use crate::handshake::{
    self, Hello, HelloResponse, KIND_CHUNK, KIND_END, KIND_MESSAGE, Purpose, VERSION,
};
use crate::outbox::{Batch, Outbox};
use crate::readiness::Readiness;
use crate::round_trip::{PONG_LEN, RoundTrip};
use crate::signal::timeout;
use crate::{Shared, list};

/// Sends the messages of one outbox until it is closed or idle.
pub(crate) async fn run(
    shared: Arc<Shared>,
    inbox: &dyn Inbox,
    peer: Peer,
    outbox: Arc<Outbox>,
    mut rng: fastrand::Rng,
) {
    let group = inbox.local().group;
    let idle = shared.runtime.timer(shared.runtime.now() + shared.config.idle_timeout);
    let (round_trip, readiness) = (RoundTrip::default(), Readiness::default());
    let mut source = MessageSource { shared: &shared, outbox, group, idle, round_trip, readiness };
    let mut failures = 0;
    // Connect only when there is a message to send.
    while let Ok(Some(mut batch)) = source.next(None).await {
        let connecting = connect(&shared, inbox, &peer, Purpose::Messages);
        let Some(connected) = source.outbox.while_open(connecting).await else { return };
        match connected {
            Ok((mut stream, version)) => {
                failures = 0;
                source.begin(version);
                let lost = loop {
                    if let Err(error) = source.send(&mut stream, batch, version).await {
                        break error;
                    }
                    match source.next(Some(&mut stream)).await {
                        Ok(Some(next)) => batch = next,
                        Ok(None) => return,
                        Err(error) => break error,
                    }
                };
                tracing::debug!(peer = %peer.address, error = %lost, "connection lost");
            }
            Err(error) => tracing::debug!(peer = %peer.address, %error, "connection failed"),
        }
        source.outbox.clear();
        if let Some(id) = peer.id {
            inbox.unreachable(id);
        }
        let pause = backoff(failures, &mut rng);
        failures += 1;
        let pause = shared.runtime.timer(shared.runtime.now() + pause);
        if source.outbox.while_open(pause).await.is_none() {
            return;
        }
    }
}

/// Waits for messages to a peer.
struct MessageSource<'a> {
    shared: &'a Arc<Shared>,
    outbox: Arc<Outbox>,
    group: GroupId,
    /// Expires when the outbox may be idle. It is reset only then, not with each message.
    idle: Pin<Box<dyn Timer>>,
    round_trip: RoundTrip,
    readiness: Readiness,
}

impl MessageSource<'_> {
    /// Begins a new connection, which uses this version of the protocol.
    fn begin(&mut self, version: u8) {
        self.round_trip = RoundTrip::new(version);
        self.readiness = Readiness::default();
        self.shared.count(|counters| counters.connected += 1);
        self.outbox.update_link(|link| {
            link.connections += 1;
            link.version = Some(version);
        });
    }

    async fn send(&mut self, stream: &mut BoxStream, batch: Batch, version: u8) -> io::Result<()> {
        let Traffic { messages, bytes } = batch.size;
        let mut parts = list::frames(&batch.messages, version);
        let now = self.shared.runtime.now();
        self.round_trip.check(&self.shared.config, now)?;
        self.round_trip.add_to(&mut parts, now);
        let limit = self.round_trip.stall_timeout(&self.shared.config);
        write_within(limit, self.shared, stream, parts).await?;
        self.round_trip.write_ended(|| self.shared.runtime.now());
        self.shared.stats().sent.add(messages, bytes);
        self.outbox.update_link(|link| link.sent.add(messages, bytes));
        Ok(())
    }

    /// Returns the messages of the next write. Returns `None` if the outbox was closed, or was
    /// removed because it was idle for [`idle_timeout`](crate::TcpConfig::idle_timeout).
    ///
    /// Returns an error if the peer closes `stream` while this method waits. Otherwise, the
    /// connection would stay half-closed and keep its file descriptor until the next message to
    /// this peer.
    async fn next(&mut self, mut stream: Option<&mut BoxStream>) -> io::Result<Option<Batch>> {
        poll_fn(|cx| {
            // The response to a ping must not wait until the queue is empty.
            let reads_first = self.round_trip.is_waiting();
            if reads_first && let Poll::Ready(lost) = self.poll_read(cx, stream.as_deref_mut()) {
                return Poll::Ready(Err(lost));
            }
            if let Poll::Ready(batch) = self.outbox.poll_take(cx) {
                return Poll::Ready(Ok(batch));
            }
            if !reads_first && let Poll::Ready(lost) = self.poll_read(cx, stream.as_deref_mut()) {
                return Poll::Ready(Err(lost));
            }
            while self.idle.as_mut().poll(cx).is_ready() {
                let idle_at = self.outbox.usage().last_push + self.shared.config.idle_timeout;
                if idle_at <= self.shared.runtime.now()
                    && self.shared.remove_if_empty(self.group, &self.outbox)
                {
                    return Poll::Ready(Ok(None));
                }
                self.idle.as_mut().reset(idle_at);
            }
            Poll::Pending
        })
        .await
    }
}

impl MessageSource<'_> {
    /// Handles responses to pings until the connection ends.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        stream: Option<&mut BoxStream>,
    ) -> Poll<io::Error> {
        let Some(stream) = stream else { return Poll::Pending };
        let Some(waker) = self.readiness.next_attempt(cx) else { return Poll::Pending };
        let cx = &mut Context::from_waker(&waker);
        loop {
            let mut bytes = [0; PONG_LEN];
            let into = &mut bytes[..self.round_trip.missing()];
            let read = match ready!(Pin::new(&mut *stream).poll_read(cx, into)) {
                Ok(0) => return Poll::Ready(io::ErrorKind::ConnectionAborted.into()),
                Ok(read) => read,
                Err(error) => return Poll::Ready(error),
            };
            match self.round_trip.receive(&into[..read], self.shared.runtime.now()) {
                Ok(None) => {}
                Ok(round_trip) => self.outbox.update_link(|link| link.round_trip = round_trip),
                Err(error) => return Poll::Ready(error),
            }
        }
    }
}

/// Returns the pause before the next attempt. It doubles from [`MIN_BACKOFF`] to [`MAX_BACKOFF`]
/// and is reduced by a random part of up to half.
fn backoff(failures: u32, rng: &mut fastrand::Rng) -> Duration {
    let whole = MIN_BACKOFF.saturating_mul(1 << failures.min(16)).min(MAX_BACKOFF);
    whole.mul_f64(0.5 + rng.f64() / 2.0)
}

async fn connect(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    purpose: Purpose,
) -> Result<(BoxStream, u8), TransportError> {
    let handshake = |stream| shake_hands(shared, inbox, peer, purpose, stream);
    let limit = shared.config.handshake_timeout;
    let connected = shared.connector.connect(&peer.address, limit, handshake).await;
    connected.map_err(|error| {
        if peer.id.is_some() {
            shared.make_room_after(&error);
        }
        let reason = Chain(&error).to_string();
        if matches!(error, ConnectError::Lookup { .. }) && shared.may_warn("lookup failed") {
            tracing::warn!("{reason}");
        }
        if is_misconfigured(&error) && shared.may_warn("handshake failed") {
            tracing::warn!("{reason}");
        }
        unreachable(reason)
    })
}

/// Returns whether the handshake of the sockets has failed in a way that a retry cannot fix.
fn is_misconfigured(error: &ConnectError) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    let ConnectError::Handshake { source, .. } = error else { return false };
    matches!(source.kind(), InvalidInput | PermissionDenied | Unsupported)
}

/// Performs the handshake of a new connection. Returns the connection with the version of the
/// protocol.
async fn shake_hands(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    purpose: Purpose,
    mut stream: BoxStream,
) -> io::Result<(BoxStream, u8)> {
    stream.set_max_unacknowledged(shared.config.stall_timeout);
    let hello = Hello::new(&inbox.local(), peer, purpose);
    hello.write(&mut stream).await?;
    let response = HelloResponse::read(&mut stream).await.map_err(io::Error::other)?;
    if let (Some(name), Some(id)) = (stream.peer_name(), peer.id)
        && !inbox.is_name_of(id, name)
    {
        if shared.may_warn("wrong certificate") {
            let address = &peer.address;
            tracing::warn!(peer = %address, name, "the certificate belongs to another server");
        }
        return Err(io::Error::other(format!("the certificate belongs to {name}")));
    }
    let version = match (response, peer.id) {
        (HelloResponse::Accepted { version }, _) => version,
        (HelloResponse::Removed { version, removed }, Some(by)) => {
            inbox.removed(by, removed);
            version
        }
        // A removal is ignored if the peer was addressed without an id, because it may be an
        // unknown host.
        (reason, _) => {
            if shared.may_warn("rejected by peer") {
                let address = &peer.address;
                tracing::warn!(peer = %address, ?reason, "the peer rejected the handshake");
            }
            return Err(io::Error::other(format!("the peer rejected it: {reason:?}")));
        }
    };
    match version {
        1..=VERSION => Ok((stream, version)),
        _ => Err(io::Error::other(format!("the peer selected version {version} of the protocol"))),
    }
}

async fn write(
    shared: &Arc<Shared>,
    stream: &mut (impl AsyncWrite + Unpin),
    parts: Vec<Bytes>,
) -> io::Result<()> {
    write_within(shared.config.stall_timeout, shared, stream, parts).await
}

/// Fails if the write makes no progress for the time `limit`.
async fn write_within(
    limit: Duration,
    shared: &Arc<Shared>,
    stream: &mut (impl AsyncWrite + Unpin),
    parts: Vec<Bytes>,
) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let writing = stream.write_vectored(&rest[..rest.len().min(MAX_SLICES)]);
        let stalled = || io::Error::from(io::ErrorKind::TimedOut);
        let written = timeout(&shared.runtime, limit, writing).await;
        let written = written.ok_or_else(stalled)??;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, written);
    }
    // An encrypted connection may still have to write all of it.
    let flushed = timeout(&shared.runtime, limit, stream.flush()).await;
    flushed.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
}

pub(crate) async fn send_stream(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    head: Message,
    body: ByteReader,
) -> Result<(), TransportError> {
    let (mut stream, _) = connect(shared, inbox, peer, Purpose::Stream).await?;
    let sent = send_all(shared, &mut stream, head, body).await;
    if sent.is_err() {
        // Close the stream, so that the receiver does not wait for more data.
        let _ = timeout(&shared.runtime, shared.config.stall_timeout, stream.close()).await;
    }
    // The receiver may reject the stream before everything was sent, and stop reading.
    let reading = read_frame(&mut stream, 1 + handshake::MAX_RESULT_TEXT as u64);
    let config = &shared.config;
    let limit = if sent.is_ok() { config.snapshot_ack_timeout } else { config.handshake_timeout };
    let read = timeout(&shared.runtime, limit, reading).await;
    let stream_result = match read {
        Some(Ok((kind, bytes))) => handshake::decode_stream_result(kind, &bytes),
        _ => None,
    };
    match (stream_result, sent) {
        (Some(stream_result), _) => stream_result.map_err(TransportError::Rejected),
        (None, Err(error)) => Err(unreachable(error.to_string())),
        (None, Ok(())) => Err(unreachable("the stream was not acknowledged".to_owned())),
    }
}

async fn send_all(
    shared: &Arc<Shared>,
    stream: &mut BoxStream,
    head: Message,
    mut body: ByteReader,
) -> io::Result<()> {
    let encoded = head.encode();
    shared.stats().sent.add(1, encoded.len() as u64);
    let encoded = encoded.parts;
    let mut parts = vec![frame_head(KIND_MESSAGE, &encoded)];
    parts.extend(encoded);
    write(shared, stream, parts).await?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = body.read(&mut chunk).await?;
        if read == 0 {
            break;
        }
        write(shared, stream, vec![frame(KIND_CHUNK, &chunk[..read])]).await?;
        shared.stats().sent.add(0, read as u64);
    }
    write(shared, stream, vec![frame(KIND_END, &[])]).await
}

fn unreachable(reason: String) -> TransportError {
    TransportError::Unreachable { reason }
}

/// The maximum pause after the first failed attempt to connect.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
/// The maximum pause between two attempts to connect.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The maximum number of buffers in one write.
const MAX_SLICES: usize = 64;
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_the_limit_with_jitter() {
        let mut rng = fastrand::Rng::with_seed(1);
        for (failures, max) in [(0, 50), (1, 100), (4, 800), (6, 2_000), (u32::MAX, 2_000)] {
            let max = Duration::from_millis(max);
            let pauses: Vec<_> = (0..100).map(|_| backoff(failures, &mut rng)).collect();
            let (shortest, longest) = (pauses.iter().min(), pauses.iter().max());
            let (Some(&shortest), Some(&longest)) = (shortest, longest) else { unreachable!() };
            assert!(shortest >= max / 2 && longest <= max, "{shortest:?} to {longest:?}");
            assert!(longest - shortest > max / 3, "the pauses differ: {shortest:?} to {longest:?}");
        }
    }
}
