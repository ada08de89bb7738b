//! The tonic server for `--transport grpc`. A real service would add its own services to it.

use std::net::ToSocketAddrs as _;
use std::sync::OnceLock;

use kontiki_examples::output::Failure;
use kontiki_transport_grpc::Grpc;
use tokio::runtime::Runtime;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

/// Starts the server at the first call, and returns the transport that it serves. It runs until the
/// process ends, because a node that was removed starts again.
pub(crate) fn serve(address: &str, secret: &str) -> Result<Grpc, Failure> {
    static SERVER: OnceLock<(Runtime, Grpc)> = OnceLock::new();
    if let Some((_, grpc)) = SERVER.get() {
        return Ok(grpc.clone());
    }

    let failed = |error| format!("cannot listen on {address}: {error}");
    let listen =
        address.to_socket_addrs().map_err(failed)?.next().ok_or("--peer has no address")?;
    let listener = std::net::TcpListener::bind(listen).map_err(failed)?;
    listener.set_nonblocking(true)?;

    // The node may use another runtime.
    let tokio = Runtime::new()?;
    let grpc = Grpc::new(secret).advertise(address);
    let server = Server::builder().add_service(grpc.service());
    let listener = {
        let _entered = tokio.enter();
        tokio::net::TcpListener::from_std(listener)?
    };
    tokio.spawn(server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))));
    Ok(SERVER.get_or_init(|| (tokio, grpc)).1.clone())
}
