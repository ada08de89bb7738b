//! Authenticates and encrypts connections with a shared secret instead of certificates.
//!
//! All servers derive the same Ed25519 key from the secret. A connection is TLS 1.3 with raw public
//! keys (RFC 7250), in which both sides must sign with such a key. Every client can learn the
//! public key, and then test guesses of the secret offline, so the secret must be long and random.

use std::sync::Arc;
use std::{fmt, io};

use futures_rustls::pki_types::PrivatePkcs8KeyDer;
use hmac::{Hmac, KeyInit as _, Mac as _};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, version};
use sha2::Sha256;

pub(super) mod net;
#[cfg(test)]
mod tests;
mod verify;

use self::net::SecretConfigs;
use self::verify::KeyVerifier;
use super::net::{RemoteEnds, TlsNet};
use super::provider;
use crate::runtime::Net;

/// The text with the secrets of a cluster, for the transports of kontiki. Not part of the API.
///
/// It has one secret in each line. A server proves the first one, and also accepts the second one.
#[derive(Clone)]
pub struct Secret(Arc<[u8]>);

impl Secret {
    /// Stores the text. [`wrap`](Self::wrap) checks it.
    pub fn new(text: impl AsRef<[u8]>) -> Self {
        Self(text.as_ref().into())
    }

    /// Returns sockets that connect only to servers with the secret.
    ///
    /// # Errors
    ///
    /// Returns an error if the text has no secret, more than two, or one that is too short.
    pub fn wrap(&self, net: Arc<dyn Net>) -> io::Result<Arc<dyn Net>> {
        let provider = Arc::new(provider());
        let keys: Vec<_> = self.lines()?.iter().map(|line| derive_key(line, &provider)).collect();
        let verifier = KeyVerifier::new(&keys, &provider);
        Ok(Arc::new(sockets(net, keys[0].clone(), verifier, provider)))
    }

    /// Returns one or two secrets.
    fn lines(&self) -> io::Result<Vec<&str>> {
        // Binary data would contain a line end only by chance.
        let Ok(text) = str::from_utf8(&self.0) else {
            let problem = "the secret must be text; encode its bytes as hexadecimal digits";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        };

        // A comment would be a secret that anyone can guess.
        let lines = text.lines().map(str::trim_ascii);
        let lines: Vec<_> =
            lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();

        let problem = if lines.is_empty() || lines.iter().any(|line| line.len() < MIN_BYTES) {
            "the secret must be a line of at least 16 random bytes that does not begin with `#`"
        } else if lines.len() > MAX_SECRETS {
            "the secret has more than two lines; a second line is only for a rotation"
        } else {
            return Ok(lines);
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

/// Returns the key pair of a secret. `docs/formats.md` describes this derivation.
fn derive_key(secret: &str, provider: &CryptoProvider) -> CertifiedKey {
    let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes());
    let mac = mac.expect("HMAC accepts keys of any length");
    let seed = mac.chain_update(KEY_LABEL).finalize().into_bytes();

    let document = PrivatePkcs8KeyDer::from([&ED25519_PKCS8_PREFIX[..], &seed].concat());
    let key = provider.key_provider.load_private_key(document.into());
    let key = key.expect("any 32 bytes are the seed of an Ed25519 key");
    let public_key = key.public_key().expect("an Ed25519 key has a public key").to_vec();
    CertifiedKey::new(vec![public_key.into()], key)
}

/// Returns sockets that sign with `own_key`, and accept the keys of `verifier`.
fn sockets(
    net: Arc<dyn Net>,
    own_key: CertifiedKey,
    verifier: KeyVerifier,
    provider: Arc<CryptoProvider>,
) -> TlsNet {
    let own_key = Arc::new(own_key);
    let verifier = Arc::new(verifier);

    let client_key = AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&own_key));
    let mut dial = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&version::TLS13])
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(Arc::new(client_key));
    dial.enable_sni = false;
    dial.resumption = Resumption::disabled();

    let mut accept = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])
        .expect("the provider supports TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(own_key)));
    // Every connection must prove the secret itself.
    accept.send_tls13_tickets = 0;

    let configs = SecretConfigs { dial: Arc::new(dial), accept: Arc::new(accept) };
    TlsNet { net, peers: RemoteEnds::SecretHolders(configs) }
}

const MIN_BYTES: usize = 16;
const MAX_SECRETS: usize = 2;
const KEY_LABEL: &[u8] = b"kontiki peer secret 1";
/// The part of a PKCS #8 document before the seed of an Ed25519 key (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
