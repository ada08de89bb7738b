//! Accepts QUIC connections and their streams.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{Either, Shared, select};
use futures::stream::{self, BoxStream as Streams, SelectAll, StreamExt as _};
use kontiki::runtime::{BoxFuture, BoxStream, FailedStream, Listener, Runtime};
use kontiki::tls::Tls;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, Incoming, ServerConfig,
};

use crate::net::{PROTOCOL, transport_config};
use crate::stream::{Link, QuicStream};

pub(crate) struct QuicListener {
    endpoint: Endpoint,
    tls: Tls,
    /// The streams of all connections.
    streams: SelectAll<Streams<'static, (BoxStream, String)>>,
    /// A token for each host. Each of its pending handshakes holds a reference.
    handshakes: BTreeMap<IpAddr, Weak<()>>,
    /// Is closed when quinn has dropped the socket.
    unused: Shared<oneshot::Receiver<()>>,
}

impl Drop for QuicListener {
    fn drop(&mut self) {
        // The socket stays open as long as any of its connections.
        self.endpoint.close(0_u8.into(), b"");
    }
}

impl QuicListener {
    pub(crate) fn new(endpoint: Endpoint, tls: Tls, unused: oneshot::Receiver<()>) -> Self {
        let handshakes = BTreeMap::new();
        Self { endpoint, tls, streams: SelectAll::new(), handshakes, unused: unused.shared() }
    }

    /// Begins the handshake of a new connection. Returns an error if its host has too many.
    fn begin_handshake(&mut self, incoming: Incoming) -> io::Result<()> {
        self.handshakes.retain(|_, token| token.strong_count() > 0);
        let host = incoming.remote_address().ip();
        if self.handshakes.len() >= MAX_HOSTS && !incoming.remote_address_validated() {
            // The addresses may be forged. The client must prove that it can receive packets.
            return incoming.retry().map_err(io::Error::other);
        }

        // The references to the token of a host count its pending handshakes.
        let token = self.handshakes.get(&host).and_then(Weak::upgrade).unwrap_or_default();
        if Arc::strong_count(&token) > MAX_HANDSHAKES_PER_HOST {
            incoming.refuse();
            return Err(io::Error::other("the host has too many unfinished handshakes"));
        }
        self.handshakes.insert(host, Arc::downgrade(&token));

        let config = Arc::new(server_config(&self.tls)?);
        let streams = accept_streams(incoming, config, self.tls.clone(), token);
        self.streams.push(streams.flatten_stream().boxed());
        Ok(())
    }
}

/// Completes the handshake, during which it holds the token of the host. Returns the streams that
/// the peer opens, or a single failed one.
async fn accept_streams(
    incoming: Incoming,
    config: Arc<ServerConfig>,
    tls: Tls,
    _token: Arc<()>,
) -> Streams<'static, (BoxStream, String)> {
    let from = incoming.remote_address().to_string();
    let connecting = async { incoming.accept_with(config)?.await };
    let connected = connecting.await.map_err(io::Error::from);

    let streams = match connected.and_then(|connection| Link::new(connection, &tls)) {
        Ok(link) => stream::unfold(Arc::new(link), next_stream).boxed(),
        Err(error) => stream::iter([Box::new(FailedStream::new(&error)) as BoxStream]).boxed(),
    };
    streams.map(move |stream| (stream, from.clone())).boxed()
}

/// Waits for the next stream of a connection. Returns `None` when the connection has ended.
async fn next_stream(link: Arc<Link>) -> Option<(BoxStream, Arc<Link>)> {
    let (send, receive) = link.connection.accept_bi().await.ok()?;
    Some((Box::new(QuicStream { send, receive, link: Arc::clone(&link) }), link))
}

#[async_trait]
impl Listener for QuicListener {
    /// Returns the next stream that a peer opens on any QUIC connection, with the address of the
    /// peer. Accepts new connections in the meantime.
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        loop {
            // Wait for a new stream in any connection, or for a new connection.
            let incoming = {
                let accepting = Box::pin(self.endpoint.accept());
                // Without connections, `streams` has ended and would be ready immediately.
                if self.streams.is_empty() {
                    accepting.await
                } else {
                    match select(self.streams.next(), accepting).await {
                        Either::Left((Some(accepted), _)) => return Ok(accepted),
                        Either::Left((None, _)) => continue,
                        Either::Right((incoming, _)) => incoming,
                    }
                }
            };

            let incoming = incoming.ok_or(io::ErrorKind::NotConnected)?;
            let from = incoming.remote_address();

            // An error concerns only this connection, not the listener, so return it as a stream
            // that fails when it is used.
            if let Err(error) = self.begin_handshake(incoming) {
                return Ok((Box::new(FailedStream::new(&error)), from.to_string()));
            }
        }
    }

    fn local_address(&self) -> io::Result<String> {
        self.endpoint.local_addr().map(|address: SocketAddr| address.to_string())
    }

    fn closed(&self) -> BoxFuture<'static> {
        Box::pin(self.unused.clone().map(drop))
    }
}

/// Returns the settings of a listening socket.
///
/// After a restart, the server can tell its peers that their connections no longer exist. Without
/// this, they would notice it only after a timeout.
pub(crate) fn endpoint_config(tls: &Tls, runtime: Arc<dyn Runtime>) -> io::Result<EndpointConfig> {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &tls.derived_secret()?);
    let mut config = EndpointConfig::new(Arc::new(key));
    // The default generator would ignore the connections of the previous process.
    config.cid_generator(move || Box::new(ConnectionIds(Arc::clone(&runtime))));
    Ok(config)
}

struct ConnectionIds(Arc<dyn Runtime>);

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.0.random().to_le_bytes())
    }

    fn cid_len(&self) -> usize {
        size_of::<u64>()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Returns the settings of new connections.
pub(crate) fn server_config(tls: &Tls) -> io::Result<ServerConfig> {
    let (_, server_tls) = tls.rustls_configs()?;
    let mut server_tls = (*server_tls).clone();
    server_tls.alpn_protocols = vec![PROTOCOL.to_vec()];
    let crypto = QuicServerConfig::try_from(server_tls).map_err(io::Error::other)?;

    let mut server = ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(transport_config());
    server.migration(false);
    server.max_incoming(MAX_INCOMING);
    Ok(server)
}

/// The maximum number of new connections that wait for `accept`.
const MAX_INCOMING: usize = 256;
/// The number of hosts with pending handshakes above which new clients must prove their address.
const MAX_HOSTS: usize = 64;
const MAX_HANDSHAKES_PER_HOST: usize = 64;
