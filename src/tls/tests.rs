use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use futures_rustls::pki_types::PrivateKeyDer;
use futures_rustls::rustls::Error;
use futures_rustls::rustls::crypto::{CryptoProvider, KeyProvider};
use futures_rustls::rustls::sign::SigningKey;

use super::load::Loaded;
use super::names::DnsNames;
use super::provider;

/// Otherwise, a rotation during the load could mix two keys.
#[test]
fn private_key_is_read_once_for_each_load() {
    let generated = rcgen::generate_simple_self_signed(["db-1.flags".to_owned()]).unwrap();
    let certificate = generated.cert.pem();
    let key = generated.signing_key.serialize_pem();

    let directory = tempfile::tempdir().unwrap();
    for (name, content) in [("ca.crt", &certificate), ("tls.crt", &certificate), ("tls.key", &key)]
    {
        fs::write(directory.path().join(name), content).unwrap();
    }
    let key_path = directory.path().join("tls.key");
    let key_provider = Box::leak(Box::new(TruncateKeyFile(key_path.clone())));
    let provider = Arc::new(CryptoProvider { key_provider, ..provider() });

    let loaded = Loaded::read(&DnsNames::new("flags"), directory.path(), &provider).unwrap();

    assert_eq!(loaded.name, "db-1");
    assert!(fs::read(key_path).unwrap().is_empty(), "the rotation has begun");
}

/// Truncates the key file as soon as the key is used, like a rotation that begins at that moment.
#[derive(Debug)]
struct TruncateKeyFile(PathBuf);

impl KeyProvider for TruncateKeyFile {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        fs::write(&self.0, "").unwrap();
        provider().key_provider.load_private_key(key)
    }
}
