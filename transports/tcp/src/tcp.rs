//! The settings of a transport that a node opens when it starts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::{Net, Runtime};
#[cfg(feature = "tls")]
use kontiki::tls::Tls;
use kontiki::transport::{Bind, BindError, Bound};

use crate::{TcpConfig, TcpTransport};

/// The settings of a [`TcpTransport`]. Pass them to `kontiki::Builder::transport`.
///
/// ```
/// use kontiki_transport_tcp::Tcp;
///
/// // Listens on all interfaces. Other servers connect to the name in DNS.
/// let tcp = Tcp::listen("0.0.0.0:4647").advertise("db-1.example.com:4647");
/// ```
#[derive(Clone, Debug)]
pub struct Tcp {
    listen: String,
    advertise: Option<String>,
    sockets: Option<Arc<dyn Net>>,
    config: TcpConfig,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
}

/// Another name for [`Tcp`], for sockets that are not TCP: `Streams::listen(path).over(sockets)`.
pub type Streams = Tcp;

impl Tcp {
    /// Listens on `address`, a host name or IP address with a port. Port 0 selects a free port.
    #[must_use]
    pub fn listen(address: impl Into<String>) -> Self {
        Self {
            listen: address.into(),
            advertise: None,
            sockets: None,
            config: TcpConfig::default(),
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Encrypts all connections, and accepts only servers with a certificate of the cluster. The
    /// name in the certificate of this server becomes its [`Config::name`](kontiki::Config::name).
    ///
    /// ```
    /// use kontiki::tls::Tls;
    /// use kontiki_transport_tcp::Tcp;
    ///
    /// let tcp = Tcp::listen("db-1:4647").tls(Tls::new("flags", "/etc/flags/tls"));
    /// ```
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Sets the address to which other servers connect. The default is the address that this server
    /// listens on.
    ///
    /// It is required if the server listens on all interfaces (`0.0.0.0`), and behind address
    /// translation.
    #[must_use]
    pub fn advertise(self, address: impl Into<String>) -> Self {
        Self { advertise: Some(address.into()), ..self }
    }

    /// Uses other sockets than those of the runtime, for example Unix sockets. They define the
    /// format of the addresses.
    #[must_use]
    pub fn over(self, sockets: impl Net) -> Self {
        Self { sockets: Some(Arc::new(sockets)), ..self }
    }

    /// Sets limits and timeouts.
    #[must_use]
    pub fn config(self, config: TcpConfig) -> Self {
        Self { config, ..self }
    }
}

impl Tcp {
    /// Returns the sockets to use, and the name in the certificate of this server.
    fn with_optional_tls(&self, net: Arc<dyn Net>) -> io::Result<(Arc<dyn Net>, Option<String>)> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return Ok((tls.wrap(net)?, Some(tls.name()?)));
        }
        Ok((net, None))
    }
}

#[async_trait]
impl Bind for Tcp {
    /// Starts to listen, and determines the address at which other servers reach this one.
    async fn bind(
        self: Box<Self>,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> Result<Bound, BindError> {
        // Sockets that the application has configured take precedence over `net`.
        let base_net = self.sockets.clone().unwrap_or(net);
        let (net, certificate_name) =
            self.with_optional_tls(base_net).map_err(|error| bind_error(&self.listen, error))?;

        let Self { listen, advertise, config, .. } = *self;
        let transport = TcpTransport::bind(runtime, net, &listen, config)
            .await
            .map_err(|error| bind_error(&listen, error))?;

        let is_encrypted = certificate_name.is_some();
        if !is_encrypted && !is_loopback(transport.local_address()) {
            tracing::warn!(
                address = transport.local_address(),
                "connections between servers are not encrypted: \
                 untrusted hosts must not reach this port"
            );
        }

        let address = match advertise {
            Some(address) => address,
            // The system has selected the port.
            None if listen.ends_with(":0") => transport.local_address().to_owned(),
            // Other servers may know this server by its host name, so the name is not resolved.
            None => listen,
        };
        let mut bound = Bound::new(transport, address);
        bound.name = certificate_name;
        Ok(bound)
    }
}

fn bind_error(address: &str, error: io::Error) -> BindError {
    BindError { address: address.to_owned(), source: Arc::new(error) }
}

fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}
