//! The transport with real tonic servers.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use kontiki::runtime::{BoxFuture, Runtime, Smol, Tokio};
use kontiki::transport::Bind as _;
use kontiki::{Config, Node};
use kontiki_conformance::{Fixture, Server, TransportFixture, Violation};
use kontiki_transport_grpc::{Grpc, TransportConfig, serve_until};
use tokio::io::AsyncWriteExt as _;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::{Router, TcpIncoming};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity, ServerTlsConfig};
use tonic::{Request, Status};

use crate::scenario::Lines;
use crate::{SECRET, logs};

static TOKIO: LazyLock<tokio::runtime::Runtime> =
    LazyLock::new(|| tokio::runtime::Runtime::new().unwrap());

/// Returns a listener and its address. Must be called on a runtime of tokio.
fn listen() -> (TcpIncoming, String) {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
    let address = incoming.local_addr().unwrap().to_string();
    (incoming, address)
}

/// The tasks of the servers belong to tonic, so the cases cannot run on a `TestRuntime`. They have
/// the default timeouts instead, for which only cases with `Net` would wait.
struct Real;

impl Fixture for Real {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        TOKIO.block_on(case);
        Ok(())
    }
}

#[async_trait]
impl TransportFixture for Real {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(Tokio::new(TOKIO.handle().clone()))
    }

    async fn server(&self) -> Server {
        let (incoming, address) = listen();
        let config = TransportConfig { handshake_timeout: LIMIT / 4, ..TransportConfig::default() };
        let grpc = Grpc::new(SECRET).advertise(address).config(config);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(grpc.service())
                .serve_with_incoming(incoming),
        );
        let bound = Box::new(grpc).bind(self.runtime(), Arc::new(Tokio::current())).await.unwrap();
        Server { transport: bound.transport, address: bound.address }
    }

    fn unreachable_address(&self) -> String {
        "127.0.0.1:9".to_owned()
    }
}

kontiki_conformance::transport_tests!(Real);

fn check_token(request: Request<()>) -> Result<Request<()>, Status> {
    match request.metadata().get("authorization") {
        Some(token) if token == "Bearer servers" => Ok(request),
        _ => Err(Status::unauthenticated("no token")),
    }
}

fn add_token(mut request: Request<()>) -> Result<Request<()>, Status> {
    request.metadata_mut().insert("authorization", "Bearer servers".parse().unwrap());
    Ok(request)
}

/// Returns the settings of mutual TLS with a new certificate.
fn mutual_tls() -> (ServerTlsConfig, ClientTlsConfig) {
    // Another test may have installed it.
    #[allow(deprecated, reason = "only newer versions of rustls deprecate it")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let new = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let identity = Identity::from_pem(new.cert.pem(), new.signing_key.serialize_pem());
    let authority = Certificate::from_pem(new.cert.pem());
    let server =
        ServerTlsConfig::new().identity(identity.clone()).client_ca_root(authority.clone());
    (server, ClientTlsConfig::new().identity(identity).ca_certificate(authority))
}

fn with_tls(grpc: Grpc, tls: ClientTlsConfig) -> Grpc {
    grpc.endpoint(move |address| {
        Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls.clone())
    })
}

fn secure_server(grpc: &Grpc, tls: ServerTlsConfig) -> Router {
    let mut server = tonic::transport::Server::builder().tls_config(tls).unwrap();
    server.add_service(InterceptedService::new(grpc.service(), check_token))
}

/// One node runs on smol, because only the tonic server needs tokio.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_uses_tls_and_interceptors_and_shuts_down_with_its_servers() {
    let ((server_tls, client_tls), listeners) = (mutual_tls(), [listen(), listen(), listen()]);
    let addresses = listeners.each_ref().map(|(_, address)| address.clone());
    let mut servers = Vec::new();
    for (incoming, address) in listeners {
        let grpc = with_tls(Grpc::without_secret().trust_network(), client_tls.clone())
            .interceptor(add_token);
        let builder = match servers.is_empty() {
            true => Node::builder(Smol::new(), Lines::default()),
            false => Node::builder(Tokio::current(), Lines::default()),
        };
        let server = secure_server(&grpc, server_tls.clone());
        let builder = builder.in_memory().transport(grpc.advertise(address)).cluster(&addresses);
        let patient = |config: &mut Config| config.request_timeout = LIMIT;
        let node = builder.exactly_once().configure(patient).start().await.unwrap();
        let (raft, (stop, signal)) = (node.raft().clone(), tokio::sync::oneshot::channel::<()>());
        let serve = |stopped| server.serve_with_incoming_shutdown(incoming, stopped);
        servers.push((
            node,
            (stop, tokio::spawn(async move { serve_until(&raft, signal, serve).await })),
        ));
    }
    for (count, (node, _)) in (1..).zip(&servers) {
        node.ready(LIMIT).await.unwrap();
        assert_eq!(node.propose(&"x".repeat(200_000)).await, Ok(count));
    }
    // The other servers still run while the first ones wait for their open calls.
    for (node, (stop, server)) in servers {
        drop(stop);
        tokio::time::timeout(LIMIT, server).await.unwrap().unwrap().unwrap();
        assert!(node.status().stop_reason.is_some());
    }
}

async fn single_server() -> (Node<()>, Router) {
    let grpc = Grpc::new(SECRET).advertise("127.0.0.1:9");
    let server = tonic::transport::Server::builder().add_service(grpc.service());
    let builder = Node::builder(Tokio::current(), ()).in_memory().transport(grpc);
    (builder.start().await.unwrap(), server)
}

/// The client begins HTTP/2, and then never reads, like a server that has lost its power.
#[tokio::test]
async fn shutdown_does_not_wait_for_a_frozen_peer() {
    let ((node, server), (incoming, address)) = (single_server().await, listen());
    let mut frozen = tokio::net::TcpStream::connect(address).await.unwrap();
    frozen.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let signal = async {
        // The server has sent its settings. From now on, the clock jumps.
        frozen.readable().await.unwrap();
        tokio::time::pause();
    };
    let serve = |stop| server.serve_with_incoming_shutdown(incoming, stop);
    tokio::time::timeout(LIMIT, serve_until(node.raft(), signal, serve)).await.unwrap().unwrap();
}

#[tokio::test]
async fn port_in_use_stops_the_node() {
    let ((node, server), (_in_use, address)) = (single_server().await, listen());
    let serve = |stop| server.serve_with_shutdown(address.parse().unwrap(), stop);
    assert!(serve_until(node.raft(), std::future::pending::<()>(), serve).await.is_err());
    assert!(node.status().stop_reason.is_some());
}

/// All tasks run on the thread of the test, whose log lines it can read.
#[tokio::test]
async fn mistakes_in_the_settings_cause_warnings_that_name_them() {
    logs::install();
    let (server_tls, client_tls) = mutual_tls();
    let trusted = || with_tls(Grpc::without_secret().trust_network(), client_tls.clone());
    let (untrusted, other) = (
        with_tls(Grpc::without_secret().trust_network(), mutual_tls().1),
        Grpc::without_secret().trust_network(),
    );
    let mut plain = tonic::transport::Server::builder().tls_config(server_tls.clone()).unwrap();
    for (grpc, server, warning) in [
        (trusted(), secure_server(&other, server_tls.clone()), "`Grpc::interceptor`"),
        (untrusted, secure_server(&other, server_tls.clone()), "invalid peer certificate"),
        (trusted(), plain.add_routes(tonic::service::Routes::default()), "add `Grpc::service`"),
    ] {
        let (incoming, address) = listen();
        tokio::spawn(server.serve_with_incoming(incoming));
        let builder = Node::builder(Tokio::current(), ())
            .in_memory()
            .transport(grpc.advertise("127.0.0.1:9"));
        let node = builder.cluster(["127.0.0.1:9", &address]).start().await.unwrap();
        let has_warned = node.raft().wait_until(LIMIT, |_| logs::take_warnings().contains(warning));
        assert!(has_warned.await.is_ok(), "no warning contains {warning:?}");
    }
}

/// Only detects hangs.
const LIMIT: Duration = Duration::from_secs(120);
