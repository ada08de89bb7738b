//! The transports of `docs/guide/transports.md`, with the tests that the page shows.

#![cfg(unix)]

mod closing;
mod udp;
#[path = "../../../custom_transport/unix_sockets.rs"]
mod unix_sockets;

#[cfg(test)]
mod unix_tests {
    use kontiki::runtime::Smol;
    use kontiki_conformance::Sockets;

    use crate::unix_sockets::UnixSockets;

    kontiki_conformance::socket_tests!(Sockets::new(Smol::new(), UnixSockets).with_paths());
}

#[cfg(test)]
mod udp_tests {
    use std::{net::UdpSocket, sync::Arc, time::Duration};

    use kontiki::runtime::{BoxFuture, Runtime, Smol};
    use kontiki::transport::Bind as _;
    use kontiki_conformance::{Fixture, Server, TestRuntime, TransportFixture, Violation};
    use kontiki_transport_messages::TcpConfig;

    struct Network {
        runtime: TestRuntime,
        /// Stands for a server that never responds.
        silent: UdpSocket,
    }

    impl Fixture for Network {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            kontiki_conformance::block_on(self.runtime.run(case))
        }
    }

    #[async_trait::async_trait]
    impl TransportFixture for Network {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(self.runtime.clone())
        }

        async fn server(&self) -> Server {
            // Some tests wait for these timeouts, so keep them short.
            let config = TcpConfig {
                handshake_timeout: Duration::from_millis(500),
                stall_timeout: Duration::from_millis(500),
                snapshot_ack_timeout: Duration::from_secs(5),
                ..TcpConfig::default()
            };
            let transport = crate::udp::transport("127.0.0.1:0").await.unwrap();
            let transport = Box::new(transport.config(config));
            let sockets = Arc::new(self.runtime.clone());
            let bound = transport.bind(self.runtime(), sockets).await.unwrap();
            Server { transport: bound.transport, address: bound.address }
        }

        fn unreachable_address(&self) -> String {
            self.silent.local_addr().unwrap().to_string()
        }
    }

    kontiki_conformance::carrier_tests!(Network {
        runtime: TestRuntime::new(Smol::new()),
        silent: UdpSocket::bind("127.0.0.1:0").unwrap(),
    });
}

#[test]
fn peer_of_a_closed_stream_reads_the_end() -> std::io::Result<()> {
    use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};

    async_std::task::block_on(async {
        let (stream, mut peer) = async_std::os::unix::net::UnixStream::pair()?;
        let mut stream = kontiki::runtime::boxed_stream(closing::Closing(stream));
        stream.write_all(b"last words").await?;
        stream.close().await?;

        let mut received = String::new();
        peer.read_to_string(&mut received).await?;
        assert_eq!(received, "last words");
        Ok(())
    })
}
