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
use kontiki::runtime::{BoxFuture, BoxStream, ByteReader, Listener};
use kontiki::transport::frame::{FrameError, frame};
use kontiki::transport::{Admission, Inbox, Message};

use crate::dial::CHUNK_BYTES;
use crate::frames::{ConnectionEnd, next_frame, unexpected_frame};
use crate::handshake::{
    Hello, HelloResponse, KIND_CHUNK, KIND_END, KIND_LIST, KIND_MESSAGE, KIND_PING, KIND_PONG,
    Purpose,
};
use crate::incoming::{Incoming, Slot};
use crate::progress::{self, Reporting};
use crate::signal::timeout;
use crate::stats::{Rejection, host_of};
use crate::{GroupTask, Shared, handshake, list};

pub(crate) async fn run(shared: Weak<Shared>, mut listener: Box<dyn Listener>) {
    loop {
        let accepted = listener.accept().await;
        let Some(shared) = shared.upgrade() else { return };
        match accepted {
            Ok((stream, from)) => {
                admit(&shared, &*listener, stream, from);
                yield_now().await;
            }
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                shared.make_room_after(&error);
                shared.runtime.timer(shared.runtime.now() + ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Lets other tasks run. A connection that was closed to make room releases its file descriptor
/// only when its task runs.
async fn yield_now() {
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn admit(shared: &Arc<Shared>, listener: &dyn Listener, stream: BoxStream, from: String) {
    let Some(slot) = Incoming::open(shared, host_of(&from).to_owned()) else {
        shared.reject(&from, Rejection::TooMany);
        tracing::debug!(%from, "rejected a connection: too many connections");
        return;
    };
    stream.set_max_unacknowledged(shared.config.stall_timeout);
    let (shared, handshake) = (Arc::clone(shared), listener.handshake(stream));
    let runtime = Arc::clone(&shared.runtime);
    runtime.spawn(Box::pin(async move {
        slot.while_open(serve(&shared, handshake, &from, &slot)).await;
    }));
}

/// The result of [`Listener::handshake`].
type SocketHandshake = BoxFuture<'static, io::Result<BoxStream>>;

async fn serve(shared: &Arc<Shared>, handshake: SocketHandshake, from: &str, slot: &Slot) {
    let reading = async {
        let mut stream = BufReader::with_capacity(READ_BYTES, Reporting::new(handshake.await?));
        Hello::read(&mut stream).await.map(|hello| (hello, stream))
    };
    let limit = shared.config.handshake_timeout;
    let (hello, mut stream) = match timeout(&shared.runtime, limit, reading).await {
        Some(Ok(read)) => read,
        Some(Err(error)) => {
            shared.reject(from, Rejection::BadHandshake);
            tracing::debug!(%from, %error, "rejected a connection: invalid handshake");
            return;
        }
        None => {
            shared.reject(from, Rejection::BadHandshake);
            tracing::debug!(%from, "rejected a connection: no handshake before the timeout");
            return;
        }
    };
    if !shared.has_groups() {
        // The node is starting or stopping. A rejection would cause a warning on both servers.
        return tracing::debug!(%from, "closed a connection: no node is running");
    }
    let checked = hello.and_then(|hello| {
        let checked = check_hello(shared, &hello, stream.get_ref().peer_name())?;
        Ok((hello, checked))
    });
    let (hello, (group_task, admission)) = match checked {
        Ok(checked) => checked,
        Err(reason) => {
            // If the response cannot be sent, the peer only sees that the connection was closed.
            let _ = respond(shared, reason, &mut stream).await;
            let Some(rejection) = reason.rejection() else { return };
            shared.reject(from, rejection);
            if shared.may_warn(rejection.name()) {
                tracing::warn!(%from, ?reason, "rejected a connection");
            }
            return;
        }
    };
    let version = hello.common_version();
    let serving = async {
        let response = match admission {
            Admission::Removed(removed) => HelloResponse::Removed { version, removed },
            _ => HelloResponse::Accepted { version },
        };
        if !respond(shared, response, &mut stream).await {
            return;
        }
        tracing::debug!(%from, version, "accepted a connection");
        let session = Session { shared, inbox: &*group_task.inbox, hello, admission, from, slot };
        match session.hello.purpose {
            Purpose::Messages => session.messages(stream).await,
            Purpose::Stream => session.stream(stream).await,
        }
    };
    group_task.ended.until(serving).await;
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

/// `name` is the name in the certificate of the peer.
fn check_hello(
    shared: &Shared,
    hello: &Hello,
    name: Option<&str>,
) -> Result<(GroupTask, Admission), HelloResponse> {
    let group_task = shared.enter(hello.group).ok_or(HelloResponse::WrongGroup)?;
    let local = group_task.inbox.local();
    if hello.to.is_some_and(|to| to != local.node) || hello.from == local.node {
        return Err(HelloResponse::WrongNode);
    }
    if !has_name_of(&*group_task.inbox, hello, name) {
        return Err(HelloResponse::WrongName);
    }
    match group_task.inbox.accepts(hello.cluster, hello.from) {
        Admission::Rejected => Err(HelloResponse::WrongCluster),
        admission => Ok((group_task, admission)),
    }
}

/// Returns whether `name`, which is in the certificate of the peer, permits it to be the server
/// that it claims to be.
fn has_name_of(inbox: &dyn Inbox, hello: &Hello, name: Option<&str>) -> bool {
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

/// The content of a frame with messages.
enum Payload {
    List(Bytes),
    Message(Bytes),
}

impl Session<'_> {
    async fn messages(&self, mut stream: BufReader<Reporting>) {
        let Self { shared, from, .. } = *self;
        if self.hello.common_version() >= progress::FIRST_VERSION {
            stream.get_mut().start(Arc::clone(&shared.runtime));
        }
        // The peer may become identified during the connection, when this server joins the cluster.
        let began = shared.runtime.now();
        let mut expires_at = Some(began + shared.config.unidentified_timeout);
        let mut silent_until = expires_at.min(Some(began + shared.config.handshake_timeout));
        let mut open = true;
        loop {
            if expires_at.is_some() && self.identify() {
                (expires_at, silent_until) = (None, None);
                shared.peer_connected(self.hello.group, self.hello.from);
            }
            let payload = match self.next_payload(&mut stream, expires_at, silent_until).await {
                Ok(payload) => payload,
                Err(end) => return end.report(shared, from),
            };
            silent_until = expires_at;
            // This server may have joined the cluster since the handshake.
            if !has_name_of(self.inbox, &self.hello, stream.get_ref().peer_name()) {
                return ConnectionEnd::Forged.report(shared, from);
            }
            if let Err(end) = self.deliver_all(payload) {
                return end.report(shared, from);
            }
            if open && self.admit() != self.admission {
                // The peer was removed from the cluster. Close the sending direction, so that it
                // connects again and learns about its removal. Messages that it sends until then
                // are still delivered.
                open = false;
                let closing = stream.get_mut().close();
                let _ = timeout(&shared.runtime, shared.config.stall_timeout, closing).await;
            }
        }
    }

    fn deliver_all(&self, payload: Payload) -> Result<(), ConnectionEnd> {
        let mut rest = match payload {
            Payload::List(list) => list,
            Payload::Message(bytes) => return self.deliver(bytes),
        };
        while !rest.is_empty() {
            let incomplete = || ConnectionEnd::Bad("a list ends within a message".to_owned());
            self.deliver(list::take_first(&mut rest).ok_or_else(incomplete)?)?;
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

    /// Receives messages. If the peer is unidentified, its connection ends at `expires_at`, and at
    /// `silent_until` if no message has begun.
    ///
    /// After its first message, such a peer may stay silent. A joining server repeats its requests,
    /// and with slow lookups, a new connection for each of them would always be too late. TCP
    /// keep-alive detects when the host of an identified peer is unreachable.
    async fn next_payload(
        &self,
        stream: &mut BufReader<Reporting>,
        expires_at: Option<Instant>,
        silent_until: Option<Instant>,
    ) -> Result<Payload, ConnectionEnd> {
        loop {
            let waiting = async {
                match stream.fill_buf().await {
                    Ok([]) => Err(ConnectionEnd::Closed),
                    Ok(_) => Ok(()),
                    Err(error) => Err(ConnectionEnd::Lost(error)),
                }
            };
            self.until(silent_until, waiting).await?;
            let limit = || self.shared.runtime.now() + self.shared.config.handshake_timeout;
            let limit = expires_at.map(|expires_at| expires_at.min(limit()));
            if let Some(payload) = self.until(limit, self.read_payload(stream)).await? {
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
        let has_lists = self.hello.common_version() >= list::FIRST_VERSION;
        let max_list_bytes = if has_lists { list::MAX_BYTES as u64 } else { 0 };
        match next_frame(self.shared, stream, self.max_message_bytes().max(max_list_bytes)).await? {
            (KIND_LIST, bytes) if has_lists => Ok(Some(Payload::List(bytes))),
            (KIND_MESSAGE, bytes) => Ok(Some(Payload::Message(bytes))),
            (KIND_PING, _) => self.respond_to_ping(stream).await.map(|()| None),
            (kind, _) => Err(unexpected_frame(kind)),
        }
    }

    fn max_message_bytes(&self) -> u64 {
        let max_bytes = self.shared.config.max_message_bytes;
        // A peer without a cluster can only request to join. The limit prevents unknown hosts from
        // using much memory.
        if self.hello.cluster.is_nil() { max_bytes.min(MAX_UNIDENTIFIED_BYTES) } else { max_bytes }
    }

    fn decode(&self, bytes: Bytes) -> Result<Message, ConnectionEnd> {
        let (len, max_bytes) = (bytes.len() as u64, self.max_message_bytes());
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

    fn admit(&self) -> Admission {
        self.inbox.accepts(self.hello.cluster, self.hello.from)
    }

    /// Marks the peer as identified if it has named the cluster of this server. Returns whether it
    /// has.
    fn identify(&self) -> bool {
        let cluster = self.hello.cluster;
        let is_identified = !cluster.is_nil() && cluster == self.inbox.local().cluster;
        if is_identified {
            self.slot.identify();
        }
        is_identified
    }

    async fn stream(&self, stream: BufReader<Reporting>) {
        let Self { shared, from, .. } = *self;
        let receiving = self.receive_stream(stream);
        if self.identify() {
            return receiving.await;
        }
        let limit = shared.config.unidentified_timeout;
        if timeout(&shared.runtime, limit, receiving).await.is_none() {
            ConnectionEnd::Expired.report(shared, from);
        }
    }

    async fn receive_stream(&self, mut stream: BufReader<Reporting>) {
        let Self { shared, inbox, from, .. } = *self;
        let head = self.read_payload(&mut stream).await.and_then(|payload| match payload {
            Some(Payload::List(_)) => Err(unexpected_frame(KIND_LIST)),
            Some(Payload::Message(bytes)) => self.decode(bytes),
            None => Err(unexpected_frame(KIND_PING)),
        });
        let head = match head {
            Ok(head) => head,
            Err(end) => return end.report(shared, from),
        };
        let (read_half, mut write_half) = stream.split();
        let body = body(Arc::clone(shared), read_half, from.to_owned());
        let stream_result =
            handshake::encode_stream_result(&inbox.receive_stream(head, body).await);
        let responding = async {
            write_half.write_all(&stream_result).await?;
            write_half.close().await
        };
        // If the result cannot be sent, the sender reports an unknown outcome.
        let _ = timeout(&shared.runtime, shared.config.stall_timeout, responding).await;
    }
}

/// Returns the body of a stream: all chunks before the end frame. Any other frame is an error.
fn body(
    shared: Arc<Shared>,
    stream: impl AsyncRead + Send + Unpin + 'static,
    from: String,
) -> ByteReader {
    let chunks = stream::try_unfold(stream, move |mut stream| {
        let (shared, from) = (Arc::clone(&shared), from.clone());
        async move {
            let end = match next_frame(&shared, &mut stream, CHUNK_BYTES as u64).await {
                Ok((KIND_CHUNK, bytes)) => {
                    shared.stats().received.add(0, bytes.len() as u64);
                    return Ok(Some((bytes, stream)));
                }
                Ok((KIND_END, _)) => return Ok(None),
                Ok((kind, _)) => unexpected_frame(kind),
                Err(end) => end,
            };
            end.report(&shared, &from);
            Err(io::Error::other(format!("the stream ended early: {end:?}")))
        }
    });
    Box::pin(Box::pin(chunks).into_async_read())
}

const READ_BYTES: usize = 64 << 10;
/// The maximum size of a message from a peer that does not name a cluster.
const MAX_UNIDENTIFIED_BYTES: u64 = 128 << 10;
/// The pause after a failure to accept a connection. The next attempt would often fail too, for
/// example if there are no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
