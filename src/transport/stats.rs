//! Counters of a transport.

use std::time::Duration;

use crate::common::id::NodeId;

/// The counters of a transport since its start, and the state of its connections.
///
/// Transports should end the literal with `..TransportStats::default()`, because later versions add
/// fields.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "transports use the update syntax")]
pub struct TransportStats {
    /// All sent messages.
    pub sent: Traffic,
    /// All received messages.
    pub received: Traffic,
    /// Events on all connections.
    pub counters: ConnectionCounters,
    /// The peers to which this server sends messages.
    pub peers: Vec<PeerStats>,
    /// Rejected connections, by the host that opened them and the reason. A transport keeps only a
    /// limited number of hosts. [`counters`](Self::counters) includes all rejections.
    pub rejections: Vec<RejectionStats>,
    /// A recent error that keeps the transport from accepting connections or receiving messages.
    /// The node shows it in [`Status::transport_error`](crate::Status::transport_error).
    pub error: Option<String>,
}

/// A number of messages and their total size.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "transports build it by literal")]
pub struct Traffic {
    /// The number of messages. A snapshot counts as one message.
    pub messages: u64,
    /// The number of bytes, without the headers of lower layers.
    pub bytes: u64,
}

impl Traffic {
    /// Adds a number of messages with a total of `bytes`.
    pub fn add(&mut self, messages: u64, bytes: u64) {
        self.messages += messages;
        self.bytes += bytes;
    }
}

/// The connection to a peer. See [`TransportStats`] for how to create one.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "transports use the update syntax")]
pub struct PeerStats {
    /// The id of the peer. `None` for servers that are not members.
    pub id: Option<NodeId>,
    /// The address of the peer.
    pub address: String,
    /// The messages that wait for the connection.
    pub queued: Traffic,
    /// The messages that were sent to this peer. Snapshots are not included.
    pub sent: Traffic,
    /// The number of connections that were opened. More than one means that connections were lost.
    pub connections: u64,
    /// The time between the last measurement request on the connection and its response. `None`
    /// before the first response.
    pub round_trip: Option<Duration>,
    /// The version of the protocol that both servers use. `None` before the first connection.
    pub version: Option<u8>,
    /// Why the last handshake has failed, for example because the secrets differ. `None` if it has
    /// succeeded, if the peer has not responded, or if another server is at its address.
    pub refusal: Option<String>,
    /// A recent error of the connection, or of an attempt to open one. The node names it as the
    /// cause if this peer does not respond, or does not receive the log.
    pub error: Option<String>,
}

/// The number of connections from one host that were rejected for the same reason.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "transports build it by literal")]
pub struct RejectionStats {
    /// The address of the host, without the port.
    pub host: String,
    /// The name of the counter in [`ConnectionCounters`].
    pub reason: &'static str,
    /// The number of rejections.
    pub count: u64,
}

/// Events on the connections of a transport since its start.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct ConnectionCounters {
    /// Incoming connections that did not complete a handshake in time, or that used another
    /// protocol.
    pub bad_handshakes: u64,
    /// Rejected handshakes from servers of another cluster.
    pub wrong_cluster: u64,
    /// Rejected handshakes whose certificate belongs to another server.
    pub wrong_name: u64,
    /// Rejected handshakes that were intended for another server.
    pub wrong_node: u64,
    /// Rejected handshakes for a group that this server does not run.
    pub wrong_group: u64,
    /// Rejected handshakes with a protocol version that this server does not support.
    pub wrong_version: u64,
    /// Connections closed because of an invalid frame: too long, corrupt, or without a valid
    /// message.
    pub bad_frames: u64,
    /// Connections closed because a message named another sender or group than the handshake.
    pub forged_messages: u64,
    /// Connections closed because a message or a stream made no progress.
    pub stalled: u64,
    /// Incoming connections closed immediately because too many were open.
    pub rejected_connections: u64,
    /// Connections of unidentified peers that were closed to make room for others.
    pub evicted: u64,
    /// Connections of unidentified peers that were closed because they took too long.
    pub expired: u64,
    /// Messages dropped because the queue of the peer was full.
    pub overflowed: u64,
    /// Outgoing connections that were opened.
    pub connected: u64,
}
