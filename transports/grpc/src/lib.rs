//! A gRPC transport for kontiki. Servers talk through a service that you add to your [tonic]
//! server, on its port, and with its TLS and its interceptors. The build needs no `protoc`.
//!
//! ```no_run
//! # async fn example<S: kontiki::State>(state: S) -> Result<(), Box<dyn std::error::Error>> {
//! use kontiki::{Node, runtime::Tokio};
//! use kontiki_transport_grpc::{Grpc, serve_until};
//!
//! let grpc = Grpc::new(kontiki::read_text("/etc/flags/secret")?).advertise("db-1:50051");
//! let server = tonic::transport::Server::builder().add_service(grpc.service());
//! let node = Node::builder(Tokio::current(), state)
//!     .data_dir("data")
//!     .transport(grpc)
//!     .cluster(["db-1:50051", "db-2:50051", "db-3:50051"]);
//! let node = node.exactly_once().start().await?;
//! let address = "0.0.0.0:50051".parse()?;
//! let serve = |stop| server.serve_with_shutdown(address, stop);
//! Ok(serve_until(node.raft(), kontiki::shutdown_signal()?, serve).await?)
//! # }
//! ```
//!
//! The README of this crate explains authentication, TLS and proxies.
//!
//! Each connection of a [`TcpTransport`] becomes one bidirectional streaming call, so limits,
//! timeouts and counters are the same as with TCP. Each call has its own HTTP/2 connection. A
//! snapshot therefore shares neither a flow-control window nor a socket with heartbeats.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod call;
mod client;
mod codec;
mod greeting;
mod server;
mod shutdown;
mod socket;
mod status;

use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use kontiki::runtime::{Net, Runtime};
use kontiki::tls::Secret;
use kontiki::transport::{Bind, BindError, Bound};
use kontiki_transport_tcp::TcpTransport;
pub use kontiki_transport_tcp::TransportConfig;
use tonic::transport::{Endpoint, Error};
use tonic::{Request, Status};

use self::client::GrpcNet;
pub use self::server::GrpcService;
pub use self::shutdown::serve_until;
pub use self::status::status;

/// The settings of the transport. Add [`service`](Self::service) to your tonic server, and pass the
/// settings to `kontiki::Builder::transport`.
#[derive(Clone)]
pub struct Grpc {
    address: String,
    secret: Option<Secret>,
    trusts_network: bool,
    endpoint: Arc<NewEndpoint>,
    interceptor: Arc<Interceptor>,
    config: TransportConfig,
    service: GrpcService,
}

type NewEndpoint = dyn Fn(&str) -> Result<Endpoint, Error> + Send + Sync;
type Interceptor = dyn Fn(Request<()>) -> Result<Request<()>, Status> + Send + Sync;

impl Grpc {
    /// Creates a transport whose servers have a shared secret: a line of text with at least 16
    /// random bytes. A second line is for a rotation, as with `Tcp::secret`.
    ///
    /// The servers use TLS 1.3 inside each call, so a proxy can neither read nor change their data.
    #[must_use]
    pub fn new(secret: impl AsRef<[u8]>) -> Self {
        Self { secret: Some(Secret::new(secret)), ..Self::without_secret() }
    }

    /// Creates a transport that leaves authentication to your tonic server. It also needs
    /// [`trust_network`](Self::trust_network), because kontiki cannot see where that server
    /// listens.
    #[must_use]
    pub fn without_secret() -> Self {
        Self {
            address: String::new(),
            secret: None,
            trusts_network: false,
            endpoint: Arc::new(|address| Endpoint::from_shared(format!("http://{address}"))),
            interceptor: Arc::new(Ok),
            config: TransportConfig::default(),
            service: GrpcService::new(),
        }
    }

    /// Permits a start without a secret.
    ///
    /// **Every client that reaches the service can then read and change the state.** An
    /// interceptor, or mutual TLS with an authority that signs only servers, must reject all other
    /// clients.
    #[must_use]
    pub fn trust_network(self) -> Self {
        Self { trusts_network: true, ..self }
    }

    /// Sets the host name or IP address with the port at which other servers reach the tonic server
    /// of this one. It is required, and must lead to this server only, not to a load balancer.
    #[must_use]
    pub fn advertise(self, address: impl Into<String>) -> Self {
        Self { address: address.into(), ..self }
    }

    /// Sets how this server connects to the address of another one, for example with TLS. The
    /// default is `http://ADDRESS`.
    ///
    /// ```
    /// use kontiki_transport_grpc::Grpc;
    /// use tonic::transport::{ClientTlsConfig, Endpoint};
    ///
    /// fn with_tls(grpc: Grpc, tls: ClientTlsConfig) -> Grpc {
    ///     grpc.endpoint(move |address| {
    ///         Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls.clone())
    ///     })
    /// }
    /// ```
    ///
    /// `endpoint` is called for each connection, so it can use renewed certificates. The node's
    /// runtime opens the socket to `ADDRESS` and runs the tasks, so the endpoint's TCP options and
    /// its executor have no effect. Its timeouts and keep-alives need a node on tokio.
    #[must_use]
    pub fn endpoint(
        self,
        endpoint: impl Fn(&str) -> Result<Endpoint, Error> + Send + Sync + 'static,
    ) -> Self {
        Self { endpoint: Arc::new(endpoint), ..self }
    }

    /// Sets an interceptor for the calls to other servers, for example to add the token that their
    /// interceptors require. A call can last for days, and is checked only at its start.
    #[must_use]
    pub fn interceptor(
        self,
        interceptor: impl Fn(Request<()>) -> Result<Request<()>, Status> + Send + Sync + 'static,
    ) -> Self {
        Self { interceptor: Arc::new(interceptor), ..self }
    }

    /// Sets limits and timeouts. All servers should have the same `idle_timeout`, because a server
    /// ends a call that stays silent for twice this time.
    #[must_use]
    pub fn config(self, config: TransportConfig) -> Self {
        Self { config, ..self }
    }

    /// Returns the service `kontiki.v1.Transport`, which receives the calls of other servers. It
    /// responds with `UNAVAILABLE` while no node runs with these settings or a clone of them.
    #[must_use]
    pub fn service(&self) -> GrpcService {
        self.service.clone()
    }

    async fn open(&self, runtime: Arc<dyn Runtime>, net: Arc<dyn Net>) -> io::Result<Bound> {
        let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidInput, reason);
        if self.address.is_empty() || self.address.contains("://") {
            return Err(invalid("pass `host:port` of this server to `Grpc::advertise`".to_owned()));
        }

        let net = GrpcNet { runtime: Arc::clone(&runtime), net, settings: self.clone() };
        // Build an endpoint now, so that invalid TLS settings fail the start, and not only the
        // first connection.
        net.endpoint(&self.address)?;

        let net = match &self.secret {
            Some(secret) => secret.wrap(Arc::new(net))?,
            None => Arc::new(net),
        };

        // The tonic server may listen on all interfaces, whatever the advertised address is.
        let mut config = self.config.clone();
        config.trust_network |= self.trusts_network;
        if self.secret.is_none() && !config.trust_network && !runtime.is_simulated() {
            let reason = "the peer service needs a decision: a shared secret (`Grpc::new`), or \
                          `trust_network` if your certificates or interceptors keep other \
                          clients out";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }

        let transport = TcpTransport::bind(runtime, net, &self.address, config).await?;
        Ok(Bound::new(transport, &self.address))
    }
}

impl fmt::Debug for Grpc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grpc").field("address", &self.address).finish_non_exhaustive()
    }
}

#[async_trait]
impl Bind for Grpc {
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        let opened = self.open(runtime, net).await;
        opened.map_err(|error| BindError { address: self.address, source: Arc::new(error) })
    }
}
