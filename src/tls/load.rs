//! Reads certificates and keys, and creates the configurations of rustls.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use futures_rustls::pki_types::pem::{self, PemObject as _};
use futures_rustls::pki_types::{CertificateDer, PrivateKeyDer};
use futures_rustls::rustls::crypto::CryptoProvider;
use futures_rustls::rustls::server::WebPkiClientVerifier;
use futures_rustls::rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, SupportedProtocolVersion,
    WantsVerifier, version,
};
use sha2::{Digest as _, Sha256};

use super::TlsError;
use super::names::DnsNames;
use super::verify::{ServerVerifier, node_name};
use crate::common::text::read_and_decode;
use crate::runtime::is_out_of_files;

/// Valid certificates, ready for new connections.
#[derive(Clone)]
pub(super) struct Loaded {
    /// The name of this server in its certificate.
    pub(super) name: String,
    /// A hash of the private key.
    pub(super) secret: [u8; 32],
    /// For connections to other servers.
    pub(super) dial: Arc<ClientConfig>,
    /// For connections of other servers.
    pub(super) accept_servers: Arc<ServerConfig>,
    /// For connections of HTTP clients.
    pub(super) accept_clients: Arc<ServerConfig>,
}

/// The sizes and the times of the last changes of the files, to detect new ones.
#[derive(Clone, Eq, PartialEq)]
pub(super) struct FileVersions([Option<(u64, SystemTime)>; 3]);

impl FileVersions {
    pub(super) fn of(directory: &Path) -> Self {
        Self(FILES.map(|name| {
            let metadata = fs::metadata(directory.join(name)).ok()?;
            Some((metadata.len(), metadata.modified().ok()?))
        }))
    }
}

impl Loaded {
    /// Reads the files in `directory`, and creates a configuration for each kind of connection.
    pub(super) fn read(
        names: &DnsNames,
        directory: &Path,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let [ca_path, certificate_path, key_path] = FILES.map(|name| directory.join(name));
        let roots = roots(&ca_path)?;
        let chain = certificates(&certificate_path)?;
        // `certificates` never returns an empty chain.
        let own_certificate = &chain[0];
        let name = node_name(own_certificate, names).ok_or_else(|| {
            let rule = format!("it must have exactly one DNS name of the form {names}");
            TlsError::new(&certificate_path, rule)
        })?;
        let key = private_key(&key_path)?;
        let key_error = |error| TlsError::new(&key_path, error);

        // A joining server knows only the addresses of its peers, not their names. Outgoing
        // connections therefore accept the certificate of any server of the cluster. That needs a
        // custom verifier, which rustls offers only through `dangerous`.
        let server_verifier = ServerVerifier {
            roots: Arc::clone(&roots),
            algorithms: provider.signature_verification_algorithms,
            names: names.clone(),
        };
        let mut dial = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&version::TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(server_verifier))
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(key_error)?;
        // SNI would send a name unencrypted. It is not needed, because the name of the peer is
        // checked after the handshake.
        dial.enable_sni = false;

        // Incoming connections from other servers must present a certificate.
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
                .build()
                .map_err(|error| TlsError::new(&ca_path, error))?;
        let mut accept_servers = server_builder(provider, &[&version::TLS13])
            .with_client_cert_verifier(client_verifier)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(key_error)?;
        // Connections between servers are long-lived, so resuming them saves nothing.
        accept_servers.send_tls13_tickets = 0;

        // HTTP clients need no certificate.
        let accept_clients = server_builder(provider, HTTPS_VERSIONS)
            .with_no_client_auth()
            .with_single_cert(chain, key.clone_key())
            .map_err(key_error)?;

        // Derive a secret that only this server knows, and that survives a restart. The QUIC
        // transport uses it as the key for stateless resets.
        let secret = Sha256::digest([b"kontiki", key.secret_der()].concat()).into();
        Ok(Self {
            name,
            secret,
            dial: Arc::new(dial),
            accept_servers: Arc::new(accept_servers),
            accept_clients: Arc::new(accept_clients),
        })
    }
}

fn server_builder(
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
) -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)
        .expect("the provider supports these versions")
}

/// Returns the private key in a file.
pub(super) fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read(path)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            TlsError::new(path, "it contains no private key without a password")
        }
        error => TlsError::new(path, error),
    })
}

/// Returns the authorities whose certificates are in a file.
fn roots(ca: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for root in certificates(ca)? {
        roots.add(root).map_err(|error| TlsError::new(ca, error))?;
    }
    Ok(Arc::new(roots))
}

/// Returns the authorities in a file that may contain those of a whole system. Some systems also
/// have certificates that cannot be used, which are skipped.
pub(super) fn usable_roots(ca: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    let (added, _skipped) = roots.add_parsable_certificates(certificates(ca)?);
    if added == 0 {
        return Err(TlsError::new(ca, "it contains no certificate of an authority"));
    }
    Ok(Arc::new(roots))
}

/// Returns the certificates in a file. There is at least one.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(path)?;
    let certificates = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| TlsError::new(path, error))?;
    if certificates.is_empty() {
        return Err(TlsError::new(path, "it contains no certificate"));
    }
    Ok(certificates)
}

fn read(path: &Path) -> Result<String, TlsError> {
    read_and_decode(path).map_err(|error| TlsError {
        is_temporary: is_out_of_files(&error),
        ..TlsError::new(path, error)
    })
}

/// The versions for HTTPS. Many proxies and load balancers do not offer TLS 1.3 by default.
pub(super) static HTTPS_VERSIONS: &[&SupportedProtocolVersion] =
    &[&version::TLS13, &version::TLS12];
/// The certificates of the authorities, the certificate of this server, and its key.
const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
