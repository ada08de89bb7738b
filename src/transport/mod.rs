//! Communication between servers. A [`Transport`] sends messages and delivers received messages to
//! an [`Inbox`].
//!
//! The [guide](crate::guide::transports) helps to choose a ready-made transport, and to run one
//! over your own sockets or a broker. Implement `Transport` only if neither is possible. The two
//! traits have the contract of each method, and this page has the rules that concern the whole
//! transport.
//!
//! Use a [`Runtime`] for tasks and timers. Your transport then works on all runtimes, and also in
//! the simulator, where a timeout of one minute takes no real time.
//!
//! # Encoding
//!
//! A [`Message`] is opaque, apart from its sender and receiver. Convert it with [`Message::encode`]
//! and [`Message::decode`], and ids with `to_bytes` and `from_bytes`. `decode` does not detect all
//! corruption, so a stream of bytes should use the checksummed frames of the module `frame`, which
//! needs the feature `transport-stream`.
//!
//! # Network connections
//!
//! - **Start with a handshake** that contains the cluster, the group, the connecting server and the
//!   expected server. Before it reads anything else, the listener must reject a peer that expects
//!   another server, or that [`Inbox::accepts`] rejects.
//! - **Authenticate the peers** if unknown hosts can connect, because the ids of servers and
//!   clusters are not secrets. The simplest way is the [`Net`] that `kontiki::tls::Tls::wrap`
//!   returns. Both sides must then call [`Inbox::is_name_of`]; kontiki cannot check that for you.
//! - **Use a timeout for every operation**: connecting, the handshake, the rest of a partially
//!   received message, every write, the next part of a stream, and its result. If a peer stops
//!   reading, close the connection and report the peer as unreachable. Between two messages, a peer
//!   can be silent for any time.
//! - **Monitor idle connections.** When the peer closes a connection, close it on this side, too.
//!   Otherwise, it keeps its file descriptor until the next message.
//! - **Limit sizes and numbers.** Check a length before you allocate memory, and limit the number
//!   of everything that you keep, for example incoming connections.
//! - **Protect everything with a checksum**, including handshakes and results. The checksum of TCP
//!   is weak, and does not detect errors in proxies.
//! - **Close only the connection on which an error occurred**, and no other.
//! - **Free the port** when the transport is dropped. If a task does that later, implement
//!   [`Transport::closed`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::error::Removed;
use crate::runtime::{BoxFuture, ByteReader, Net, Runtime};

mod codec;
#[cfg(feature = "transport-stream")]
pub mod frame;
pub(crate) mod health;
mod layouts;
mod loopback;
mod message;
pub(crate) mod probe;
mod request;
mod stats;
#[cfg(test)]
mod tests;

pub(crate) use self::layouts::Proof;
#[doc(hidden)]
pub use self::loopback::is_loopback;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) use self::message::HostMessage;
pub use self::message::{Frame, Message, MessageSummary, RaftKind};
pub(crate) use self::message::{MessageBody, RaftMessage};
pub(crate) use self::request::{
    Rejection, Reply, Request, RequestBody, RequestId, Response, Route,
};
pub use self::stats::{ConnectionCounters, PeerStats, RejectionStats, Traffic, TransportStats};
pub use crate::error::DecodeError;

/// Sends messages to other servers, without a guarantee that they arrive.
///
/// # Implementing
///
/// `attach`, `send`, `send_stream` and `detach` are required. The [module](crate::transport) has
/// the rules for encoding and for network connections, and `kontiki-conformance` tests an
/// implementation.
///
/// - Each call contains the address of the peer. A transport does not keep a list of servers.
/// - Several groups can share one transport. Deliver received messages to the [`Inbox`] of their
///   group.
/// - Messages may be lost, delayed, duplicated and reordered, but must not be corrupted.
///
/// A slight reordering costs nothing, because a follower keeps an append that has overtaken another
/// one for one [`tick`](crate::Config::tick). It keeps at most 64 such appends, with 1 MiB in all.
/// If an append is lost or comes later, the leader resends all appends after it, and keeps fewer of
/// them in flight for a while.
#[async_trait]
#[doc(alias("ITransport", "NetworkTransport", "RaftNetwork", "RaftNetworkFactory"))]
#[doc(alias("RaftNetworkV2"))]
pub trait Transport: Send + Sync + 'static {
    /// Checks, before a node starts, that the node can use this transport: other servers must be
    /// able to reach `address`, the advertised address (possibly empty), and messages of
    /// `message_bytes` must be supported. The node also checks the addresses of other servers with
    /// it, before it uses its list or adds a member.
    ///
    /// Otherwise the log could contain a command that can never be sent to a follower. This command
    /// would block all later entries.
    ///
    /// Returns the maximum number of bytes that the transport queues for one peer, or [`u64::MAX`]
    /// if there is no limit. A leader keeps the size of unacknowledged appends to a follower below
    /// half of that value: if an append is dropped as [`Full`](TransportError::Full), the follower
    /// rejects all later ones.
    ///
    /// The default implementation suits a transport whose messages and queues have no limit.
    ///
    /// # Errors
    ///
    /// Returns [`TransportError::BadAddress`] for an address such as `0.0.0.0`, and
    /// [`TransportError::TooLarge`] if the transport cannot carry `message_bytes`. With the default
    /// configuration, that is slightly more than 4 MiB, so a limit of 16 MiB is suitable.
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        let _ = (address, message_bytes);
        Ok(u64::MAX)
    }

    /// Returns whether the server at `address` runs on this machine, and only this machine can
    /// reach this transport. Such servers form a cluster without a
    /// [permit](crate::guide::new_cluster#the-permit).
    ///
    /// The default implementation returns whether `address` is a loopback address. A transport
    /// within one process returns `true`. A wrapper should forward the call.
    fn is_local(&self, address: &str) -> bool {
        is_loopback(address)
    }

    /// Registers the inbox that receives the messages of the group `inbox.local().group`. Called
    /// once per group, before the first send.
    fn attach(&self, inbox: Arc<dyn Inbox>);

    /// Queues `message` for `peer`, or drops it and returns an error.
    ///
    /// This method must never block, because the task that calls it also sends the node's
    /// heartbeats. Each peer therefore needs its own queue, with a limit in bytes and in messages,
    /// and a task that empties it.
    ///
    /// - Send the messages of the consensus engine, for which [`Message::summary`] returns `Some`,
    ///   before all others, and reserve a part of the queue for them. Otherwise, acknowledgements
    ///   wait behind megabytes of forwarded commands, and the leader steps down.
    /// - If a connection fails while messages are queued, drop them, and call
    ///   [`Inbox::unreachable`] once. The leader then sends single probes instead of all entries.
    ///   If `send` already knows of the failure, it can return [`TransportError::Unreachable`]
    ///   instead.
    /// - Reconnect automatically, at the latest for the next message, even after
    ///   [`disconnect`](Self::disconnect).
    /// - Limit the number of queues for peers without an [id](Peer::id), and close idle ones. Any
    ///   host can cause responses to such peers, each at a different address, and `disconnect` is
    ///   never called for them.
    ///
    /// # Errors
    ///
    /// Returns the reason why the message was dropped. After [`TransportError::TooLarge`], the
    /// transport must continue to send later messages.
    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError>;

    /// Sends `head` and all of `body` to `peer`, and returns after the receiver has accepted or
    /// rejected the stream. A stream carries a snapshot, which can have gigabytes.
    ///
    /// - Only a positive result of the receiver's [`Inbox::receive_stream`] counts as success. If
    ///   the result arrives early, stop sending.
    /// - Messages to the same peer must not wait for a stream, so use a separate connection or
    ///   channel. Several streams can be active at once.
    /// - Read only as much of `body` as the receiver can accept. The conformance tests allow 16 MiB
    ///   of read-ahead.
    /// - If `body` fails, the connection breaks, or this future is dropped, reading must **fail**
    ///   at the receiver, so that it never treats an incomplete stream as complete. Send an
    ///   explicit end marker, because a broken connection looks like a closed one.
    /// - This method must return even if the peer stops reading, because the node sends the peer no
    ///   other stream until then.
    ///
    /// # Errors
    ///
    /// Returns the receiver's rejection as [`TransportError::Rejected`]. Returns another error if
    /// the peer is unreachable, is the wrong server, belongs to another cluster, lacks the group,
    /// or sends no result before the timeout.
    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError>;

    /// Allows the transport to close the connection to `peer`, which has left the cluster. Sending
    /// to the peer afterwards is not an error.
    fn disconnect(&self, group: GroupId, peer: NodeId) {
        let _ = (group, peer);
    }

    /// Tests whether the machine of `peer` still responds. A voter calls this while its leader
    /// misses heartbeats, and drops the future when a message arrives. If a quorum finds that the
    /// machine is unreachable, it [elects another leader](crate::guide::failover) at once.
    ///
    /// A test should take the timeout `patience` and a few round trips. Many groups may call this
    /// at the same time, and should share one test.
    ///
    /// The default implementation returns [`MachineState::Unknown`], so that the election timeout
    /// applies. A wrapper around a transport should forward the call.
    async fn test_machine(&self, peer: &Peer, patience: Duration) -> MachineState {
        let _ = (peer, patience);
        MachineState::Unknown
    }

    /// Returns counters and the state of the connections, for metrics and for
    /// [`Raft::transport_stats`](crate::Raft::transport_stats). The default implementation returns
    /// none.
    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }

    /// Undoes [`attach`](Self::attach) and aborts the streams of the group in both directions.
    ///
    /// When this method returns, no task of the group is running, the inbox has been dropped, and
    /// no more messages are delivered. Other groups are not affected, and the group can be attached
    /// again. If the group is not attached, the method returns immediately.
    ///
    /// Streams that make no progress must end, too: [`send_stream`](Self::send_stream) returns
    /// [`TransportError::Detached`], and the reader on the other side fails. The future of
    /// `send_stream` owns a reference to the inbox. The library always polls or drops this future,
    /// so `detach` can wake it and wait until it has ended.
    async fn detach(&self, group: GroupId);

    /// Returns a future that completes when this transport has been dropped, and its port is free.
    /// [`Raft::shutdown`](crate::Raft::shutdown) waits for it, unless the application still has a
    /// reference to the transport.
    ///
    /// The default implementation is for transports that free their port when they are dropped. A
    /// wrapper should forward the call.
    fn closed(&self) -> BoxFuture<'static> {
        Box::pin(std::future::ready(()))
    }
}

/// Returns a future that completes when the caller has dropped `transport`, and its port is free.
pub(crate) fn closed_after_drop(transport: &Arc<dyn Transport>) -> BoxFuture<'static> {
    let is_shared = Arc::strong_count(transport) > 1;
    if is_shared { Box::pin(std::future::ready(())) } else { transport.closed() }
}

/// The result of [`Transport::test_machine`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum MachineState {
    /// The machine has responded. Return this at most once while its process is frozen.
    Responds,
    /// No test was possible, or it has failed for a local reason.
    Unknown,
    /// Several attempts got no response, which the kernel of a frozen process would have sent.
    Vanished,
}

/// Opens a transport for a node that is about to start.
///
/// # Implementing
///
/// Implement it for a type with the settings of your transport, so that it can be passed to
/// [`Builder::transport`](crate::Builder::transport).
///
/// Sockets that implement [`Net`] need no implementation. Pass
/// `Streams::listen(address).over(sockets)` of the crate `kontiki-transport-tcp` instead.
#[async_trait]
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot open a transport, because it does not implement `Bind`",
    label = "expected the settings of a transport, such as `Tcp::listen(address)`",
    note = "if `{Self}` implements `Net`, pass `Streams::listen(address).over(sockets)` of the \
            crate `kontiki-transport-tcp`",
    note = "if `{Self}` implements `Carrier`, pass `Messages::new(carrier, address)` of the crate \
            `kontiki-transport-messages`",
    note = "if you have an open `Transport`, pass `Bound::new(transport, address)`"
)]
pub trait Bind: Send + 'static {
    /// Starts to listen.
    ///
    /// A transport may ignore both arguments if it has its own tasks and connections.
    ///
    /// # Errors
    ///
    /// Returns [`BindError`] if the address is invalid or in use.
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> Result<Bound, BindError>;
}

/// Selects a transport at run time.
#[async_trait]
impl Bind for Box<dyn Bind> {
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        (*self).bind(runtime, net).await
    }
}

/// An open transport.
#[non_exhaustive]
pub struct Bound {
    /// The transport.
    pub transport: Arc<dyn Transport>,
    /// The address at which other servers reach this one.
    pub address: String,
    /// The name that this server proves to others, if its connections are authenticated.
    pub name: Option<String>,
}

impl std::fmt::Debug for Bound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bound")
            .field("address", &self.address)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Bound {
    /// Combines a transport and the address at which other servers reach it.
    pub fn new(transport: Arc<dyn Transport>, address: impl Into<String>) -> Self {
        Self { transport, address: address.into(), name: None }
    }
}

/// A transport that is already open.
#[async_trait]
impl Bind for Bound {
    async fn bind(
        self: Box<Self>,
        _: Arc<dyn Runtime>,
        _: Arc<dyn Net>,
    ) -> Result<Self, BindError> {
        Ok(*self)
    }
}

/// The error of [`Bind::bind`].
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
#[expect(clippy::exhaustive_structs, reason = "implementers of `Bind` build it by literal")]
pub struct BindError {
    /// The address.
    pub address: String,
    /// The cause.
    pub source: Arc<io::Error>,
}

/// Receives messages from a transport. The library implements this trait; transports call it. Tests
/// of a transport can implement it, too.
#[async_trait]
pub trait Inbox: Send + Sync + 'static {
    /// Returns the identity of this server, for handshakes. Call it for each handshake, because the
    /// cluster id changes when an uninitialized server joins.
    fn local(&self) -> Local;

    /// Queues a message for the node, and returns immediately. Messages for another cluster, group
    /// or server are dropped and counted. Messages are also dropped while the node is overloaded.
    ///
    /// Before each call, the transport must check the checksum, the group and
    /// [`accepts`](Self::accepts), and that the sender is the peer to which the connection belongs.
    fn deliver(&self, message: Message);

    /// Reports that the last messages to `peer` may not have arrived.
    fn unreachable(&self, peer: NodeId);

    /// Reports evidence that the process of `peer` has ended, such as a connection that the peer
    /// has closed, followed by a refused new one. If a quorum has such evidence about its leader,
    /// it [elects another one](crate::guide::failover) at once. This call is optional.
    ///
    /// Timeouts, failed handshakes, full queues and connections that this server has closed are no
    /// evidence. A wrong report is safe, but can cause an election. The next message of `peer`
    /// cancels the report, so repeat it for a moment if earlier messages may still arrive.
    fn gone(&self, peer: NodeId);

    /// Reports that a connection could not be opened or accepted, because the process has no file
    /// descriptor left. For some seconds, the node then names this as the cause of a missing
    /// leader, so repeat the call after each such failure. This call is optional.
    fn out_of_descriptors(&self);

    /// Delivers a stream. Returns after the whole stream has been received or rejected. The
    /// transport must send the result back to the sender.
    ///
    /// `body` must not block, because any task can poll it. Without an async runtime, call this
    /// method with `block_on` in one thread for each stream, and let another thread feed `body`
    /// through a bounded channel.
    async fn receive_stream(&self, head: Message, body: ByteReader) -> Result<(), StreamRejected>;

    /// Returns whether the server `node` of `cluster` may connect. It may if it belongs to the same
    /// cluster, or if one of the two servers is uninitialized.
    ///
    /// Call this method during the handshake, so that a wrong peer is rejected before it sends
    /// messages. Call it again for each message that arrives on the connection, and close the
    /// connection when the result has changed. The other server then connects again and learns that
    /// it was removed.
    fn accepts(&self, cluster: ClusterId, node: NodeId) -> Admission;

    /// Returns whether the server `node` may prove its identity with the name `name`
    /// ([`Stream::peer_name`](crate::runtime::Stream::peer_name)). It may not if the cluster knows
    /// it under another name.
    ///
    /// Call this method in the handshake of an authenticated connection, on both sides.
    fn is_name_of(&self, node: NodeId, name: &str) -> bool;

    /// Reports that `by` responded with [`Admission::Removed`] when this server connected to it.
    /// Has no effect unless `by` is a member of the cluster.
    ///
    /// The cluster sends nothing to a removed server, which learns of its removal only in this way.
    /// The listening side sends the fields of [`Removed`] back in the handshake, and the connecting
    /// side passes them to [`Removed::new`]. The connection then works normally.
    ///
    /// Call this method only for connections that this server opened to a [`Peer`] with this id.
    /// Otherwise, any host could stop a member. Treat the same response from a peer without an id
    /// as a failed handshake.
    fn removed(&self, by: NodeId, removed: Removed);
}

/// The response to a server that connects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_enums, reason = "a transport must handle each variant")]
pub enum Admission {
    /// The server may send messages.
    Accepted,
    /// The server belongs to another cluster. Its messages are not delivered.
    Rejected,
    /// The server may send messages. Report its removal to it ([`Inbox::removed`]).
    Removed(Removed),
}

/// The identity of a server in a group.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "tests of transports build it by literal")]
pub struct Local {
    /// The cluster, or [`ClusterId::NIL`] while the server is uninitialized.
    pub cluster: ClusterId,
    /// The group.
    pub group: GroupId,
    /// The server.
    pub node: NodeId,
}

/// The receiver of a message.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[expect(clippy::exhaustive_structs, reason = "tests of transports build it by literal")]
pub struct Peer {
    /// The id of the server. A transport must not send to a server with another id.
    ///
    /// `None` accepts any server. A joining server sends its requests to such peers, and members
    /// send rejections to them. A peer without an id may be an unknown host, so the transport must
    /// not disclose the cluster id to it: send [`ClusterId::NIL`] in the handshake.
    pub id: Option<NodeId>,
    /// The address, in the format of the transport.
    pub address: String,
}

/// The reason why a message or stream was not sent.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// Servers cannot connect to this address.
    #[error(
        "servers cannot connect to {address:?}; advertise a host name or IP address with a port"
    )]
    BadAddress {
        /// The address.
        address: String,
    },
    /// The group was never attached, or it has been detached.
    #[error("the transport is not attached to this group")]
    Detached,
    /// The queue to the peer is full. The message was dropped.
    #[error("the queue to the peer is full")]
    Full,
    /// The peer rejected the stream.
    #[error("the peer rejected the stream: {0}")]
    Rejected(StreamRejected),
    /// The message exceeds the maximum size. It was dropped.
    #[error("message is {bytes} bytes long, the limit is {max_bytes}")]
    TooLarge {
        /// The size of the message in bytes.
        bytes: u64,
        /// The limit in bytes.
        max_bytes: u64,
    },
    /// An address is beyond loopback, and nothing protects the connections between the servers.
    #[error(
        "{address:?} is not a loopback address, so the peer port needs a decision: a shared \
         `secret`, certificates (`tls`), or `trust_network` if no other host can reach the port; \
         the HTTP transport needs `https` or `trust_network` besides its secret"
    )]
    Unprotected {
        /// The address.
        address: String,
    },
    /// The peer cannot be reached.
    #[error("the peer cannot be reached: {reason}")]
    Unreachable {
        /// The cause, for logs.
        reason: String,
    },
}

/// The reason why a stream was rejected.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamRejected {
    /// The receiver is busy with another stream. Retry later.
    #[error("the receiver is busy with another stream")]
    Busy,
    /// The receiver does not need the stream. Do not retry.
    #[error("the receiver does not need the stream")]
    NotNeeded,
    /// The receiver has kept the beginning of this stream from an earlier attempt. The next stream
    /// resumes after these bytes.
    #[error("the receiver already has the first {} bytes", .0.bytes)]
    Partial(ReceivedPart),
    /// The receiver has stopped.
    #[error("the receiver has stopped")]
    Stopped,
    /// The stream was incomplete or corrupt, or could not be stored.
    #[error("{0}")]
    Failed(String),
}

/// The beginning of a stream that a receiver already has.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "transports build it by literal")]
pub struct ReceivedPart {
    /// The number of bytes.
    pub bytes: u64,
    /// The SHA-256 hash of these bytes.
    pub digest: [u8; 32],
}
