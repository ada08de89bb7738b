//! Accepts connections, checks their handshakes, and delivers their messages.

use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use futures::stream;
use kontiki::Chain;
use kontiki::runtime::{BoxFuture, BoxStream, ByteReader, Listener};
use kontiki::transport::frame::{FrameError, frame};
use kontiki::transport::{Admission, Inbox, Message};

use crate::dial::CHUNK_BYTES;
use crate::frames::{ConnectionEnd, next_frame, unexpected_frame};
use crate::handshake::{
    Hello, HelloResponse, KIND_CHUNK, KIND_END, KIND_LIST, KIND_MESSAGE, KIND_PING, KIND_PONG,
    MIN_VERSION, PEER_TOO_OLD, Purpose,
};
use crate::incoming::{Incoming, Slot};
use crate::last_error::LastError;
use crate::progress::Reporting;
use crate::signal::timeout;
use crate::stats::{Rejection, host_of};
use crate::{GroupTask, Shared, TcpConfig, handshake, is_out_of_files, list};

/// Accepts connections until the transport is dropped, and starts a task for each of them.
pub(crate) async fn run(shared: Weak<Shared>, mut listener: Box<dyn Listener>) {
    loop {
        let accepted = listener.accept().await;
        let Some(shared) = shared.upgrade() else { return };

        match accepted {
            Ok((stream, from)) => {
                shared.stats().accept_error = LastError::default();
                admit(&shared, &*listener, stream, from);
                yield_now().await;
            }
            Err(error) => {
                handle_accept_error(&shared, &error);
                shared.runtime.timer(shared.runtime.now() + ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Records an error of the listener, and warns if it repeats. A single one is normal, for example
/// if a peer resets its connection in the queue.
fn handle_accept_error(shared: &Shared, error: &io::Error) {
    tracing::debug!(%error, "failed to accept a connection");
    let now = shared.runtime.now();
    let is_repeated = shared.stats().accept_error.recent(now).is_some();
    shared.stats().accept_error.set(error, now);

    if is_out_of_files(error) {
        shared.report_out_of_files(error);
        shared.make_room();
    } else if is_repeated && shared.may_warn("accept failed") {
        let error = Chain(error).to_string();
        tracing::warn!(error, "the transport fails to receive from other servers");
    }
}

/// Lets other tasks run. A connection that was closed to make room releases its file descriptor
/// only when its task runs.
async fn yield_now() {
    let mut yielded = false;
    poll_fn(|cx| {
        if yielded {
            return Poll::Ready(());
        }

        yielded = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Starts the task of a new connection, unless the connection limits leave no room for it.
fn admit(shared: &Arc<Shared>, listener: &dyn Listener, stream: BoxStream, from: String) {
    let Some(slot) = Incoming::open(shared, host_of(&from).to_owned()) else {
        shared.reject(&from, Rejection::TooMany);
        tracing::debug!(%from, "rejected a connection: too many connections");
        return;
    };

    stream.set_max_unacknowledged(shared.config.stall_timeout);
    let handshake = listener.handshake(stream);

    let shared = Arc::clone(shared);
    let runtime = Arc::clone(&shared.runtime);
    runtime.spawn(Box::pin(async move {
        slot.while_open(serve(&shared, handshake, &from, &slot)).await;
    }));
}

/// The result of [`Listener::handshake`].
type SocketHandshake = BoxFuture<'static, io::Result<BoxStream>>;

/// Serves an incoming connection from its handshake to its end. `from` is the address of the peer.
async fn serve(shared: &Arc<Shared>, handshake: SocketHandshake, from: &str, slot: &Slot) {
    let Some((hello, mut stream)) = receive_hello(shared, handshake, from).await else { return };

    if !shared.has_groups() {
        // The node is starting or stopping. A rejection would cause a warning on both servers.
        tracing::debug!(%from, "closed a connection: no node is running");
        return;
    }

    let hello = match hello {
        Ok(hello) => hello,
        Err(reason) => return reject_hello(shared, from, reason, &mut stream).await,
    };
    if hello.version < MIN_VERSION {
        return reject_old_peer(shared, from, hello.version, &mut stream).await;
    }
    let (group_task, admission) = match check_hello(shared, &hello, stream.get_ref().peer_name()) {
        Ok(accepted) => accepted,
        Err(reason) => return reject_hello(shared, from, reason, &mut stream).await,
    };

    // The session belongs to a group, so it also ends when that group is detached.
    let session = Session { shared, inbox: &*group_task.inbox, hello, admission, from, slot };
    group_task.ended.until(session.run(stream)).await;
}

/// Completes the handshake of the socket, such as TLS, and reads the hello of the peer.
///
/// Returns `None`, and counts a rejection, if either step fails or times out. The inner error is
/// the response for a peer that names no protocol version.
async fn receive_hello(
    shared: &Shared,
    handshake: SocketHandshake,
    from: &str,
) -> Option<(Result<Hello, HelloResponse>, BufReader<Reporting>)> {
    let reading = async {
        let socket = match handshake.await {
            // The peer may only have tested that this server accepts connections.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            socket => socket?,
        };
        let mut stream = BufReader::with_capacity(READ_BYTES, Reporting::new(socket));
        if ends_without_data(&mut stream).await? {
            return Ok(None);
        }
        if stream.buffer().starts_with(TLS_HANDSHAKE) {
            let reason = "the peer uses a secret or certificates, but this server does not";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason).into());
        }
        let hello = Hello::read(&mut stream).await?;
        Ok::<_, FrameError>(Some((hello, stream)))
    };

    match timeout(&shared.runtime, shared.config.handshake_timeout, reading).await {
        Some(Ok(received)) => received,
        Some(Err(FrameError::Io(error))) if error.kind() == io::ErrorKind::PermissionDenied => {
            shared.reject(from, Rejection::BadHandshake);
            if shared.may_warn("wrong secret") {
                tracing::warn!(%from, "rejected a connection: {error}");
            }
            None
        }
        Some(Err(error)) => {
            shared.reject(from, Rejection::BadHandshake);
            tracing::debug!(%from, %error, "rejected a connection: invalid handshake");
            None
        }
        None => {
            shared.reject(from, Rejection::BadHandshake);
            tracing::debug!(%from, "rejected a connection: no handshake before the timeout");
            None
        }
    }
}

/// Returns whether the peer has only tested that this server accepts connections, which is no
/// rejection. TLS reports such a connection as an unexpected end.
async fn ends_without_data(stream: &mut BufReader<Reporting>) -> io::Result<bool> {
    match stream.fill_buf().await {
        Ok(data) => Ok(data.is_empty()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(true),
        Err(error) => Err(error),
    }
}

/// Tells the peer why its hello is rejected, and counts and logs the rejection.
async fn reject_hello(
    shared: &Arc<Shared>,
    from: &str,
    reason: HelloResponse,
    stream: &mut BufReader<Reporting>,
) {
    // If the response cannot be sent, the peer only sees that the connection was closed.
    let _ = respond(shared, reason, stream).await;

    let Some(rejection) = reason.rejection() else { return };
    shared.reject(from, rejection);
    if shared.may_warn(rejection.name()) {
        tracing::warn!(%from, ?reason, "rejected a connection");
    }
}

/// Rejects a peer whose protocol `version` is no longer supported, and logs the remedy.
async fn reject_old_peer(
    shared: &Arc<Shared>,
    from: &str,
    version: u8,
    stream: &mut BufReader<Reporting>,
) {
    if shared.may_warn("connection from an old peer") {
        tracing::warn!(%from, version, "{PEER_TOO_OLD}");
    }
    reject_hello(shared, from, HelloResponse::WrongVersion, stream).await;
}

/// Responds to a handshake. Returns whether the response was sent.
async fn respond(
    shared: &Arc<Shared>,
    response: HelloResponse,
    stream: &mut BufReader<Reporting>,
) -> bool {
    let writing = response.write(stream.get_mut());
    let written = timeout(&shared.runtime, shared.config.handshake_timeout, writing).await;
    matches!(written, Some(Ok(())))
}

/// Checks whether the peer may connect to the group that its hello names. Returns the response to
/// send if it may not. `name` is the name in the certificate of the peer.
fn check_hello(
    shared: &Shared,
    hello: &Hello,
    name: Option<&str>,
) -> Result<(GroupTask, Admission), HelloResponse> {
    let group_task = shared.enter(hello.group).ok_or(HelloResponse::WrongGroup)?;

    let local = group_task.inbox.local();
    let is_for_other_node = hello.to.is_some_and(|to| to != local.node);
    let is_from_this_node = hello.from == local.node;
    if is_for_other_node || is_from_this_node {
        return Err(HelloResponse::WrongNode);
    }
    if !certificate_matches_sender(&*group_task.inbox, hello, name) {
        return Err(HelloResponse::WrongName);
    }

    match group_task.inbox.accepts(hello.cluster, hello.from) {
        Admission::Rejected => Err(HelloResponse::WrongCluster),
        admission => Ok((group_task, admission)),
    }
}

/// Returns whether `name`, which is in the certificate of the peer, permits it to be the server
/// that it claims to be.
fn certificate_matches_sender(inbox: &dyn Inbox, hello: &Hello, name: Option<&str>) -> bool {
    name.is_none_or(|name| inbox.is_name_of(hello.from, name))
}

/// A connection whose handshake was accepted.
struct Session<'a> {
    shared: &'a Arc<Shared>,
    inbox: &'a dyn Inbox,
    hello: Hello,
    admission: Admission,
    from: &'a str,
    slot: &'a Slot,
}

/// The times at which the connection of an unidentified peer is closed.
#[derive(Clone, Copy)]
struct Deadlines {
    /// The connection ends at this time, whatever the peer sends.
    expires_at: Instant,
    /// The connection ends at this time if the next frame has not begun.
    silent_until: Instant,
}

impl Deadlines {
    fn new(config: &TcpConfig, now: Instant) -> Self {
        let expires_at = now + config.unidentified_timeout;
        let silent_until = expires_at.min(now + config.handshake_timeout);
        Self { expires_at, silent_until }
    }

    /// Lets the peer stay silent until the connection expires, after it has sent a message.
    ///
    /// A joining server repeats its requests. With slow lookups, a new connection for each of them
    /// would always be too late.
    fn allow_silence(&mut self) {
        self.silent_until = self.expires_at;
    }
}

/// The content of a frame with messages.
enum Payload {
    List(Bytes),
    Message(Bytes),
}

impl Session<'_> {
    /// Tells the peer that it is accepted, and receives what its hello has announced.
    async fn run(&self, mut stream: BufReader<Reporting>) {
        let Self { shared, from, .. } = *self;

        let version = self.hello.common_version();
        let response = match self.admission {
            Admission::Removed(removed) => HelloResponse::Removed { version, removed },
            _ => HelloResponse::Accepted { version },
        };
        let has_responded = respond(shared, response, &mut stream).await;
        if !has_responded {
            return;
        }
        tracing::debug!(%from, version, "accepted a connection");

        match self.hello.purpose {
            Purpose::Messages => self.serve_messages(stream).await,
            Purpose::Stream => self.serve_stream(stream).await,
        }
    }

    /// Delivers the messages of the peer until the connection ends, and reports why it has ended.
    async fn serve_messages(&self, mut stream: BufReader<Reporting>) {
        let Self { shared, from, .. } = *self;

        // Report to the peer that its data arrives, so that it can tell a slow link from a dead
        // one.
        stream.get_mut().start_reports(Arc::clone(&shared.runtime));

        let mut deadlines = Some(Deadlines::new(&shared.config, shared.runtime.now()));
        let mut is_write_closed = false;
        loop {
            // `deadlines` limit how long an unknown host may stay connected. The peer is known once
            // the cluster id in its handshake is that of this server. Check before each message,
            // because this server may join that cluster while the connection is open.
            if deadlines.is_some() && self.has_named_own_cluster() {
                deadlines = None;
                self.register_known_peer(stream.get_mut());
            }

            let payload = match self.next_payload(&mut stream, deadlines).await {
                Ok(payload) => payload,
                Err(end) => return end.report(shared, from),
            };
            if let Some(deadlines) = &mut deadlines {
                // Only the first message must come promptly. The total time stays limited.
                deadlines.allow_silence();
            }

            if let Err(end) = self.authenticate_and_deliver(payload, stream.get_ref()) {
                return end.report(shared, from);
            }

            // The handshake told the peer whether it is admitted. If that has changed, as after its
            // removal from the cluster, close the write half, so that the peer reconnects.
            if !is_write_closed && self.has_admission_changed() {
                is_write_closed = true;
                self.force_new_handshake(&mut stream).await;
            }
        }
    }

    /// Records that the peer has named the cluster of this server.
    fn register_known_peer(&self, stream: &mut Reporting) {
        let machine = self.shared.machines.get_or_add(self.hello.from);
        machine.identify();
        stream.machine = Some(machine);

        // Protect the connection from being closed to make room for others.
        self.slot.identify();
        // The peer is up, so end the backoff of this server's attempts to dial it.
        self.shared.peer_connected(self.hello.group, self.hello.from);
    }

    /// Delivers the messages of `payload`, unless the certificate belongs to another server.
    ///
    /// The check during the handshake is not enough: this server may have joined the cluster since
    /// then, and learned the names of its members.
    fn authenticate_and_deliver(
        &self,
        payload: Payload,
        stream: &Reporting,
    ) -> Result<(), ConnectionEnd> {
        if !certificate_matches_sender(self.inbox, &self.hello, stream.peer_name()) {
            return Err(ConnectionEnd::Forged);
        }
        self.deliver_all(payload)
    }

    /// Half-closes the connection, so that the peer reconnects. Its messages can still be read.
    async fn force_new_handshake(&self, stream: &mut BufReader<Reporting>) {
        let closing = stream.get_mut().close();
        let _ = timeout(&self.shared.runtime, self.shared.config.stall_timeout, closing).await;
    }

    fn deliver_all(&self, payload: Payload) -> Result<(), ConnectionEnd> {
        let mut rest = match payload {
            Payload::List(list) => list,
            Payload::Message(bytes) => return self.deliver(bytes),
        };

        while !rest.is_empty() {
            let Some(message) = list::take_first(&mut rest) else {
                return Err(ConnectionEnd::Bad("a list ends within a message".to_owned()));
            };
            self.deliver(message)?;
        }
        Ok(())
    }

    fn deliver(&self, bytes: Bytes) -> Result<(), ConnectionEnd> {
        let message = self.decode(bytes)?;

        // A peer that does not know the id of this server names its cluster only in the message.
        let is_rejected = self.hello.cluster.is_nil()
            && self.inbox.accepts(message.cluster(), self.hello.from) == Admission::Rejected;
        if !is_rejected {
            self.inbox.deliver(message);
        }
        Ok(())
    }

    /// Waits for the next frame with messages, and responds to pings in the meantime.
    ///
    /// Only an unidentified peer has `deadlines`. For an identified peer, TCP keep-alive detects
    /// when its host is unreachable.
    async fn next_payload(
        &self,
        stream: &mut BufReader<Reporting>,
        deadlines: Option<Deadlines>,
    ) -> Result<Payload, ConnectionEnd> {
        let silent_until = deadlines.map(|deadlines| deadlines.silent_until);
        loop {
            self.until(silent_until, wait_for_data(stream)).await?;

            // A frame has begun. An unidentified peer must complete it within the handshake
            // timeout.
            let frame_deadline = deadlines.map(|deadlines| {
                let limit = self.shared.runtime.now() + self.shared.config.handshake_timeout;
                deadlines.expires_at.min(limit)
            });
            if let Some(payload) = self.until(frame_deadline, self.read_payload(stream)).await? {
                return Ok(payload);
            }
        }
    }

    /// Ends the connection if `receiving` takes too long.
    async fn until<T>(
        &self,
        deadline: Option<Instant>,
        receiving: impl Future<Output = Result<T, ConnectionEnd>>,
    ) -> Result<T, ConnectionEnd> {
        let Some(deadline) = deadline else { return receiving.await };
        let runtime = &self.shared.runtime;
        let limit = deadline.saturating_duration_since(runtime.now());
        timeout(runtime, limit, receiving).await.unwrap_or(Err(ConnectionEnd::Expired))
    }

    /// Reads a frame. Returns `None` if it was a ping.
    async fn read_payload(
        &self,
        stream: &mut BufReader<Reporting>,
    ) -> Result<Option<Payload>, ConnectionEnd> {
        let max_frame_bytes = self.max_message_bytes().max(list::MAX_BYTES as u64);

        match next_frame(self.shared, stream, max_frame_bytes).await? {
            (KIND_LIST, bytes) => Ok(Some(Payload::List(bytes))),
            (KIND_MESSAGE, bytes) => Ok(Some(Payload::Message(bytes))),
            (KIND_PING, _) => {
                self.respond_to_ping(stream).await?;
                Ok(None)
            }
            (kind, _) => Err(unexpected_frame(kind)),
        }
    }

    fn max_message_bytes(&self) -> u64 {
        let max_bytes = self.shared.config.max_message_bytes;
        // A peer without a cluster can only request to join. The limit prevents unknown hosts from
        // using much memory.
        if self.hello.cluster.is_nil() { max_bytes.min(MAX_UNIDENTIFIED_BYTES) } else { max_bytes }
    }

    /// Decodes and counts a message. Its sender and its group must match the handshake.
    fn decode(&self, bytes: Bytes) -> Result<Message, ConnectionEnd> {
        let len = bytes.len() as u64;
        let max_bytes = self.max_message_bytes();
        if len > max_bytes {
            let error = FrameError::TooLong { bytes: len, max_bytes };
            return Err(ConnectionEnd::Bad(error.to_string()));
        }

        let message =
            Message::decode(bytes).map_err(|error| ConnectionEnd::Bad(error.to_string()))?;
        if message.from() != self.hello.from || message.group() != self.hello.group {
            return Err(ConnectionEnd::Forged);
        }

        self.shared.stats().received.add(1, len);
        Ok(message)
    }

    async fn respond_to_ping(
        &self,
        stream: &mut BufReader<Reporting>,
    ) -> Result<(), ConnectionEnd> {
        let responding = async {
            stream.get_mut().write_all(&frame(KIND_PONG, &[])).await?;
            stream.get_mut().flush().await
        };

        match timeout(&self.shared.runtime, self.shared.config.stall_timeout, responding).await {
            Some(Ok(())) => Ok(()),
            Some(Err(error)) => Err(ConnectionEnd::Lost(error)),
            None => Err(ConnectionEnd::Stalled),
        }
    }

    /// Returns whether the node would now judge the peer differently than in the handshake.
    fn has_admission_changed(&self) -> bool {
        self.inbox.accepts(self.hello.cluster, self.hello.from) != self.admission
    }

    /// Returns whether the peer has named the cluster of this server, which identifies it.
    fn has_named_own_cluster(&self) -> bool {
        let cluster = self.hello.cluster;
        !cluster.is_nil() && cluster == self.inbox.local().cluster
    }

    /// Receives a stream, with a time limit if the peer is unidentified.
    async fn serve_stream(&self, mut stream: BufReader<Reporting>) {
        let Self { shared, from, .. } = *self;
        if self.has_named_own_cluster() {
            self.slot.identify();
            stream.get_mut().machine = shared.machines.get(self.hello.from);
            return self.receive_stream(stream).await;
        }

        let limit = shared.config.unidentified_timeout;
        if timeout(&shared.runtime, limit, self.receive_stream(stream)).await.is_none() {
            ConnectionEnd::Expired.report(shared, from);
        }
    }

    /// Passes a stream to the node, and sends the result back to the peer.
    async fn receive_stream(&self, mut stream: BufReader<Reporting>) {
        let Self { shared, inbox, from, .. } = *self;
        let head = match self.read_head(&mut stream).await {
            Ok(head) => head,
            Err(end) => return end.report(shared, from),
        };

        let (read_half, mut write_half) = stream.split();
        let body = body(Arc::clone(shared), read_half, from.to_owned());
        let stream_result = inbox.receive_stream(head, body).await;

        let response = handshake::encode_stream_result(&stream_result);
        let responding = async {
            write_half.write_all(&response).await?;
            write_half.close().await
        };
        // If the result cannot be sent, the sender reports an unknown outcome.
        let _ = timeout(&shared.runtime, shared.config.stall_timeout, responding).await;
    }

    /// Reads the single message with which a stream begins.
    async fn read_head(&self, stream: &mut BufReader<Reporting>) -> Result<Message, ConnectionEnd> {
        match self.read_payload(stream).await? {
            Some(Payload::Message(bytes)) => self.decode(bytes),
            Some(Payload::List(_)) => Err(unexpected_frame(KIND_LIST)),
            None => Err(unexpected_frame(KIND_PING)),
        }
    }
}

/// Waits until the peer has sent at least one byte, without consuming it.
async fn wait_for_data(stream: &mut BufReader<Reporting>) -> Result<(), ConnectionEnd> {
    match stream.fill_buf().await {
        Ok([]) => Err(ConnectionEnd::Closed),
        Ok(_) => Ok(()),
        Err(error) => Err(ConnectionEnd::Lost(error)),
    }
}

/// Returns a reader for the body of a stream, such as a snapshot: the data of all chunk frames
/// before the end frame. Any other frame is an error.
fn body(
    shared: Arc<Shared>,
    stream: impl AsyncRead + Send + Unpin + 'static,
    from: String,
) -> ByteReader {
    let chunks = stream::try_unfold(stream, move |mut stream| {
        let shared = Arc::clone(&shared);
        let from = from.clone();
        async move {
            let failure = match next_frame(&shared, &mut stream, CHUNK_BYTES as u64).await {
                Ok((KIND_CHUNK, bytes)) => {
                    // A chunk counts as bytes, but not as a message.
                    shared.stats().received.add(0, bytes.len() as u64);
                    return Ok(Some((bytes, stream)));
                }
                Ok((KIND_END, _)) => return Ok(None),
                Ok((kind, _)) => unexpected_frame(kind),
                Err(failure) => failure,
            };

            failure.report(&shared, &from);
            Err(io::Error::other(format!("the stream ended early: {failure:?}")))
        }
    });

    Box::pin(Box::pin(chunks).into_async_read())
}

const READ_BYTES: usize = 64 << 10;
/// The maximum size of a message from a peer that does not name a cluster.
const MAX_UNIDENTIFIED_BYTES: u64 = 128 << 10;
/// The first bytes of TLS. A hello begins with a much smaller length.
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
/// The pause after a failure to accept a connection. The next attempt would often fail too, for
/// example if there are no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
