//! Connections to a server that has restarted, or that has several addresses.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::{BoxStream, Connector, Listener, Net, Runtime as _, Smol};
use kontiki::tls::Tls;
use kontiki_conformance::TestRuntime;
use smol::net::UdpSocket;

use crate::net::QuicNet;

#[path = "../../../cli/src/certificates.rs"]
mod certificates;

fn run(test: impl AsyncFnOnce(&TestRuntime)) {
    let runtime = TestRuntime::new(Smol::new());
    smol::block_on(runtime.run(test(&runtime)));
}

/// Forwards datagrams between one client and a server, which can be replaced.
async fn forward(clients: UdpSocket, servers: UdpSocket, server: Arc<Mutex<SocketAddr>>) {
    let client = Mutex::new(None);
    let requests = async {
        let mut datagram = [0; 2_000];
        loop {
            let (len, from) = clients.recv_from(&mut datagram).await.unwrap();
            *client.lock().unwrap() = Some(from);
            let to = *server.lock().unwrap();
            servers.send_to(&datagram[..len], to).await.unwrap();
        }
    };
    let responses = async {
        let mut datagram = [0; 2_000];
        loop {
            let (len, _) = servers.recv_from(&mut datagram).await.unwrap();
            let to = client.lock().unwrap().unwrap();
            clients.send_to(&datagram[..len], to).await.unwrap();
        }
    };
    smol::future::or(requests, responses).await
}

/// Returns sockets with a certificate in `directory`.
fn net(runtime: &TestRuntime, directory: &Path) -> QuicNet {
    if !directory.join("tls.crt").exists() {
        let authority = certificates::Authority::new("a test").unwrap();
        authority.issue(directory, vec!["n1.flags".to_owned()], 2099).unwrap();
    }
    QuicNet::new(Arc::new(runtime.clone()), Tls::new("flags", directory))
}

/// Sockets for which each name has these addresses.
#[derive(Debug)]
struct Named(QuicNet, Vec<String>);

#[async_trait]
impl Net for Named {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.0.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn lookup(&self, _: &str) -> io::Result<Vec<String>> {
        Ok(self.1.clone())
    }
}

/// UDP reports no error for such an address, so only the missing handshake shows it.
#[test]
fn address_without_response_is_skipped() {
    run(async |runtime| {
        let directory = tempfile::tempdir().unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut listener = net(runtime, directory.path()).listen("127.0.0.1:0").await.unwrap();
        let addresses =
            [silent.local_addr().unwrap().to_string(), listener.local_address().unwrap()];
        let net = Arc::new(Named(net(runtime, directory.path()), addresses.into()));
        let connector = Connector::new(Arc::new(runtime.clone()), net);
        let write = |mut stream: BoxStream| async move {
            stream.write_all(b"x").await?;
            Ok(stream)
        };
        let (limit, began) = (Duration::from_secs(4), runtime.now());
        // Both streams use the connection to the address that works.
        for _ in 0..2 {
            let connecting = connector.connect("db-1:1", limit, write);
            let (connected, accepted) = join(connecting, listener.accept()).await;
            let (_open, (mut accepted, _)) = (connected.unwrap(), accepted.unwrap());
            accepted.read_exact(&mut [0]).await.unwrap();
        }
        assert!(runtime.now() - began < limit, "the first address has not failed yet");
    });
}

/// Otherwise, the client would notice it only after the idle timeout.
#[test]
fn restarted_server_resets_old_connections() {
    run(async |runtime| {
        let directory = tempfile::tempdir().unwrap();
        let net = || net(runtime, directory.path());
        // The second one represents the process after the restart.
        let mut servers = Vec::new();
        for _ in 0..2 {
            servers.push(net().listen("127.0.0.1:0").await.unwrap());
        }
        let address = |server: usize| servers[server].local_address().unwrap().parse().unwrap();
        let (first, second) = (address(0), address(1));
        let upstream = Arc::new(Mutex::new(first));
        let clients = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let proxy = clients.local_addr().unwrap().to_string();
        let responses = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        runtime.spawn(Box::pin(forward(clients, responses, Arc::clone(&upstream))));

        let client = net();
        let dialing = async {
            let mut stream = client.dial(&proxy).await.unwrap();
            stream.write_all(b"x").await.unwrap();
            stream
        };
        let (mut stream, accepted) = join(dialing, servers[0].accept()).await;
        let _accepted = accepted.unwrap();
        *upstream.lock().unwrap() = second;
        let (_stays_open, mut receiving) = (servers.pop().unwrap(), [0; 1]);
        stream.write_all(&[0; 1_000]).await.unwrap();
        let error = format!("{:?}", stream.read(&mut receiving).await.unwrap_err());
        assert!(error.contains("Reset"), "{error}");
    });
}
