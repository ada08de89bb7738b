//! Sockets for HTTPS clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_rustls::pki_types::CertificateDer;
use futures_rustls::rustls::{ClientConfig, RootCertStore};

use super::load::{HTTPS_VERSIONS, certificates, private_key, usable_roots};
use super::net::{RemoteEnds, TlsNet};
use super::{TlsError, provider};
use crate::runtime::Net;

/// Returns sockets for an HTTPS client, with TLS 1.2 and 1.3. They check that the certificate of
/// the server contains the host name in the address. `ca` is a file with the certificates of the
/// trusted authorities.
///
/// # Errors
///
/// Returns an error if the file is missing or invalid.
pub fn https_client(net: Arc<dyn Net>, ca: &Path) -> Result<Arc<dyn Net>, TlsError> {
    HttpsClient::trusting_file(ca)?.wrap(net)
}

/// The settings of an HTTPS client. Only the CLI uses this type. Not part of the API.
#[derive(Debug)]
pub struct HttpsClient {
    roots: Arc<RootCertStore>,
    /// The files with the certificate of the client, and with its key.
    identity: Option<(PathBuf, PathBuf)>,
    server_name: Option<String>,
}

impl HttpsClient {
    /// Trusts the authorities in a file.
    pub fn trusting_file(ca: &Path) -> Result<Self, TlsError> {
        Ok(Self { roots: usable_roots(ca)?, identity: None, server_name: None })
    }

    /// Trusts these authorities. Those that cannot be used are skipped.
    pub fn trusting(authorities: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities);
        Self { roots: Arc::new(roots), identity: None, server_name: None }
    }

    /// Presents the certificate in a file to the servers that request one.
    pub fn set_identity(&mut self, certificate: &Path, key: &Path) {
        self.identity = Some((certificate.to_owned(), key.to_owned()));
    }

    /// Expects this name in the certificate of a server, instead of the host in its address.
    pub fn set_server_name(&mut self, name: &str) {
        self.server_name = Some(name.to_owned());
    }

    /// Returns sockets with these settings.
    pub fn wrap(self, net: Arc<dyn Net>) -> Result<Arc<dyn Net>, TlsError> {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_protocol_versions(HTTPS_VERSIONS)
            .expect("the provider supports these versions")
            .with_root_certificates(self.roots);
        let config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => builder
                .with_client_auth_cert(certificates(certificate)?, private_key(key)?)
                .map_err(|error| TlsError::new(key, error))?,
        };

        let peers = RemoteEnds::HttpsServers { config: Arc::new(config), name: self.server_name };
        Ok(Arc::new(TlsNet { net, peers }))
    }
}
