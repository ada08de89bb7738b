//! Many proxies and load balancers support only TLS 1.2.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use futures_rustls::pki_types::pem::PemObject as _;
use futures_rustls::pki_types::{CertificateDer, PrivateKeyDer};
use futures_rustls::rustls::crypto::{CryptoProvider, ring};
use futures_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, version};
use futures_rustls::{TlsAcceptor, TlsConnector};
use kontiki::runtime::Net as _;
use kontiki::runtime::sim::Sim;
use kontiki::tls::{Tls, https_client};
use tempfile::TempDir;

use crate::certificates::Authority;

const ADDRESS: &str = "n1.flags:443";

fn certificates() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("a test").unwrap();
    authority.issue(directory.path(), vec!["n1.flags".to_owned()], 2099).unwrap();
    directory
}

#[expect(deprecated, reason = "the library uses the same provider")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn identity(directory: &Path) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let certificate = CertificateDer::from_pem_file(directory.join("tls.crt")).unwrap();
    (vec![certificate], PrivateKeyDer::from_pem_file(directory.join("tls.key")).unwrap())
}

#[test]
fn client_connects_to_a_server_with_tls_12() {
    let (sim, directory) = (Sim::new(1), certificates());
    let (chain, key) = identity(directory.path());
    let config = ServerConfig::builder_with_provider(provider());
    let config = config.with_protocol_versions(&[&version::TLS12]).unwrap();
    let config = config.with_no_client_auth().with_single_cert(chain, key).unwrap();
    let client = https_client(sim.process(2), &directory.path().join("ca.crt")).unwrap();
    let server = sim.process(1);
    let run = async move {
        let mut listener = server.listen(ADDRESS).await.unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let accepting = async { acceptor.accept(listener.accept().await?.0).await };
        let (dialed, accepted) = join(client.dial(ADDRESS), accepting).await;
        drop((dialed.unwrap(), accepted.unwrap()));
    };
    sim.run_until(Duration::from_secs(60), run).unwrap();
}

#[test]
fn only_clients_may_use_tls_12() {
    for is_for_clients in [true, false] {
        let (sim, directory) = (Sim::new(1), certificates());
        let (mut roots, (chain, key)) = (RootCertStore::empty(), identity(directory.path()));
        roots.add(CertificateDer::from_pem_file(directory.path().join("ca.crt")).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(provider());
        let config = config.with_protocol_versions(&[&version::TLS12]).unwrap();
        let config = config.with_root_certificates(roots).with_client_auth_cert(chain, key);
        let connector = TlsConnector::from(Arc::new(config.unwrap()));
        let (tls, client) = (Tls::new("flags", directory.path()), sim.process(2));
        let server = match is_for_clients {
            true => tls.wrap_for_clients(sim.process(1)).unwrap(),
            false => tls.wrap(sim.process(1)).unwrap(),
        };
        let run = async move {
            let mut listener = server.listen(ADDRESS).await.unwrap();
            let name = "n1.flags".try_into().unwrap();
            let dialing = async { connector.connect(name, client.dial(ADDRESS).await?).await };
            join(dialing, listener.accept()).await.0.is_ok()
        };
        assert_eq!(sim.run_until(Duration::from_secs(60), run).unwrap(), is_for_clients);
    }
}
