//! Sockets that encrypt their connections.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use async_trait::async_trait;
use futures::future::{Either, select};
use futures_rustls::pki_types::ServerName;
use futures_rustls::rustls::ClientConfig;
use futures_rustls::{TlsAcceptor, TlsConnector};

use super::Tls;
use super::secret::net::SecretConfigs;
use super::stream::{Socket, TlsStream};
use crate::runtime::{BoxFuture, BoxStream, FailedStream, Listener, Net, yield_now};

pub(super) struct TlsNet {
    pub(super) net: Arc<dyn Net>,
    pub(super) peers: RemoteEnds,
}

/// The other ends of the connections.
pub(super) enum RemoteEnds {
    /// HTTP clients, which need no certificate.
    Clients(Tls),
    /// HTTPS servers, whose certificates contain `name`, or else the host name in their address.
    /// Connections that are accepted are not encrypted.
    HttpsServers { config: Arc<ClientConfig>, name: Option<String> },
    /// Servers that prove the shared secret of the cluster.
    SecretHolders(SecretConfigs),
    /// Servers with a certificate of the cluster.
    Servers(Tls),
}

impl TlsNet {
    /// Performs the client side of the TLS handshake on a connection to `address`.
    async fn encrypt(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        let (config, name, tls) = match &self.peers {
            RemoteEnds::HttpsServers { config, name } => {
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                let host = host.trim_start_matches('[').trim_end_matches(']');
                (Arc::clone(config), name.as_deref().unwrap_or(host), None)
            }
            RemoteEnds::SecretHolders(configs) => return configs.encrypt(stream).await,
            // The verifier ignores this name, and it is not sent.
            RemoteEnds::Clients(tls) | RemoteEnds::Servers(tls) => {
                (tls.load()?.dial, "peer", Some(tls))
            }
        };

        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, Socket::new(stream)).await?;
        TlsStream::boxed(stream.into(), tls)
    }
}

impl fmt::Debug for TlsNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsNet").field("net", &self.net).finish_non_exhaustive()
    }
}

#[async_trait]
impl Net for TlsNet {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let stream = self.net.dial(address).await?;
        self.encrypt(address, stream).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = self.net.listen(address).await?;
        let (tls, needs_certificate) = match &self.peers {
            RemoteEnds::Clients(tls) => (tls.clone(), false),
            RemoteEnds::HttpsServers { .. } => return Ok(listener),
            RemoteEnds::SecretHolders(configs) => return Ok(configs.wrap_listener(listener)),
            RemoteEnds::Servers(tls) => (tls.clone(), true),
        };
        Ok(Box::new(TlsListener { tls, listener, needs_certificate, handshakes: VecDeque::new() }))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        self.net.lookup(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.net.connect(address).await
    }

    async fn handshake(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        let stream = self.net.handshake(address, stream).await?;
        self.encrypt(address, stream).await
    }

    fn connects_to_kernel(&self) -> bool {
        self.net.connects_to_kernel()
    }

    fn authenticates_peers(&self) -> bool {
        matches!(self.peers, RemoteEnds::SecretHolders(_) | RemoteEnds::Servers(_))
    }

    fn needs_host_and_port(&self) -> bool {
        self.net.needs_host_and_port()
    }
}

struct TlsListener {
    tls: Tls,
    listener: Box<dyn Listener>,
    /// Whether clients must have a certificate of the cluster.
    needs_certificate: bool,
    /// Connections whose handshake is not complete, oldest first. A silent client therefore does
    /// not delay others.
    handshakes: VecDeque<Handshake>,
}

struct Handshake {
    /// The address of the client, without the port.
    host: String,
    from: String,
    connection: BoxFuture<'static, BoxStream>,
}

impl TlsListener {
    /// Closes the oldest connection of the host with the most handshakes, and returns its address.
    /// A host that opens many connections does not affect others.
    fn make_room(&mut self) -> Option<String> {
        let count = |host: &str| self.handshakes.iter().filter(|other| other.host == host).count();
        // Of several maximums, `max_by_key` returns the last one.
        let newest_first = self.handshakes.iter().enumerate().rev();
        let (crowded, _) = newest_first.max_by_key(|(_, handshake)| count(&handshake.host))?;
        self.handshakes.remove(crowded).map(|handshake| handshake.from)
    }

    /// Adds a new connection to the pending TLS handshakes. If there are too many, closes another
    /// one, and returns the address of its client.
    fn begin(&mut self, stream: BoxStream, from: String) -> io::Result<Option<String>> {
        // Other servers must present a certificate, whose name is checked against `cluster_tls`
        // after the handshake. HTTPS clients need none.
        let configs = self.tls.load()?;
        let (config, cluster_tls) = if self.needs_certificate {
            (configs.accept_servers, Some(self.tls.clone()))
        } else {
            (configs.accept_clients, None)
        };

        // The wrapped listener may have a handshake of its own, which precedes TLS.
        let inner_handshake = self.listener.handshake(stream);
        let tls_handshake = async move {
            let stream = inner_handshake.await?;
            TlsAcceptor::from(config).accept(Socket::new(stream)).await
        };

        let is_full = self.handshakes.len() >= MAX_HANDSHAKES;
        let evicted_address = if is_full { self.make_room() } else { None };

        // `from` is the `host:port` of the client. `make_room` evicts from the host with the most
        // pending handshakes.
        let host = from.rsplit_once(':').map_or(&*from, |(host, _)| host).to_owned();
        let connection = Box::pin(async move {
            let accepted = tls_handshake.await;
            let stream =
                accepted.and_then(|stream| TlsStream::boxed(stream.into(), cluster_tls.as_ref()));
            // A failed handshake must not look like a failure of the listener, so return a stream
            // that reports the error when it is used.
            stream.unwrap_or_else(|error| Box::new(FailedStream::new(&error)))
        });
        self.handshakes.push_back(Handshake { host, from, connection });
        Ok(evicted_address)
    }
}

#[async_trait]
impl Listener for TlsListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        loop {
            // Wait until a handshake ends, or a new connection arrives.
            let complete = poll_fn(|cx| poll_handshakes(&mut self.handshakes, cx));
            let accepted = match select(complete, self.listener.accept()).await {
                Either::Left((connection, _)) => return Ok(connection),
                Either::Right((accepted, _)) => accepted,
            };
            if accepted.is_err() {
                // The process may have run out of file descriptors, so free one.
                self.make_room();
            }
            let (stream, from) = accepted?;

            // Begin the new handshake. If that evicts another connection, report it as failed.
            let evicted = self.begin(stream, from)?;
            yield_now().await;
            if let Some(from) = evicted {
                let error = io::Error::other("too many unfinished handshakes");
                return Ok((Box::new(FailedStream::new(&error)), from));
            }
        }
    }

    fn local_address(&self) -> io::Result<String> {
        self.listener.local_address()
    }
}

/// Removes the oldest handshake that has ended, and returns its stream and the client's address.
fn poll_handshakes(
    handshakes: &mut VecDeque<Handshake>,
    cx: &mut Context<'_>,
) -> Poll<(BoxStream, String)> {
    for (position, handshake) in handshakes.iter_mut().enumerate() {
        if let Poll::Ready(stream) = handshake.connection.as_mut().poll(cx) {
            let ended = handshakes.remove(position).expect("the position is in the queue");
            return Poll::Ready((stream, ended.from));
        }
    }
    Poll::Pending
}

const MAX_HANDSHAKES: usize = 64;
