//! Transports on real sockets, whose servers have the same addresses as in the other tests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex};

use async_trait::async_trait;
use futures::executor::block_on;
use kontiki::GroupId;
use kontiki::http::{Server, ServerConfig};
use kontiki::runtime::{ByteReader, Net, Runtime};
use kontiki::tls::Tls;
use kontiki::transport::{Bind, Bound, Inbox, Message, Peer, Transport, TransportError};
use kontiki_conformance::TestRuntime;
use kontiki_transport_http::Http;
use kontiki_transport_quic::Quic;

use crate::certificates::Authority;

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Http,
    Quic,
}

pub(crate) struct Sockets {
    kind: Kind,
    runtime: Arc<dyn Runtime>,
    net: Arc<dyn Net>,
    /// The actual address of each server.
    addresses: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Sockets {
    pub(crate) fn new(kind: Kind, runtime: TestRuntime) -> Self {
        let adapter = Arc::new(runtime);
        Self { kind, runtime: adapter.clone(), net: adapter, addresses: Arc::default() }
    }

    pub(crate) fn endpoint(&self, address: &str) -> Arc<dyn Transport> {
        let (bound, server) = block_on(self.bind(address));
        self.addresses.lock().unwrap().insert(address.to_owned(), bound.address);
        let addresses = Arc::clone(&self.addresses);
        Arc::new(Mapped { inner: bound.transport, addresses, _server: server })
    }

    async fn bind(&self, address: &str) -> (Bound, Option<Server>) {
        let (runtime, net) = (Arc::clone(&self.runtime), Arc::clone(&self.net));
        match self.kind {
            Kind::Http => {
                let (http, config) = (Http::new("the secret of the test"), ServerConfig::default());
                let (sockets, handler) = (net.clone(), http.handler());
                let bound = Server::bind(runtime.clone(), sockets, ANY, handler, config).await;
                let server = bound.unwrap();
                let http = http.advertise(server.local_address());
                (Box::new(http).bind(runtime, net).await.unwrap(), Some(server))
            }
            Kind::Quic => {
                let quic = Box::new(Quic::listen(ANY, certificate(address)));
                (quic.bind(runtime, net).await.unwrap(), None)
            }
        }
    }
}

/// Returns the certificate of the server at this address: `server-1` has the name `n1`.
pub(crate) fn certificate(address: &str) -> Tls {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("api");
        let authority = Authority::new("a test").unwrap();
        for n in 1..10 {
            let server = directory.join(format!("server-{n}"));
            authority.issue(&server, vec![format!("n{n}.flags")], 2099).unwrap();
        }
        directory
    });
    Tls::new("flags", DIRECTORY.join(address))
}

/// Replaces the addresses of the tests by the actual ones.
struct Mapped {
    inner: Arc<dyn Transport>,
    addresses: Arc<Mutex<BTreeMap<String, String>>>,
    _server: Option<Server>,
}

impl Mapped {
    fn map(&self, peer: &Peer) -> Peer {
        let address = self.addresses.lock().unwrap().get(&peer.address).cloned();
        Peer { id: peer.id, address: address.unwrap_or_else(|| "127.0.0.1:9".to_owned()) }
    }
}

#[async_trait]
impl Transport for Mapped {
    fn check(&self, _: &str, message_bytes: u64) -> Result<u64, TransportError> {
        self.inner.check("", message_bytes)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        self.inner.attach(inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        self.inner.send(&self.map(peer), message)
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        self.inner.send_stream(&self.map(peer), head, body).await
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}

const ANY: &str = "127.0.0.1:0";
