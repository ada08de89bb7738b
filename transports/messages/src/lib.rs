//! A transport for kontiki over anything that carries messages: a broker, a queue, or datagrams.
//!
//! Implement [`Carrier`], which has two methods, and pass it to [`Messages`]. This crate creates
//! connections out of the messages. Above them, it uses [`TcpTransport`], which works with every
//! kind of stream: limits, timeouts and counters are the same as with TCP.
//!
//! The page `guide::transports` in the documentation of `kontiki` has an example.

#[cfg(all(doctest, feature = "tls"))]
#[doc = include_str!("../README.md")]
struct Readme;

mod connection;
mod net;
mod packet;

use std::fmt;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{Net, Runtime};
#[cfg(feature = "tls")]
use kontiki::tls::Secret;
use kontiki::transport::{Bind, BindError, Bound};
pub use kontiki_transport_tcp::TcpConfig;
use kontiki_transport_tcp::TcpTransport;

use self::net::MessageNet;

/// Carries messages between servers.
///
/// # Implementing
///
/// - Messages may be lost. The connection to which a message belonged then ends and is opened
///   again, so frequent losses make large snapshots impossible.
/// - Messages may be duplicated, and each may be overtaken by up to four others.
/// - Both methods are called concurrently. A message that waits in `send` delays only other
///   messages of the same connection.
/// - With a broker, the queue of a topic should hold at least 64 messages.
/// - A panic counts as an error. Lasting errors appear in the log and the status of the node.
/// - The carrier must not corrupt messages or send them to others.
/// - The carrier must receive only at the address of its server. With a loopback address, kontiki
///   assumes that no other machine can reach it.
#[async_trait]
pub trait Carrier: Send + Sync + 'static {
    /// Sends a message to the server at `address`. It may wait, for example until the broker has
    /// accepted the message.
    ///
    /// # Errors
    ///
    /// An error ends the connection to which the message belongs. The transport opens a new one.
    ///
    /// Return [`ConnectionRefused`](io::ErrorKind::ConnectionRefused) if the carrier knows that no
    /// process receives at `address`, as a Unix datagram socket does after a crash. This permits a
    /// fast failover: if that server was the leader, its followers elect a new one as soon as their
    /// messages to it are refused. After any other error, such as
    /// [`NotFound`](io::ErrorKind::NotFound) for a deleted socket file, or if messages are silently
    /// lost, the followers wait for the election timeout.
    ///
    /// If the broker itself refuses a connection, return another kind of error. Otherwise, a short
    /// failure of the broker looks like a crash of the leader.
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()>;

    /// Waits for the next message to this server. An error does not end the transport.
    async fn receive(&self) -> io::Result<Bytes>;
}

/// The settings of the transport. Pass them to `kontiki::Builder::transport`.
///
/// Unless all addresses are loopback or Unix sockets, the node starts only with a
/// [`secret`](Self::secret), or with [`trust_network`](Self::trust_network).
#[derive(Clone)]
pub struct Messages {
    carrier: Arc<dyn Carrier>,
    address: String,
    max_bytes: usize,
    window_bytes: usize,
    config: TcpConfig,
    trusts_network: bool,
    #[cfg(feature = "tls")]
    secret: Option<Secret>,
}

impl Messages {
    /// `address` is the address of this server for its carrier, for example a topic.
    #[must_use]
    pub fn new(carrier: impl Carrier, address: impl Into<String>) -> Self {
        Self {
            carrier: Arc::new(carrier),
            address: address.into(),
            max_bytes: 60_000,
            window_bytes: 256 << 10,
            config: TcpConfig::default(),
            trusts_network: false,
            #[cfg(feature = "tls")]
            secret: None,
        }
    }

    /// Encrypts the messages with TLS 1.3, and accepts only servers with the same secret, as
    /// `Tcp::secret` does. The carrier can then neither read nor forge them. Requires the feature
    /// `tls`.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn secret(self, secret: impl AsRef<str>) -> Self {
        Self { secret: Some(Secret::new(secret.as_ref())), ..self }
    }

    /// Permits addresses beyond loopback without a secret.
    ///
    /// **Every sender that the carrier accepts can then read and change the state.** Protect it,
    /// for example with the accounts of the broker.
    #[must_use]
    pub fn trust_network(self) -> Self {
        Self { trusts_network: true, ..self }
    }

    /// Sets the maximum length of a message in bytes. Defaults to 60,000, which fits in a datagram.
    /// Longer data is split. The minimum is 1,000. If the carrier refuses messages of this length,
    /// the transport sends shorter ones, but loses a few connections to find their length.
    #[must_use]
    pub fn max_message_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes: max_bytes.max(1_000), ..self }
    }

    /// Sets the number of bytes that one server may send on a connection before the other one has
    /// read them. Defaults to 256 KiB. A higher value is faster if the carrier has a high latency.
    ///
    /// Datagrams are lost if the buffer of the receiving socket is full. On Linux, 32 KiB are
    /// suitable.
    #[must_use]
    pub fn window_bytes(self, bytes: usize) -> Self {
        Self { window_bytes: bytes.max(4_096), ..self }
    }

    /// Sets limits and timeouts.
    #[must_use]
    pub fn config(self, config: TcpConfig) -> Self {
        Self { config, ..self }
    }

    async fn open(self, runtime: Arc<dyn Runtime>) -> io::Result<Bound> {
        let net: Arc<dyn Net> = Arc::new(MessageNet::new(Arc::clone(&runtime), self.clone()));
        #[cfg(feature = "tls")]
        let net = match &self.secret {
            Some(secret) => secret.wrap(net)?,
            None => net,
        };

        let Self { address, mut config, trusts_network, .. } = self;
        config.trust_network |= trusts_network;
        let transport = TcpTransport::bind(runtime, net, &address, config).await?;
        Ok(Bound::new(transport, address))
    }
}

impl fmt::Debug for Messages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Messages").field("address", &self.address).finish_non_exhaustive()
    }
}

#[async_trait]
impl Bind for Messages {
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        _: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        let address = self.address.clone();
        self.open(runtime).await.map_err(|error| BindError { address, source: Arc::new(error) })
    }
}
