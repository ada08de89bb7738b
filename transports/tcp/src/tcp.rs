//! The settings of a transport that a node opens when it starts.

use std::io;
#[cfg(feature = "options")]
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::{Net, Runtime};
#[cfg(feature = "tls")]
use kontiki::tls::{Secret, Tls};
use kontiki::transport::{Bind, BindError, Bound};

use crate::{TcpConfig, TcpTransport};

/// The settings of a [`TcpTransport`]. Pass them to `kontiki::Builder::transport`.
///
/// A host that reaches the port can read and change the state. Unless the listening, the advertised
/// and all listed addresses are loopback or Unix sockets, the node therefore starts only with a
/// [`secret`](Self::secret), with [`tls`](Self::tls), or with
/// [`trust_network`](Self::trust_network).
///
/// ```no_run
/// use kontiki_transport_tcp::Tcp;
///
/// // Listens on all interfaces. Other servers connect to the name in DNS.
/// let tcp = Tcp::listen("0.0.0.0:4647").advertise("db-1.example.com:4647");
/// # #[cfg(feature = "tls")]
/// let tcp = tcp.secret(kontiki::read_text("/etc/flags/secret")?);
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Tcp {
    listen: String,
    advertise: Option<String>,
    sockets: Option<Arc<dyn Net>>,
    config: TcpConfig,
    trusts_network: bool,
    #[cfg(feature = "tls")]
    secret: Option<Secret>,
    /// The file with the secret, which is read when the node starts.
    #[cfg(feature = "options")]
    pub(crate) secret_file: Option<PathBuf>,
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
            trusts_network: false,
            #[cfg(feature = "tls")]
            secret: None,
            #[cfg(feature = "options")]
            secret_file: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Encrypts all connections with TLS 1.3, and accepts only servers with the same secret.
    ///
    /// The secret is one line of at least 16 random bytes, such as the output of
    /// `openssl rand -hex 32`. Each cluster needs its own. For a rotation, a second line has
    /// another secret, which this server accepts, too. Blank lines and lines that begin with `#`
    /// are ignored.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn secret(self, secret: impl AsRef<str>) -> Self {
        Self { secret: Some(Secret::new(secret.as_ref())), ..self }
    }

    /// Permits addresses beyond loopback without a secret or certificates.
    ///
    /// **Every host that reaches the port can then read and change the state, and join the
    /// cluster.** Use it only if a firewall, a service mesh or your own sockets keep all other
    /// hosts out, including the servers of other clusters.
    #[must_use]
    pub fn trust_network(self) -> Self {
        Self { trusts_network: true, ..self }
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
    #[cfg(feature = "tls")]
    fn protect(&self, net: Arc<dyn Net>) -> io::Result<(Arc<dyn Net>, Option<String>)> {
        match (self.read_secret()?, &self.tls) {
            (None, None) => Ok((net, None)),
            (Some(secret), None) => Ok((secret.wrap(net)?, None)),
            (None, Some(tls)) => Ok((tls.wrap(net)?, Some(tls.name()?))),
            (Some(_), Some(_)) => {
                let reason = "use either a secret or certificates";
                Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
            }
        }
    }

    #[cfg(not(feature = "tls"))]
    fn protect(&self, net: Arc<dyn Net>) -> io::Result<(Arc<dyn Net>, Option<String>)> {
        Ok((net, None))
    }

    #[cfg(feature = "tls")]
    fn read_secret(&self) -> io::Result<Option<Secret>> {
        #[cfg(feature = "options")]
        if let (None, Some(path)) = (&self.secret, &self.secret_file) {
            return Ok(Some(Secret::new(kontiki::read_text(path)?)));
        }
        Ok(self.secret.clone())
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
            self.protect(base_net).map_err(|error| bind_error(&self.listen, error))?;

        let Self { listen, advertise, mut config, trusts_network, .. } = *self;
        config.trust_network |= trusts_network;
        let transport = TcpTransport::bind(runtime, net, &listen, config)
            .await
            .map_err(|error| bind_error(&listen, error))?;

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
