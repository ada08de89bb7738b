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
use crate::redial::Redial;
use crate::round_trip::{PONG_LEN, RoundTrip};
use crate::signal::{Signal, timeout};
use crate::{Shared, list};

/// Sends the messages of one outbox until it is closed or idle.
pub(crate) async fn run(
    shared: Arc<Shared>,
    inbox: &dyn Inbox,
    peer: Peer,
    outbox: Arc<Outbox>,
    rng: fastrand::Rng,
) {
    let group = inbox.local().group;
    let idle = shared.runtime.timer(shared.runtime.now() + shared.config.idle_timeout);
    let (round_trip, readiness) = (RoundTrip::default(), Readiness::default());
    let mut source = MessageSource { shared: &shared, outbox, group, idle, round_trip, readiness };
    let mut redial = Redial::new(rng);
    loop {
        let mut batch = None;
        // Connect only when there is a message to send, or to find out whether the peer still runs.
        if !redial.is_checking() {
            let Ok(Some(first)) = source.next(None).await else { return };
            batch = Some(first);
        }
        let peer_connected = source.outbox.watch_peer();
        let connecting = connect(&shared, inbox, &peer, Purpose::Messages);
        let Some(connected) = source.outbox.while_open(connecting).await else { return };
        let has_lost = connected.is_ok() || batch.is_some() || !source.outbox.is_empty();
        let (pause, is_gone) = match connected {
            Ok((stream, version)) => {
                let began = shared.runtime.now();
                let Err(lost) = source.serve(stream, version, batch).await else { return };
                tracing::debug!(peer = %peer.address, error = %lost, "connection lost");
                let is_member = peer.id.is_some() && source.outbox.usage().is_member;
                let age = shared.runtime.now().saturating_duration_since(began);
                (redial.handle_loss(&lost, age, is_member), false)
            }
            Err(error) => {
                tracing::debug!(peer = %peer.address, error = %Chain(&error), "connection failed");
                redial.handle_failure(&error)
            }
        };
        if has_lost {
            source.outbox.clear();
            peer.id.into_iter().for_each(|id| inbox.unreachable(id));
        }
        peer.id.filter(|_| is_gone).into_iter().for_each(|id| inbox.gone(id));
        if pause.is_zero() {
            continue;
        }
        // A peer that connects to this server has probably just started.
        let end = if redial.has_failed() { peer_connected } else { Signal::default() };
        let pause = end.until(shared.runtime.timer(shared.runtime.now() + pause));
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
    /// Sends `first` and all further messages, until the outbox is closed or idle.
    async fn serve(
        &mut self,
        mut stream: BoxStream,
        version: u8,
        first: Option<Batch>,
    ) -> io::Result<()> {
        self.begin(version);
        let mut next = first;
        loop {
            if let Some(batch) = next {
                self.send(&mut stream, batch, version).await?;
            }
            next = self.next(Some(&mut stream)).await?;
            if next.is_none() {
                return Ok(());
            }
        }
    }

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

async fn connect(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    purpose: Purpose,
) -> Result<(BoxStream, u8), ConnectError> {
    let handshake = |stream| shake_hands(shared, inbox, peer, purpose, stream);
    let limit = shared.config.handshake_timeout;
    let connected = shared.connector.connect(&peer.address, limit, handshake).await;
    connected.inspect_err(|error| {
        if peer.id.is_some() {
            shared.make_room_after(error);
        }
        let reason = Chain(error);
        if matches!(error, ConnectError::Lookup { .. }) && shared.may_warn("lookup failed") {
            tracing::warn!("{reason}");
        }
        if is_misconfigured(error) && shared.may_warn("handshake failed") {
            tracing::warn!("{reason}");
        }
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
    let connected = connect(shared, inbox, peer, Purpose::Stream).await;
    let (mut stream, _) = connected.map_err(|error| unreachable(Chain(&error).to_string()))?;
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

/// The maximum number of buffers in one write.
const MAX_SLICES: usize = 64;
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
