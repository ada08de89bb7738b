//! An HTTP transport for kontiki. Servers exchange messages in requests to the HTTP port of the
//! application, so that one port serves clients, operators and other servers, also behind a reverse
//! proxy.
//!
//! The application mounts a [`Handler`] next to its own routes. All servers share a secret, which
//! authenticates each request and each response. It works where a proxy terminates TLS, and is
//! never sent. It does not encrypt anything, so beyond loopback, a server starts only with
//! [`Http::https`] or [`Http::trust_network`].
//!
//! ```no_run
//! # async fn example(state: kontiki::Parts) -> Result<(), Box<dyn std::error::Error>> {
//! use kontiki_transport_http::Http;
//!
//! // At least 16 bytes, the same on all servers.
//! let secret = kontiki::read_text("/etc/flags/secret")?;
//! let http = Http::new(secret).advertise("db-1.example.com:8080").trust_network();
//! let peers = http.handler(); // Serve it at `/raft`, then pass `http` to the builder of the node.
//! # Ok(())
//! # }
//! ```
//!
//! Above the requests, this crate uses [`TcpTransport`], which works with every kind of stream:
//! limits, timeouts and counters are the same as with TCP.
//!
//! # The HTTP server
//!
//! [`Server`](kontiki::http::Server) has a
//! [reserve](kontiki::http::ServerConfig::max_reserved_connections) for the connections of other
//! servers, so clients that wait cannot separate them. Shut down the node before the HTTP server,
//! because a leader needs it to transfer its leadership.
//!
//! # Reverse proxies
//!
//! Each server needs an address of its own, because requests must reach a certain server. The proxy
//! needs these limits:
//!
//! - **Size of a request**: at least 513 KiB. The defaults of common proxies are sufficient.
//! - **Time until the response**: more than
//!   [`snapshot_ack_timeout`](TcpConfig::snapshot_ack_timeout), 60 seconds by default, because the
//!   response to the end of a snapshot is sent after the server has stored it. The defaults of
//!   Envoy (`timeout` of the route, 15 seconds), Google Cloud (`timeoutSec` of the backend service,
//!   30 seconds) and nginx (`proxy_read_timeout`, 60 seconds) are too short. With them, large
//!   snapshots are reported as failed, and may be sent again.
//! - **Number of connections** to the server: not limited, or limited separately for the path of
//!   the transport. Otherwise, long polls can occupy all of them. The proxy must pass on the
//!   header `x-kontiki-peer`.
//! - **Idle connections** to the server: closed by the proxy before the server closes them. See
//!   [`Server::idle_timeout`](kontiki::http::Server::idle_timeout).

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod client;
mod protocol;
mod server;
mod session;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::http::Handler;
use kontiki::runtime::{Net, Runtime};
use kontiki::transport::{Bind, BindError, Bound};
pub use kontiki_transport_tcp::TcpConfig;
use kontiki_transport_tcp::TcpTransport;

use self::client::HttpNet;
use self::protocol::Secret;
use self::server::{Peers, Sessions};

/// The settings of the transport. Pass them to `kontiki::Builder::transport`, and serve
/// [`handler`](Self::handler).
#[derive(Clone)]
pub struct Http {
    address: String,
    path: String,
    https: Option<PathBuf>,
    config: TcpConfig,
    trusts_network: bool,
    secret: Secret,
    sessions: Arc<Sessions>,
}

impl Http {
    /// All servers need the same secret with at least 16 random bytes.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        let secret = Secret::new(secret.as_ref());
        Self {
            address: String::new(),
            path: "/raft".to_owned(),
            https: None,
            config: TcpConfig::default(),
            trusts_network: false,
            sessions: Arc::new(Sessions::new(secret.clone())),
            secret,
        }
    }

    /// Sets the host name or IP address with the port at which other servers reach the HTTP server
    /// of this one. It is required.
    #[must_use]
    pub fn advertise(self, address: impl Into<String>) -> Self {
        Self { address: address.into(), ..self }
    }

    /// Sets the path at which all servers serve their handler. Defaults to `/raft`.
    #[must_use]
    pub fn path(self, path: impl Into<String>) -> Self {
        Self { path: path.into(), ..self }
    }

    /// Connects to other servers with HTTPS. `ca` is a file with the certificates of the
    /// authorities that issue certificates for them or for their proxies.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn https(self, ca: impl Into<PathBuf>) -> Self {
        Self { https: Some(ca.into()), ..self }
    }

    /// Permits plain HTTP beyond loopback.
    ///
    /// **Everyone who can read the traffic then sees all commands and snapshots.** The secret still
    /// keeps them from changing anything.
    #[must_use]
    pub fn trust_network(self) -> Self {
        Self { trusts_network: true, ..self }
    }

    /// Sets limits and timeouts.
    #[must_use]
    pub fn config(self, config: TcpConfig) -> Self {
        Self { config, ..self }
    }

    /// Returns the handler for the requests of other servers. Serve it at [`path`](Self::path).
    ///
    /// It returns status 503 until the node has started.
    #[must_use]
    pub fn handler(&self) -> Arc<dyn Handler> {
        Arc::new(Peers(Arc::clone(&self.sessions)))
    }

    async fn open(&self, runtime: Arc<dyn Runtime>, net: Arc<dyn Net>) -> io::Result<Bound> {
        if self.secret.is_too_short() {
            let reason = "the secret must have at least 16 bytes";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }

        #[cfg(feature = "tls")]
        let net = match &self.https {
            Some(ca) => kontiki::tls::https_client(net, ca)?,
            None => net,
        };
        let net = HttpNet { runtime: Arc::clone(&runtime), net, settings: self.clone() };

        let mut config = self.config.clone();
        config.trust_network |= self.trusts_network;
        let transport = TcpTransport::bind(runtime, Arc::new(net), &self.address, config).await?;
        Ok(Bound::new(transport, &self.address))
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http")
            .field("address", &self.address)
            .field("path", &self.path)
            .field("https", &self.https)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl Bind for Http {
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        let opened = self.open(runtime, net).await;
        opened.map_err(|error| BindError { address: self.address, source: Arc::new(error) })
    }
}
