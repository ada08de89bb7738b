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
    ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion, version,
};
use sha2::{Digest as _, Sha256};

use super::TlsError;
use super::names::DnsNames;
use super::verify::{ServerVerifier, node_name};
use crate::common::text::decode;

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
    pub(super) fn read(
        names: &DnsNames,
        directory: &Path,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let [ca, certificate, key] = FILES.map(|name| directory.join(name));
        let roots = roots(&ca)?;
        let chain = certificates(&certificate)?;
        let name = node_name(&chain[0], names).ok_or_else(|| {
            let rule = format!("it must have exactly one DNS name of the form {names}");
            TlsError::new(&certificate, rule)
        })?;
        let private_key = || match PrivateKeyDer::from_pem_slice(read(&key)?.as_bytes()) {
            Err(pem::Error::NoItemsFound) => {
                Err(TlsError::new(&key, "it contains no private key without a password"))
            }
            found => found.map_err(|error| TlsError::new(&key, error)),
        };
        let mismatch = |error| TlsError::new(&key, error);

        let verifier = ServerVerifier {
            roots: Arc::clone(&roots),
            algorithms: provider.signature_verification_algorithms,
            names: names.clone(),
        };
        let mut dial = ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&version::TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain.clone(), private_key()?)
            .map_err(mismatch)?;
        // The name of the peer is checked after the handshake, so it is not sent unencrypted.
        dial.enable_sni = false;

        let server = |versions: &[&'static SupportedProtocolVersion]| {
            ServerConfig::builder_with_provider(Arc::clone(provider))
                .with_protocol_versions(versions)
                .expect("the provider supports these versions")
        };
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
            .build()
            .map_err(|error| TlsError::new(&ca, error))?;
        let mut accept_servers = server(&[&version::TLS13])
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), private_key()?)
            .map_err(mismatch)?;
        // Connections between servers are long, so resuming them saves nothing.
        accept_servers.send_tls13_tickets = 0;
        let accept_clients = server(HTTPS_VERSIONS)
            .with_no_client_auth()
            .with_single_cert(chain, private_key()?)
            .map_err(mismatch)?;
        Ok(Self {
            name,
            secret: Sha256::digest([b"kontiki", private_key()?.secret_der()].concat()).into(),
            dial: Arc::new(dial),
            accept_servers: Arc::new(accept_servers),
            accept_clients: Arc::new(accept_clients),
        })
    }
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
    match roots.add_parsable_certificates(certificates(ca)?) {
        (0, _) => Err(TlsError::new(ca, "it contains no certificate of an authority")),
        _ => Ok(Arc::new(roots)),
    }
}

/// Returns the certificates in a file. There is at least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read(path)?.as_bytes()).collect();
    let all = all.map_err(|error| TlsError::new(path, error))?;
    if all.is_empty() { Err(TlsError::new(path, "it contains no certificate")) } else { Ok(all) }
}

/// Reads a file in PEM format, which may have been saved on any system.
fn read(path: &Path) -> Result<String, TlsError> {
    let bytes = fs::read(path).map_err(|error| TlsError::new(path, error))?;
    if matches!(bytes[..], [0x30, 0x80..=0xff, ..]) {
        return Err(TlsError::new(path, "it has a binary format; convert it to PEM"));
    }
    // Comments may have any encoding. The parser finds a marker only at the beginning of a line.
    Ok(decode(&bytes).lines().map(str::trim).collect::<Vec<_>>().join("\n"))
}

/// The versions for HTTPS. Many proxies and load balancers do not offer TLS 1.3 by default.
pub(super) static HTTPS_VERSIONS: &[&SupportedProtocolVersion] =
    &[&version::TLS13, &version::TLS12];
/// The certificates of the authorities, the certificate of this server, and its key.
const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];
