//! The transports of the durable clusters.

use std::path::Path;
use std::sync::Arc;

use kontiki::http::{Server, ServerConfig};
use kontiki::runtime::{Net, Runtime};
use kontiki::tls::Tls;
use kontiki::transport::{Bind, Bound};
use kontiki_transport_grpc::Grpc;
use kontiki_transport_http::Http;
use kontiki_transport_quic::Quic;
use kontiki_transport_tcp::Tcp;
use tonic::transport::server::TcpIncoming;

use crate::certificates::Authority;

/// The connections between the nodes.
#[derive(Clone, Copy)]
pub(crate) enum Link {
    /// Only on tokio.
    Grpc,
    Http,
    Quic,
    Secret,
    Tcp,
    Tls,
}

impl Link {
    /// Opens the transport of the node `name`, whose files are in `directory`. Also returns its
    /// HTTP server, if it needs one.
    pub(crate) async fn open<R: Runtime + Net>(
        self,
        runtime: &Arc<R>,
        name: &str,
        authority: &Authority,
        directory: &Path,
    ) -> (Bound, Option<Server>) {
        let directory = directory.join(name);
        issue_certificate(authority, name, &directory);
        self.open_at(runtime, ANY, &directory).await
    }

    /// Like [`open`](Self::open), with a fixed address and the directory of a certificate.
    pub(crate) async fn open_at<R: Runtime + Net>(
        self,
        runtime: &Arc<R>,
        address: &str,
        directory: &Path,
    ) -> (Bound, Option<Server>) {
        let (tls, mut server) = (Tls::new("benchmark", directory), None);
        let settings: Box<dyn Bind> = match self {
            Self::Grpc => Box::new(serve_grpc(&**runtime, address)),
            Self::Http => {
                let http = Http::new(SECRET);
                let (net, config) = (runtime.clone(), ServerConfig::default());
                let bound =
                    Server::bind(runtime.clone(), net, address, http.handler(), config).await;
                let bound = server.insert(bound.expect("a port is free"));
                Box::new(http.advertise(bound.local_address()))
            }
            Self::Quic => Box::new(Quic::listen(address, tls)),
            Self::Secret => Box::new(Tcp::listen(address).secret(SECRET)),
            Self::Tcp => Box::new(Tcp::listen(address)),
            Self::Tls => Box::new(Tcp::listen(address).tls(tls)),
        };
        let bound = settings.bind(runtime.clone(), runtime.clone()).await;
        (bound.expect("a port is free"), server)
    }
}

pub(crate) fn issue_certificate(authority: &Authority, name: &str, directory: &Path) {
    let issued = authority.issue(directory, vec![format!("{name}.benchmark")], 2099);
    issued.expect("a certificate can be written to an empty directory");
}

/// Starts a tonic server with default settings, which runs as long as the runtime.
fn serve_grpc(tokio: &dyn Runtime, address: &str) -> Grpc {
    let listener = std::net::TcpListener::bind(address).expect("a port is free");
    listener.set_nonblocking(true).expect("the socket is open");
    let address = listener.local_addr().expect("the socket is open");
    let grpc = Grpc::new(SECRET).advertise(address.to_string());
    let server = tonic::transport::Server::builder().add_service(grpc.service());
    tokio.spawn(Box::pin(async {
        let listener = tokio::net::TcpListener::from_std(listener).expect("the socket is open");
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        server.serve_with_incoming(incoming).await.expect("the server runs until it is dropped");
    }));
    grpc
}

const ANY: &str = "127.0.0.1:0";
const SECRET: &str = "the secret of the benchmark";
