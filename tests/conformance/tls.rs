//! TLS over the sockets of each runtime.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use async_trait::async_trait;
use kontiki::runtime::{
    AsyncStd, BoxFuture, BoxStream, Listener, Net, Runtime, Smol, Timer, Tokio,
};
use kontiki::tls::Tls;
use kontiki_conformance::{Fixture, NetFixture};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use tempfile::TempDir;

/// A runtime whose sockets use TLS. All servers have the same certificate.
#[derive(Debug)]
pub(crate) struct Secure<T> {
    runtime: Arc<T>,
    net: Arc<dyn Net>,
}

/// Returns the certificate of all servers.
pub(crate) fn certificate() -> Tls {
    static DIRECTORY: OnceLock<TempDir> = OnceLock::new();
    let directory = DIRECTORY.get_or_init(|| {
        // The suites need thousands of handshakes, which are many times slower with P-384.
        let key = || KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "a test");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (authority, own) = (CertifiedIssuer::self_signed(params, key()).unwrap(), key());
        let params = CertificateParams::new(["n1.flags".to_owned()]).unwrap();
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("ca.crt", authority.pem()),
            ("tls.crt", params.signed_by(&own, &authority).unwrap().pem()),
            ("tls.key", own.serialize_pem()),
        ] {
            std::fs::write(directory.path().join(name), content).unwrap();
        }
        directory
    });
    Tls::new("flags", directory.path())
}

impl<T: Runtime + Net> Secure<T> {
    pub(crate) fn new(runtime: T) -> Self {
        let runtime = Arc::new(runtime);
        let net = certificate().wrap(runtime.clone()).unwrap();
        Self { runtime, net }
    }
}

impl<T: Runtime> Runtime for Secure<T> {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.runtime.spawn(task);
    }

    fn now(&self) -> Instant {
        self.runtime.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        self.runtime.timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.runtime.spawn_blocking(work)
    }
}

#[async_trait]
impl<T: Runtime> Net for Secure<T> {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.net.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.net.listen(address).await
    }
}

/// The second field owns the runtime, if there is one.
struct On<T>(Arc<Secure<T>>, #[expect(dead_code, reason = "kept alive")] Option<Owner>);

type Owner = tokio::runtime::Runtime;

impl<T: Runtime + Net> Fixture for On<T> {}

impl<T: Runtime + Net> NetFixture for On<T> {
    fn net(&self) -> Arc<dyn Net> {
        Arc::<Secure<T>>::clone(&self.0)
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::<Secure<T>>::clone(&self.0)
    }
}

mod on_async_std {
    use super::*;
    kontiki_conformance::net_tests!(On(Arc::new(Secure::new(AsyncStd::new())), None));
}

mod on_smol {
    use super::*;
    kontiki_conformance::net_tests!(On(Arc::new(Secure::new(Smol::new())), None));
}

mod on_tokio {
    use super::*;

    fn fixture() -> On<Tokio> {
        let owner = Owner::new().unwrap();
        On(Arc::new(Secure::new(Tokio::new(owner.handle().clone()))), Some(owner))
    }

    kontiki_conformance::net_tests!(fixture());
}
