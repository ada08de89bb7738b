//! A QUIC transport for kontiki.
//!
//! A server opens one connection to each peer. Messages and each snapshot have their own streams in
//! this connection, so a lost packet delays only one of them. QUIC always uses TLS 1.3, with the
//! same certificates as [`Tcp::tls`](kontiki_transport_tcp::Tcp::tls).
//!
//! Above the streams, this crate uses [`TcpTransport`], which works with every kind of stream:
//! limits, timeouts and counters are the same as with TCP.
//!
//! # Features
//!
//! - `runtime-smol` (default): UDP sockets for smol, async-std and your own runtime.
//! - `runtime-tokio` (default): UDP sockets of tokio, which are used if the node is started within
//!   tokio.

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod listener;
mod net;
mod runtime;
mod stream;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::{Net, Runtime};
use kontiki::tls::Tls;
use kontiki::transport::{Bind, BindError, Bound};
pub use kontiki_transport_tcp::TcpConfig;
use kontiki_transport_tcp::TcpTransport;

use self::net::QuicNet;

/// The settings of the transport. Pass them to `kontiki::Builder::transport`.
///
/// ```
/// use kontiki::tls::Tls;
/// use kontiki_transport_quic::Quic;
///
/// let quic = Quic::listen("db-1:4647", Tls::new("flags", "/etc/flags/tls"));
/// ```
#[derive(Clone, Debug)]
pub struct Quic {
    listen: String,
    advertise: Option<String>,
    config: TcpConfig,
    tls: Tls,
}

impl Quic {
    /// Listens on the UDP port in `address`, a host name or IP address with a port. Port 0 selects
    /// a free port.
    #[must_use]
    pub fn listen(address: impl Into<String>, tls: Tls) -> Self {
        Self { listen: address.into(), advertise: None, config: TcpConfig::default(), tls }
    }

    /// Sets the address to which other servers connect. The default is the address that this server
    /// listens on.
    #[must_use]
    pub fn advertise(self, address: impl Into<String>) -> Self {
        Self { advertise: Some(address.into()), ..self }
    }

    /// Sets limits and timeouts.
    #[must_use]
    pub fn config(self, config: TcpConfig) -> Self {
        Self { config, ..self }
    }

    async fn open(&self, runtime: Arc<dyn Runtime>) -> io::Result<Bound> {
        let name = self.tls.name()?;
        let net = Arc::new(QuicNet::new(Arc::clone(&runtime), self.tls.clone()));
        let transport = TcpTransport::bind(runtime, net, &self.listen, self.config.clone()).await?;

        let address = match &self.advertise {
            Some(address) => address.clone(),
            // The system has selected the port.
            None if self.listen.ends_with(":0") => transport.local_address().to_owned(),
            None => self.listen.clone(),
        };
        let mut bound = Bound::new(transport, address);
        bound.name = Some(name);
        Ok(bound)
    }
}

#[async_trait]
impl Bind for Quic {
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        _: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        let opened = self.open(runtime).await;
        opened.map_err(|error| BindError { address: self.listen, source: Arc::new(error) })
    }
}
