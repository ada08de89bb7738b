//! Connects with QUIC. Each stream of a connection is a separate connection for the transport.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::lock::Mutex as AsyncMutex;
use kontiki::runtime::{BoxStream, Listener, Net, Runtime, lookup_host};
use kontiki::tls::Tls;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Endpoint, EndpointConfig, TransportConfig, VarInt};

use crate::listener::{self, QuicListener};
use crate::runtime::QuinnRuntime;
use crate::stream::{Link, QuicStream};

pub(crate) struct QuicNet {
    runtime: Arc<dyn Runtime>,
    tls: Tls,
    dialing: Mutex<Dialing>,
}

#[derive(Default)]
struct Dialing {
    /// The sockets for outgoing connections, for IPv4 (`true`) and IPv6.
    endpoints: BTreeMap<bool, Endpoint>,
    /// The connection to each address. The lock is held while it is being opened.
    links: BTreeMap<String, Arc<AsyncMutex<Weak<Link>>>>,
}

impl QuicNet {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, tls: Tls) -> Self {
        Self { runtime, tls, dialing: Mutex::default() }
    }

    async fn open(&self, address: &str) -> io::Result<Link> {
        let peer: SocketAddr = address.parse().map_err(io::Error::other)?;
        let config = client_config(&self.tls)?;
        let endpoint = self.endpoint(peer)?;

        // The verifier ignores this name, and it is not sent.
        let connecting = endpoint.connect_with(config, peer, "peer").map_err(io::Error::other)?;
        Link::new(connecting.await?, &self.tls)
    }

    /// Returns the socket for connections to `peer`.
    fn endpoint(&self, peer: SocketAddr) -> io::Result<Endpoint> {
        let mut dialing = self.lock();
        if let Some(endpoint) = dialing.endpoints.get(&peer.is_ipv4()) {
            return Ok(endpoint.clone());
        }

        let any: SocketAddr = match peer {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let (runtime, _) = QuinnRuntime::new(Arc::clone(&self.runtime))?;
        let config = EndpointConfig::default();
        let endpoint = Endpoint::new(config, None, UdpSocket::bind(any)?, runtime)?;
        dialing.endpoints.insert(peer.is_ipv4(), endpoint.clone());
        Ok(endpoint)
    }

    /// Returns the slot for the connection to `address`, and removes the unused slots.
    fn link(&self, address: &str) -> Arc<AsyncMutex<Weak<Link>>> {
        let links = &mut self.lock().links;
        let is_used = |link: &Arc<AsyncMutex<Weak<Link>>>| {
            Arc::strong_count(link) > 1
                || link.try_lock().is_none_or(|link| link.strong_count() > 0)
        };
        links.retain(|other, link| other == address || is_used(link));
        Arc::clone(links.entry(address.to_owned()).or_default())
    }

    fn lock(&self) -> MutexGuard<'_, Dialing> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.dialing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for QuicNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicNet").field("tls", &self.tls).finish_non_exhaustive()
    }
}

#[async_trait]
impl Net for QuicNet {
    /// Connects to an address that [`lookup`](Self::lookup) has returned. UDP has no connections,
    /// so only the handshake of QUIC shows whether an address works.
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        // Reuse the connection to this address if it is still open.
        let slot = self.link(address);
        let mut current = slot.lock().await;
        let open = current.upgrade().filter(|link| link.connection.close_reason().is_none());
        let link = match open {
            Some(link) => link,
            None => {
                let link = Arc::new(self.open(address).await?);
                *current = Arc::downgrade(&link);
                link
            }
        };
        drop(current);

        let (send, receive) = link.connection.open_bi().await?;
        Ok(Box::new(QuicStream { send, receive, link }))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let addresses = self.lookup(address).await?;
        let addresses: Vec<SocketAddr> =
            addresses.iter().filter_map(|address| address.parse().ok()).collect();
        // Uses the first address that belongs to this machine.
        let socket = UdpSocket::bind(&*addresses)?;

        let (runtime, unused) = QuinnRuntime::new(Arc::clone(&self.runtime))?;
        let config = listener::endpoint_config(&self.tls, Arc::clone(&self.runtime))?;
        let server = listener::server_config(&self.tls)?;
        let endpoint = Endpoint::new(config, Some(server), socket, runtime)?;
        Ok(Box::new(QuicListener::new(endpoint, self.tls.clone(), unused)))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        lookup_host(&*self.runtime, address).await
    }

    fn authenticates_peers(&self) -> bool {
        true
    }

    fn needs_host_and_port(&self) -> bool {
        true
    }
}

/// Returns the settings of an outgoing connection.
fn client_config(tls: &Tls) -> io::Result<ClientConfig> {
    let (client_tls, _) = tls.rustls_configs()?;
    let mut client_tls = (*client_tls).clone();
    client_tls.alpn_protocols = vec![PROTOCOL.to_vec()];
    let crypto = QuicClientConfig::try_from(client_tls).map_err(io::Error::other)?;

    let mut client = ClientConfig::new(Arc::new(crypto));
    client.transport_config(transport_config());
    Ok(client)
}

/// The settings of both ends of a connection.
pub(crate) fn transport_config() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    let idle = IDLE_TIMEOUT.try_into().expect("the timeout is short enough for the protocol");
    config.max_idle_timeout(Some(idle));
    config.keep_alive_interval(Some(IDLE_TIMEOUT / 4));
    config.initial_rtt(INITIAL_ROUND_TRIP);
    config.max_concurrent_bidi_streams(MAX_STREAMS);
    config.max_concurrent_uni_streams(VarInt::from_u32(0));
    config.datagram_receive_buffer_size(None);
    Arc::new(config)
}

/// The name of the protocol in the TLS handshake.
pub(crate) const PROTOCOL: &[u8] = b"kontiki";
/// The time without any packet after which a connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The estimate before the first measurement. It determines how soon the first packet is sent again
/// to a server that is restarting.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(30);
/// The maximum number of open streams from one peer. Each group has one, and each snapshot.
const MAX_STREAMS: VarInt = VarInt::from_u32(256);
