//! Outgoing connections. Each peer has a task that connects, sends the queued messages, and
//! reconnects after a failure.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::future::{Either, OptionFuture, select};
use futures::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::{BoxStream, ByteReader, ConnectError, Timer};
use kontiki::transport::frame::{FrameError, frame, frame_head, read_frame};
use kontiki::transport::{Inbox, Message, Peer, Traffic, TransportError};
use kontiki::{Chain, GroupId};

use crate::handshake::{
    self, Hello, HelloResponse, KIND_CHUNK, KIND_END, KIND_MESSAGE, MIN_VERSION, PEER_TOO_OLD,
    Purpose, VERSION,
};
use crate::machines::Machine;
use crate::outbox::{Batch, Outbox};
use crate::pieces::PieceSizes;
use crate::readiness::Readiness;
use crate::redial::{Redial, Retry};
use crate::round_trip::{PONG_LEN, RoundTrip};
use crate::signal::{Signal, timeout};
use crate::writer::{Writer, report_loss};
use crate::{Shared, is_out_of_files, list, lock};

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
    let source = MessageSource {
        shared: &shared,
        outbox,
        group,
        idle,
        machine: peer.id.map(|id| shared.machines.get_or_add(id)).unwrap_or_default(),
        round_trip: RoundTrip::default(),
        readiness: Readiness::default(),
        pieces: PieceSizes::new(shared.runtime.now()),
    };

    let mut dialer =
        Dialer { shared: &shared, inbox, peer: &peer, source, redial: Redial::new(rng) };
    dialer.run().await;
}

/// Opens the connections to one peer, one after the other, and reports failures to the node.
struct Dialer<'a> {
    shared: &'a Arc<Shared>,
    inbox: &'a dyn Inbox,
    peer: &'a Peer,
    source: MessageSource<'a>,
    redial: Redial,
}

impl Dialer<'_> {
    /// Connects, sends the queued messages, and reconnects after each failure. Returns when the
    /// outbox is closed or idle.
    async fn run(&mut self) {
        loop {
            // Normally, wait for a message before connecting. But after the peer has closed a
            // connection, reconnect without one, to check whether its process still runs.
            let first_batch = if self.redial.is_checking() {
                None
            } else {
                // Pass `None`, because there is no connection to watch during the wait.
                let Ok(Some(batch)) = self.source.next_batch(None).await else { return };
                Some(batch)
            };

            // Watch from before the attempt, so that a connection from the peer is not missed.
            let peer_dialed_in = self.source.outbox.watch_peer();
            let connecting = connect(self.shared, self.inbox, self.peer, Purpose::Messages);
            let checking = self
                .redial
                .is_checking()
                .then(|| report_refusal(self.shared, self.inbox, self.peer));
            let connecting = beside(connecting, OptionFuture::from(checking));
            let Some(attempt) = self.source.outbox.while_open(connecting).await else { return };

            let refusal = attempt.as_ref().err().and_then(refusal);
            self.source.outbox.update_link(|link| link.refusal = refusal);

            // Use the connection for as long as it works. The kind of failure determines the
            // backoff.
            let backoff = match attempt {
                Ok((stream, version)) => {
                    let connected_at = self.shared.runtime.now();
                    match self.source.serve(stream, version, first_batch).await {
                        // The outbox is closed or idle.
                        Ok(()) => return,
                        Err(error) => self.handle_connection_loss(&error, connected_at),
                    }
                }
                Err(error) => self.handle_connect_error(&error, first_batch.as_ref()),
            };

            if !backoff.is_zero() {
                let Some(()) = self.back_off(backoff, peer_dialed_in).await else { return };
            }
        }
    }

    /// Waits before the next attempt to connect. Returns `None` if the outbox is closed meanwhile.
    ///
    /// After a failed attempt, the wait ends as soon as the peer connects to this server, because
    /// the peer has probably just started. After a lost connection, it takes the whole `backoff`.
    async fn back_off(&mut self, backoff: Duration, peer_dialed_in: Signal) -> Option<()> {
        let runtime = &self.shared.runtime;
        let timer = runtime.timer(runtime.now() + backoff);

        // The default signal is never set.
        let retry_early = if self.redial.has_failed() { peer_dialed_in } else { Signal::default() };
        self.source.outbox.while_open(retry_early.until(timer)).await?;
        Some(())
    }

    /// Handles the loss of an open connection. Returns the pause before the next attempt.
    fn handle_connection_loss(&mut self, error: &io::Error, connected_at: Instant) -> Duration {
        tracing::debug!(peer = self.peer.address, %error, "connection lost");
        let now = self.shared.runtime.now();
        self.source.outbox.record_error(error, now);
        report_loss(self.shared, self.peer, &self.source.machine, &self.source.pieces, error);

        let is_member = self.peer.id.is_some() && self.source.outbox.usage().is_member;
        let age = now.saturating_duration_since(connected_at);
        let pause = self.redial.handle_loss(error, age, is_member);

        self.discard_messages();
        pause
    }

    /// Handles a failed attempt to connect. Returns the pause before the next attempt.
    fn handle_connect_error(&mut self, error: &ConnectError, unsent: Option<&Batch>) -> Duration {
        let has_messages = unsent.is_some() || !self.source.outbox.is_empty();
        tracing::debug!(peer = self.peer.address, error = %Chain(error), "connection failed");
        self.source.outbox.record_error(error, self.shared.runtime.now());
        let Retry { pause, is_peer_gone } = self.redial.handle_failure(error);

        if has_messages {
            self.discard_messages();
        }
        if is_peer_gone && let Some(id) = self.peer.id {
            self.inbox.gone(id);
        }
        pause
    }

    /// Drops the queued messages, and tells the node that its last messages may not have arrived.
    fn discard_messages(&self) {
        self.source.outbox.clear();
        if let Some(id) = self.peer.id {
            self.inbox.unreachable(id);
        }
    }
}

/// Waits for messages to a peer, and writes them to the current connection.
struct MessageSource<'a> {
    shared: &'a Arc<Shared>,
    outbox: Arc<Outbox>,
    group: GroupId,
    /// Expires when the outbox may be idle. It is reset only then, not with each message.
    idle: Pin<Box<dyn Timer>>,
    machine: Arc<Machine>,
    round_trip: RoundTrip,
    readiness: Readiness,
    pieces: PieceSizes,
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

        if let Some(batch) = first {
            self.send(&mut stream, batch).await?;
        }
        while let Some(batch) = self.next_batch(Some(&mut stream)).await? {
            self.send(&mut stream, batch).await?;
        }
        Ok(())
    }

    /// Begins a new connection, which uses this version of the protocol.
    fn begin(&mut self, version: u8) {
        self.round_trip = RoundTrip::default();
        self.readiness = Readiness::default();
        self.pieces = PieceSizes::new(self.shared.runtime.now());

        self.shared.count(|counters| counters.connected += 1);
        self.outbox.update_link(|link| {
            link.connections += 1;
            link.version = Some(version);
        });
    }

    /// Writes a batch, followed by a ping if one is due. Fails if the connection seems dead.
    async fn send(&mut self, stream: &mut BoxStream, batch: Batch) -> io::Result<()> {
        let Traffic { messages, bytes } = batch.size;
        let mut parts = list::frames(&batch.messages);

        let now = self.shared.runtime.now();
        self.round_trip.check(&self.shared.config, now)?;
        if self.pieces.unconfirmed().is_some() {
            // Find out soon that such writes arrive, or the next lost connection would count as
            // their refusal.
            self.round_trip.hurry();
        }
        let has_ping = self.round_trip.add_to(&mut parts, now);

        let mut writer = Writer {
            runtime: &self.shared.runtime,
            stream,
            stall_timeout: self.round_trip.stall_timeout(&self.shared.config),
            max_bytes: lock(&self.machine.piece_limit).max_bytes(now),
            sizes: &mut self.pieces,
        };
        writer.write(&parts).await?;
        if has_ping {
            self.pieces.handle_ping();
        }
        self.round_trip.write_ended(|| self.shared.runtime.now());

        self.shared.stats().sent.add(messages, bytes);
        self.outbox.update_link(|link| link.sent.add(messages, bytes));
        Ok(())
    }

    /// Returns the messages of the next write. Returns `None` if the outbox was closed, or was
    /// removed because it was idle for [`idle_timeout`](crate::TcpConfig::idle_timeout).
    ///
    /// Returns an error if the peer closes `stream` while this method waits. Without this check,
    /// the connection would stay half-closed and keep its file descriptor until the next message to
    /// this peer.
    async fn next_batch(
        &mut self,
        mut stream: Option<&mut BoxStream>,
    ) -> io::Result<Option<Batch>> {
        poll_fn(|cx| {
            // Sending normally comes before reading. But the response to a ping must not wait until
            // the queue is empty.
            let expects_pong = self.round_trip.is_waiting();
            if expects_pong && let Poll::Ready(error) = self.poll_read(cx, stream.as_deref_mut()) {
                return Poll::Ready(Err(error));
            }
            if let Poll::Ready(batch) = self.outbox.poll_take(cx) {
                return Poll::Ready(Ok(batch));
            }
            if !expects_pong && let Poll::Ready(error) = self.poll_read(cx, stream.as_deref_mut()) {
                return Poll::Ready(Err(error));
            }

            ready!(self.poll_idle(cx));
            Poll::Ready(Ok(None))
        })
        .await
    }

    /// Waits until the outbox is idle, and removes it from its group.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.idle.as_mut().poll(cx));

            // Messages do not reset the timer, so the actual deadline may be later.
            let idle_at = self.outbox.usage().last_push + self.shared.config.idle_timeout;
            let is_due = idle_at <= self.shared.runtime.now();
            if is_due && self.shared.remove_if_empty(self.group, &self.outbox) {
                return Poll::Ready(());
            }

            self.idle.as_mut().reset(idle_at);
            if is_due {
                // Another thread has just queued a message, and has woken this task to send it.
                return Poll::Pending;
            }
        }
    }

    /// Reads the responses to pings from an outgoing connection, and records the round-trip time.
    /// Completes only when the connection ends, with the reason. Stays pending without a
    /// connection.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        stream: Option<&mut BoxStream>,
    ) -> Poll<io::Error> {
        let Some(stream) = stream else { return Poll::Pending };

        // An attempt to read can cost a system call, so skip it unless the socket has signaled
        // readiness since the last one. The read uses a waker that records this signal.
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

            self.machine.count_read();
            match self.round_trip.receive(&into[..read], self.shared.runtime.now()) {
                Ok(None) => {}
                Ok(Some(round_trip)) => {
                    self.machine.add_round_trip(round_trip);
                    lock(&self.machine.piece_limit).handle_arrival(self.pieces.handle_pong());
                    self.outbox.update_link(|link| link.round_trip = Some(round_trip));
                }
                Err(error) => return Poll::Ready(error),
            }
        }
    }
}

/// Tests the last address of a peer that has closed its connection. The usual attempt may be
/// waiting for a lookup, or for another address of the name.
async fn report_refusal(shared: &Shared, inbox: &dyn Inbox, peer: &Peer) {
    let (Some(id), Some(address)) = (peer.id, shared.connector.last_used(&peer.address)) else {
        return;
    };
    if address == peer.address {
        return;
    }

    shared.runtime.timer(shared.runtime.now() + MAX_CHECK_DELAY).await;
    let result = shared.net.connect(&address).await;
    if result.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
        inbox.gone(id);
    }
}

/// Returns the result of `main`, and runs `other` until then.
async fn beside<T>(main: impl Future<Output = T>, other: impl Future) -> T {
    let mut main = pin!(main);
    if let Either::Left((result, _)) = select(main.as_mut(), pin!(other)).await {
        return result;
    }
    main.await
}

/// Connects to a peer and performs the handshake. Returns the connection and its protocol version.
async fn connect(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    purpose: Purpose,
) -> Result<(BoxStream, u8), ConnectError> {
    let handshake = |stream| shake_hands(shared, inbox, peer, purpose, stream);
    let limit = shared.config.handshake_timeout;
    let connected = shared.connector.connect(&peer.address, limit, handshake).await;

    if let Err(error) = &connected {
        if is_out_of_files(error) {
            shared.report_out_of_files(error);
            // Only a known server is worth the connection of another one.
            if peer.id.is_some() {
                shared.make_room();
            }
            return connected;
        }

        let reason = Chain(error);
        if matches!(error, ConnectError::Lookup { .. }) && shared.may_warn("lookup failed") {
            tracing::warn!("{reason}");
        }
        if is_misconfigured(error) && shared.may_warn("handshake failed") {
            tracing::warn!("{reason}");
        }
    }
    connected
}

/// Returns whether the handshake of the sockets has failed in a way that a retry cannot fix.
fn is_misconfigured(error: &ConnectError) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    let ConnectError::Handshake { source, .. } = error else { return false };
    matches!(source.kind(), InvalidInput | PermissionDenied | Unsupported)
}

/// Returns the reason if a peer has accepted a connection, but does not talk to this server.
fn refusal(error: &ConnectError) -> Option<String> {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, NotFound, TimedOut, UnexpectedEof};
    let ConnectError::Handshake { source, .. } = error else { return None };
    match source.kind() {
        // A frozen process does not respond, and another server says nothing about this peer.
        NotFound | TimedOut => None,
        ConnectionAborted | ConnectionReset | UnexpectedEof => Some(CLOSED_IN_HANDSHAKE.to_owned()),
        _ => Some(Chain(source).to_string()),
    }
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
    let response = HelloResponse::read(&mut stream).await.map_err(|error| match error {
        FrameError::Closed => io::ErrorKind::UnexpectedEof.into(),
        FrameError::Io(error) => error,
        error => io::Error::other(error),
    })?;

    check_certificate(shared, inbox, peer, &stream)?;
    let version = handle_hello_response(shared, inbox, peer, response)?;
    Ok((stream, version))
}

/// Returns an error if the certificate of `stream` belongs to another server than `peer`. The
/// response of such a server must not be trusted.
fn check_certificate(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    stream: &BoxStream,
) -> io::Result<()> {
    if let Some(name) = stream.peer_name()
        && let Some(id) = peer.id
        && !inbox.is_name_of(id, name)
    {
        if shared.may_warn("wrong certificate") {
            let address = &peer.address;
            tracing::warn!(peer = address, name, "the certificate belongs to another server");
        }
        return Err(io::Error::other(format!("the certificate belongs to {name}")));
    }
    Ok(())
}

/// Returns the protocol version that the peer has selected, or an error if it has rejected the
/// handshake or selected an unsupported version. Tells the node if the peer reports that the
/// cluster has removed this server.
fn handle_hello_response(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    response: HelloResponse,
) -> io::Result<u8> {
    match (response, peer.id) {
        (HelloResponse::Accepted { version }, _) => {
            check_version(shared, peer, version)?;
            Ok(version)
        }
        // The peer accepts the connection, but reports that the cluster has removed this server.
        (HelloResponse::Removed { version, removed }, Some(peer_id)) => {
            check_version(shared, peer, version)?;
            inbox.removed(peer_id, removed);
            Ok(version)
        }
        // All other responses are rejections. So is `Removed` from a peer that was dialed only by
        // its address: it may be an unknown host, whose report must not be trusted.
        (reason, _) => {
            if shared.may_warn("rejected by peer") {
                let address = &peer.address;
                tracing::warn!(peer = address, ?reason, "the peer rejected the handshake");
            }
            use HelloResponse::{WrongCluster, WrongGroup, WrongNode};
            let kind = match reason {
                WrongCluster | WrongGroup | WrongNode => io::ErrorKind::NotFound,
                _ => io::ErrorKind::Other,
            };
            Err(io::Error::new(kind, format!("the peer rejected it: {reason:?}")))
        }
    }
}

/// Returns an error if this release does not support the `version` that the peer has selected.
fn check_version(shared: &Shared, peer: &Peer, version: u8) -> io::Result<()> {
    if version < MIN_VERSION {
        if shared.may_warn("connection to an old peer") {
            tracing::warn!(peer = peer.address, version, "{PEER_TOO_OLD}");
        }
        return Err(io::Error::other(PEER_TOO_OLD));
    }
    if version > VERSION {
        let reason = format!("the peer selected version {version} of the protocol");
        return Err(io::Error::other(reason));
    }
    Ok(())
}

/// Sends a message with a large body, such as a snapshot, over a connection of its own. Waits until
/// the receiver has accepted or rejected it.
pub(crate) async fn send_stream(
    shared: &Arc<Shared>,
    inbox: &dyn Inbox,
    peer: &Peer,
    head: Message,
    body: ByteReader,
) -> Result<(), TransportError> {
    let connected = connect(shared, inbox, peer, Purpose::Stream).await;
    let (mut stream, _version) =
        connected.map_err(|error| unreachable(Chain(&error).to_string()))?;

    let machine = peer.id.map(|id| shared.machines.get_or_add(id)).unwrap_or_default();
    let mut sizes = PieceSizes::new(shared.runtime.now());
    let writer = Writer {
        runtime: &shared.runtime,
        stream: &mut stream,
        stall_timeout: shared.config.stall_timeout,
        max_bytes: lock(&machine.piece_limit).max_bytes(shared.runtime.now()),
        sizes: &mut sizes,
    };
    let sent = send_all(shared, writer, head, body).await;
    if sent.is_err() {
        // Close the stream, so that the receiver does not wait for more data.
        let _ = timeout(&shared.runtime, shared.config.stall_timeout, stream.close()).await;
    }

    // Read the result even if sending has failed: the receiver may have rejected the stream early,
    // and stopped reading.
    let reading = read_frame(&mut stream, handshake::MAX_RESULT_BYTES);
    let config = &shared.config;
    // Only after a complete transfer does the receiver need time to store the data.
    let response_timeout =
        if sent.is_ok() { config.snapshot_ack_timeout } else { config.handshake_timeout };
    let response = timeout(&shared.runtime, response_timeout, reading).await;
    let stream_result = match response {
        Some(Ok((kind, bytes))) => handshake::decode_stream_result(kind, &bytes),
        // The read has failed or timed out.
        Some(Err(_)) | None => None,
    };

    // The result of the receiver takes precedence over a local error.
    if let Some(stream_result) = stream_result {
        if stream_result.is_ok() {
            lock(&machine.piece_limit).handle_arrival(sizes.confirm_all());
        }
        return stream_result.map_err(TransportError::Rejected);
    }

    let error = sent.err().unwrap_or_else(|| io::Error::other("the stream was not acknowledged"));
    report_loss(shared, peer, &machine, &sizes, &error);
    Err(unreachable(error.to_string()))
}

/// Writes the frames of a stream: the head, the chunks of the body, and the end.
async fn send_all(
    shared: &Arc<Shared>,
    mut writer: Writer<'_>,
    head: Message,
    mut body: ByteReader,
) -> io::Result<()> {
    let encoded = head.encode();
    shared.stats().sent.add(1, encoded.len() as u64);
    let mut parts = vec![frame_head(KIND_MESSAGE, &encoded.parts)];
    parts.extend(encoded.parts);
    writer.write(&parts).await?;

    let mut chunk = vec![0; CHUNK_BYTES];
    let mut sent_bytes = 0;
    loop {
        // Neither a failure of the body nor one late in the stream is a refusal of large writes.
        let read = body.read(&mut chunk).await;
        if read.is_err() || sent_bytes > MAX_UNCONFIRMED_BYTES {
            writer.sizes.confirm_all();
        }
        let read = read?;
        if read == 0 {
            break;
        }
        writer.write(&[frame(KIND_CHUNK, &chunk[..read])]).await?;
        sent_bytes += read;

        // A chunk counts as bytes, but not as a message.
        shared.stats().sent.add(0, read as u64);
    }

    writer.write(&[frame(KIND_END, &[])]).await
}

fn unreachable(reason: String) -> TransportError {
    TransportError::Unreachable { reason }
}

const CLOSED_IN_HANDSHAKE: &str = "the peer has closed the connection; unless it is starting, \
    the two servers differ in their secret or certificates";
/// The time after which the check of a closed connection bypasses the lookup.
const MAX_CHECK_DELAY: Duration = Duration::from_millis(10);
/// More than a transport over HTTP or messages sends before it notices a refusal.
const MAX_UNCONFIRMED_BYTES: usize = 1 << 20;
pub(crate) const CHUNK_BYTES: usize = 64 << 10;
