//! Mutual TLS between servers, over the sockets of any runtime.
//!
//! Every server has a certificate with the DNS name `<node>.<cluster>`, for example `db-1.flags`.
//! `<node>` is the name of the server ([`Config::name`](crate::Config::name)), and `<cluster>` is a
//! name that all servers of the cluster share. [`Tls::new`] also accepts another pattern. Servers
//! accept only connections whose certificate
//! was issued by the cluster's own certificate authority, is valid now, and has such a name. The
//! transport then checks that the peer is the member with this name.
//!
//! A directory contains the files of one server, with the names that Kubernetes and cert-manager
//! use:
//!
//! | file | content |
//! |---|---|
//! | `ca.crt` | the certificates of the authorities that issue certificates for the cluster |
//! | `tls.crt` | the certificate of this server, followed by intermediate certificates |
//! | `tls.key` | its private key |
//!
//! The files are read again after they have changed. New connections then use the new certificates,
//! and existing connections continue.
//!
//! `kontiki dev-certs` of the crate `kontiki-cli` creates such directories for development.
//!
//! ```no_run
//! # use kontiki::{runtime::Net, tls::TlsError};
//! # fn example(net: std::sync::Arc<dyn Net>) -> Result<(), TlsError> {
//! use kontiki::tls::Tls;
//!
//! let tls = Tls::new("flags", "/etc/flags/tls");
//! let net = tls.wrap(net)?; // A transport that uses `net` now speaks TLS 1.3.
//! # Ok(())
//! # }
//! ```

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures_rustls::pki_types::CertificateDer;
use futures_rustls::rustls::crypto::{CryptoProvider, ring};
use futures_rustls::rustls::{ClientConfig, ServerConfig};

mod https;
mod load;
mod names;
mod net;
mod secret;
mod stream;
#[cfg(test)]
mod tests;
mod verify;

#[doc(hidden)]
pub use self::https::HttpsClient;
pub use self::https::https_client;
use self::load::{FileVersions, Loaded};
use self::names::DnsNames;
use self::net::{RemoteEnds, TlsNet};
#[doc(hidden)]
pub use self::secret::Secret;
use self::verify::node_name;
use crate::common::lock::lock;
use crate::runtime::Net;

/// The certificates of a server. Clones share them.
#[derive(Clone)]
pub struct Tls {
    shared: Arc<SharedTls>,
}

struct SharedTls {
    names: DnsNames,
    directory: PathBuf,
    provider: Arc<CryptoProvider>,
    /// `None` until the files are read for the first time.
    current: Mutex<Option<Current>>,
}

struct Current {
    loaded: Loaded,
    /// The files that were read last, even if they were invalid.
    files: FileVersions,
}

impl Tls {
    /// Uses the certificates in `directory` for a server of `cluster`. The files are read when a
    /// transport starts.
    ///
    /// If `cluster` contains `<node>`, it is the pattern of the whole DNS name, for example
    /// `raft-<node>.example.com`. The name of a server must not contain a dot.
    pub fn new(cluster: impl AsRef<str>, directory: impl Into<PathBuf>) -> Self {
        Self::with_provider(DnsNames::new(cluster.as_ref()), directory.into(), provider())
    }

    /// Uses the cryptography of aws-lc-rs instead of ring, for example because it has
    /// FIPS-validated versions. Call this method before the first connection.
    #[cfg(feature = "tls-aws-lc-rs")]
    #[must_use]
    pub fn with_aws_lc_rs(self) -> Self {
        use futures_rustls::rustls::crypto::aws_lc_rs;
        let SharedTls { names, directory, .. } = &*self.shared;
        Self::with_provider(names.clone(), directory.clone(), aws_lc_rs::default_provider())
    }

    fn with_provider(names: DnsNames, directory: PathBuf, provider: CryptoProvider) -> Self {
        let shared =
            SharedTls { names, directory, provider: Arc::new(provider), current: Mutex::default() };
        Self { shared: Arc::new(shared) }
    }

    /// Reads the files now. This is necessary only to learn whether new files are valid, because
    /// the next connection reads them anyway.
    ///
    /// # Errors
    ///
    /// Returns the file and the reason if a file is missing or invalid. The previous certificates
    /// stay in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let SharedTls { directory, current, .. } = &*self.shared;
        self.read(&mut lock(current), FileVersions::of(directory)).map(drop)
    }

    /// Returns the name of this server in its certificate.
    ///
    /// # Errors
    ///
    /// See [`reload`](Self::reload).
    pub fn name(&self) -> Result<String, TlsError> {
        Ok(self.load()?.name)
    }

    /// Returns sockets for connections between servers. Both sides must have a certificate of the
    /// cluster.
    ///
    /// # Errors
    ///
    /// See [`reload`](Self::reload).
    pub fn wrap(&self, net: Arc<dyn Net>) -> Result<Arc<dyn Net>, TlsError> {
        self.load()?;
        Ok(Arc::new(TlsNet { net, peers: RemoteEnds::Servers(self.clone()) }))
    }

    /// Returns sockets for an HTTP server, with TLS 1.2 and 1.3. Clients need no certificate. They
    /// check the host name, so the certificate must also contain the host name of this server.
    ///
    /// # Errors
    ///
    /// See [`reload`](Self::reload).
    pub fn wrap_for_clients(&self, net: Arc<dyn Net>) -> Result<Arc<dyn Net>, TlsError> {
        self.load()?;
        Ok(Arc::new(TlsNet { net, peers: RemoteEnds::Clients(self.clone()) }))
    }

    /// Returns the current configurations for connections between servers, for transports with
    /// their own use of rustls. Its version may change with any release.
    #[doc(hidden)]
    pub fn rustls_configs(&self) -> Result<(Arc<ClientConfig>, Arc<ServerConfig>), TlsError> {
        let loaded = self.load()?;
        Ok((loaded.dial, loaded.accept_servers))
    }

    /// Returns a secret that only this server knows, and that stays the same after a restart.
    #[doc(hidden)]
    pub fn derived_secret(&self) -> Result<[u8; 32], TlsError> {
        Ok(self.load()?.secret)
    }

    /// Returns the name of the server with this verified certificate. `None` if it does not belong
    /// to the cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn name_in(&self, certificate: &CertificateDer<'_>) -> Option<String> {
        node_name(certificate, &self.shared.names)
    }

    /// Returns the current certificates, and reads the files if they have changed.
    fn load(&self) -> Result<Loaded, TlsError> {
        let files = FileVersions::of(&self.shared.directory);
        let mut current = lock(&self.shared.current);
        if let Some(current) = current.as_ref()
            && current.files == files
        {
            return Ok(current.loaded.clone());
        }

        let read = self.read(&mut current, files);
        match (read, current.as_ref()) {
            // The next connection reads the files again.
            (Err(error), Some(current)) if error.is_temporary => Ok(current.loaded.clone()),
            (Err(error), Some(current)) => {
                // Perhaps only some of the files have been replaced yet.
                let text = "new certificates are invalid; the previous ones stay in use; correct \
                            the files before those expire";
                tracing::warn!(%error, "{text}");
                Ok(current.loaded.clone())
            }
            (read, _) => read,
        }
    }

    /// Reads the files, and makes their certificates the current ones if they are valid.
    fn read(&self, current: &mut Option<Current>, files: FileVersions) -> Result<Loaded, TlsError> {
        let SharedTls { names, directory, provider, .. } = &*self.shared;
        let result = Loaded::read(names, directory, provider);

        // Also remember invalid files, so that they are not read again for each connection.
        let is_temporary = result.as_ref().is_err_and(|error| error.is_temporary);
        if !is_temporary && let Some(current) = current {
            current.files = files.clone();
        }
        let loaded = result?;

        // A new certificate must not change the name of this server.
        if let Some(current) = current
            && loaded.name != current.loaded.name
        {
            let reason = format!("it belongs to {}, not {}", loaded.name, current.loaded.name);
            return Err(TlsError::new(&directory.join("tls.crt"), reason));
        }

        *current = Some(Current { loaded: loaded.clone(), files });
        Ok(loaded)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("names", &self.shared.names)
            .field("directory", &self.shared.directory)
            .finish_non_exhaustive()
    }
}

#[expect(deprecated, reason = "it has no post-quantum algorithms, but needs no cmake")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// A file with certificates or a key cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot use {}: {reason}", path.display())]
#[non_exhaustive]
pub struct TlsError {
    /// The file.
    pub path: PathBuf,
    /// The reason.
    pub reason: String,
    /// No file descriptor was free, so the file may be valid.
    is_temporary: bool,
}

impl TlsError {
    fn new(path: &Path, reason: impl fmt::Display) -> Self {
        Self { path: path.to_owned(), reason: reason.to_string(), is_temporary: false }
    }
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}
