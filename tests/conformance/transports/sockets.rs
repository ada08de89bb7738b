//! Other sockets than those of a runtime.

use std::io;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use kontiki::http::{Body, Client, Handler, ServerConfig};
use kontiki::runtime::{BoxStream, Listener, boxed_stream};

use super::*;

#[cfg(unix)]
#[path = "../../../examples/custom_transport/unix_sockets.rs"]
mod unix_sockets;

#[cfg(unix)]
#[cfg(feature = "slow-tests")]
mod of_the_guide {
    use kontiki_conformance::Sockets;

    use super::*;

    kontiki_conformance::socket_tests!(
        Sockets::new(Smol::new(), unix_sockets::UnixSockets).with_paths()
    );
}

/// Sockets that begin with a handshake, and send nothing before a flush, as WebSockets do.
#[derive(Debug)]
struct Greeting(Arc<dyn Net>);

struct GreetingListener(Box<dyn Listener>);

async fn greet(mut stream: BoxStream) -> io::Result<BoxStream> {
    stream.write_all(b"hello").await?;
    let mut greeting = [0; 5];
    stream.read_exact(&mut greeting).await?;
    match &greeting {
        b"hello" => Ok(boxed_stream(BufWriter::with_capacity(64 << 10, stream))),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

#[async_trait]
impl Net for Greeting {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        greet(self.0.dial(address).await?).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(GreetingListener(self.0.listen(address).await?)))
    }
}

#[async_trait]
impl Listener for GreetingListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        self.0.accept().await
    }

    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        Box::pin(greet(stream))
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }
}

fn greeting_sockets(sim: Sim) -> WrappedSockets {
    let sockets = Arc::new(Greeting(sim.process(0)));
    WrappedSockets { sim, sockets, config: TcpConfig::default() }
}

mod with_handshake_and_buffer {
    use super::*;
    kontiki_conformance::net_tests!(greeting_sockets(Sim::new(1)));
    kontiki_conformance::transport_tests!(greeting_sockets(Sim::new(1)));
}

/// Opens a connection that sends nothing, and returns the time until the server closes it.
async fn stay_silent(sim: &Sim, address: &str) -> Duration {
    let (client, began) = (sim.process(9), sim.elapsed());
    let mut silent = client.dial(address).await.unwrap();
    let _ = silent.read_to_end(&mut Vec::new()).await;
    sim.elapsed() - began
}

#[test]
fn transport_closes_a_connection_whose_handshake_takes_too_long() {
    let sim = Sim::new(1);
    let fixture = greeting_sockets(sim.clone());
    let test = async move {
        let server = fixture.server().await;
        assert_eq!(stay_silent(&fixture.sim, &server.address).await.as_secs(), 3);
        assert_eq!(server.transport.stats().counters.bad_handshakes, 1);
    };
    run_in(&sim, Box::pin(test)).unwrap();
}

struct Hello;

#[async_trait]
impl Handler for Hello {
    async fn handle(&self, _: ::http::Request<Body>) -> ::http::Response<Body> {
        ::http::Response::new(Body::from("hello"))
    }
}

#[test]
fn http_server_performs_the_handshake_beside_a_silent_client() {
    let sim = Sim::new(1);
    let fixture = greeting_sockets(sim.clone());
    let test = async move {
        let WrappedSockets { sim, sockets, .. } = fixture;
        let config = ServerConfig::default();
        let client = Client::new(sim.process(0), Arc::clone(&sockets));
        let server =
            kontiki::http::Server::bind(sim.process(0), sockets, ANY, Arc::new(Hello), config);
        let server = server.await.unwrap();
        let request = async {
            let request = ::http::Request::get("/").body(Body::empty()).unwrap();
            let response = client.send(server.local_address(), request, 100).await.unwrap();
            (response.into_body(), sim.elapsed().as_secs())
        };
        let (silence, response) =
            futures::future::join(stay_silent(&sim, server.local_address()), request).await;
        assert_eq!((silence.as_secs(), response), (10, ("hello".into(), 0)));
    };
    run_in(&sim, Box::pin(test)).unwrap();
}

#[test]
fn tls_begins_after_the_handshake_of_the_sockets() {
    let sim = Sim::new(1);
    let sockets = crate::tls::certificate().wrap(greeting_sockets(sim.clone()).sockets).unwrap();
    let test = async move {
        let mut listener = sockets.listen(ANY).await.unwrap();
        let address = listener.local_address().unwrap();
        let (near, far) = futures::future::join(sockets.dial(&address), listener.accept()).await;
        let far = listener.handshake(far.unwrap().0).await.unwrap();
        assert!(far.peer_name().is_some() && near.unwrap().peer_name() == far.peer_name());
    };
    run_in(&sim, Box::pin(test)).unwrap();
}
