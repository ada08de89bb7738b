//! `shutdown` returns only when the peer port is free.

use std::io;
use std::net::{TcpListener, UdpSocket};

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::Node;
use kontiki::host::Host;
use kontiki::runtime::Smol;
use kontiki::transport::Bind;
use kontiki_transport_messages::{Carrier, Messages};
use kontiki_transport_quic::Quic;
use kontiki_transport_tcp::Tcp;

use super::{SECRET, journals};
use crate::machines::LIMIT;
use crate::sockets::certificate;

/// Shuts down two servers with open connections, and binds each address at once.
fn check<T: Bind>(transport: impl Fn(u64) -> T, bind: fn(&str) -> io::Result<()>) {
    smol::block_on(async {
        for _ in 0..ROUNDS {
            let builder = |n| Node::builder(Smol::new(), ()).in_memory().transport(transport(n));
            let first = builder(1).single_server().start().await.unwrap();
            let second = builder(2).cluster([first.raft().address()]).start().await.unwrap();
            second.ready(LIMIT).await.unwrap();

            for node in [second, first] {
                let address = node.raft().address().to_owned();
                node.clone().shutdown().await.unwrap();
                bind(&address).unwrap();
            }
        }
    });
}

#[test]
fn tcp_port_is_free() {
    check(|_| Tcp::listen(ANY).secret(SECRET), |address| TcpListener::bind(address).map(drop));
}

#[test]
fn quic_port_is_free() {
    let quic = |n| Quic::listen(ANY, certificate(&format!("server-{n}")));
    check(quic, |address| UdpSocket::bind(address).map(drop));
}

#[test]
fn socket_of_a_message_carrier_is_free() {
    let messages = |_| {
        let socket = UdpSocket::bind(ANY).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        Messages::new(Datagrams(socket.try_into().unwrap()), address).secret(SECRET)
    };
    check(messages, |address| UdpSocket::bind(address).map(drop));
}

struct Datagrams(smol::net::UdpSocket);

#[async_trait]
impl Carrier for Datagrams {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        self.0.send_to(&message, address).await.map(drop)
    }

    async fn receive(&self) -> io::Result<Bytes> {
        let mut buffer = vec![0; 1 << 16];
        let len = self.0.recv(&mut buffer).await?;
        Ok(Bytes::copy_from_slice(&buffer[..len]))
    }
}

#[test]
fn port_of_a_host_is_free() {
    smol::block_on(async {
        for _ in 0..ROUNDS {
            let builder = Host::builder(Smol::new()).in_memory().transport(Tcp::listen(ANY));
            let host = builder.kind(journals()).single_server().start().await.unwrap();
            let address = host.raft().address().to_owned();
            host.shutdown().await.unwrap();
            TcpListener::bind(address).unwrap();
        }
    });
}

const ANY: &str = "127.0.0.1:0";
const ROUNDS: usize = if cfg!(feature = "slow-tests") { 20 } else { 3 };
