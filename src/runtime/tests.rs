//! Tests of the runtime adapters that the conformance suites do not cover. `tests/conformance` runs
//! those suites.

#![cfg(any(
    feature = "runtime-async-std",
    feature = "runtime-sim",
    feature = "runtime-smol",
    feature = "runtime-tokio"
))]

use super::{Net, Runtime};

/// The adapters in this crate use `host:port` addresses.
async fn address_without_port_is_rejected(net: &dyn Net) {
    assert!(net.listen("127.0.0.1").await.is_err());
    assert!(net.dial("127.0.0.1").await.is_err());
}

/// The future must complete, which the trait does not guarantee.
#[cfg(any(feature = "runtime-async-std", feature = "runtime-smol", feature = "runtime-tokio"))]
#[expect(clippy::panic, reason = "the test needs a panic")]
async fn panic_in_blocking_work_completes_its_future(runtime: &dyn Runtime) {
    runtime.spawn_blocking(Box::new(|| panic!("on purpose"))).await;
}

/// The parts of a message share one system call and one packet.
#[cfg(any(feature = "runtime-async-std", feature = "runtime-smol", feature = "runtime-tokio"))]
async fn vectored_write_takes_all_parts(net: &dyn Net) {
    let listener = net.listen("127.0.0.1:0").await.unwrap();
    let mut stream = net.dial(&listener.local_address().unwrap()).await.unwrap();
    let parts = [b"head", b"body"].map(|part| std::io::IoSlice::new(part));
    let written = futures::io::AsyncWriteExt::write_vectored(&mut stream, &parts).await;
    assert_eq!(written.unwrap(), 8);
}

/// An address whose first connection attempts get no response, as if packets were lost.
#[cfg(all(
    target_os = "linux",
    any(feature = "runtime-async-std", feature = "runtime-smol", feature = "runtime-tokio")
))]
mod names {
    use std::future::ready;
    use std::io;
    use std::net::{SocketAddr, TcpStream};
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use socket2::{Domain, Socket, Type};

    use crate::runtime::{BoxStream, Connector, Listener, Net, Runtime};

    /// Returns a listener whose queue is full. Linux drops further requests to connect.
    fn full_listener() -> (String, (Socket, TcpStream)) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        socket.listen(0).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let first = TcpStream::connect(address).unwrap();
        (address.to_string(), (socket, first))
    }

    /// Sockets for which each name has these addresses.
    #[derive(Debug)]
    struct Named<N>(N, Vec<String>);

    #[async_trait]
    impl<N: Net> Net for Named<N> {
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

    pub(super) async fn address_without_response_is_skipped<N: Net + Runtime + Clone>(adapter: &N) {
        let (silent, _open) = full_listener();
        let mut listener = adapter.listen("127.0.0.1:0").await.unwrap();
        let addresses = vec![silent, listener.local_address().unwrap()];
        let net = Arc::new(Named(adapter.clone(), addresses));
        let connector = Connector::new(Arc::new(adapter.clone()), net);
        let limit = Duration::from_secs(100);
        let began = adapter.now();
        connector.connect("db-1:1", limit, |stream| ready(Ok(stream))).await.unwrap();
        assert!(adapter.now() - began < limit, "the first address has not failed yet");
        listener.accept().await.unwrap();
    }
}

#[cfg(feature = "runtime-smol")]
#[test]
fn on_smol() {
    let adapter = super::Smol::new();
    #[cfg(target_os = "linux")]
    smol::block_on(names::address_without_response_is_skipped(&adapter));
    smol::block_on(address_without_port_is_rejected(&adapter));
    smol::block_on(vectored_write_takes_all_parts(&adapter));
    smol::block_on(panic_in_blocking_work_completes_its_future(&adapter));
}

#[cfg(feature = "runtime-async-std")]
#[test]
fn on_async_std() {
    let adapter = super::AsyncStd::new();
    #[cfg(target_os = "linux")]
    async_std::task::block_on(names::address_without_response_is_skipped(&adapter));
    async_std::task::block_on(address_without_port_is_rejected(&adapter));
    async_std::task::block_on(vectored_write_takes_all_parts(&adapter));
    async_std::task::block_on(panic_in_blocking_work_completes_its_future(&adapter));
}

#[cfg(feature = "runtime-tokio")]
#[test]
fn on_tokio() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let adapter = super::Tokio::new(runtime.handle().clone());
    #[cfg(target_os = "linux")]
    runtime.block_on(names::address_without_response_is_skipped(&adapter));
    runtime.block_on(address_without_port_is_rejected(&adapter));
    runtime.block_on(vectored_write_takes_all_parts(&adapter));
    runtime.block_on(panic_in_blocking_work_completes_its_future(&adapter));
}

#[cfg(feature = "runtime-sim")]
#[test]
fn on_sim() {
    let sim = super::sim::Sim::new(1);
    let process = sim.process(1);
    let minute = std::time::Duration::from_secs(60);
    let case = async move { address_without_port_is_rejected(&*process).await };
    sim.run_until(minute, case).unwrap();
}

/// Machines that start from the same memory image have the same seed of `fastrand`.
#[cfg(feature = "runtime-smol")]
#[test]
fn random_numbers_do_not_depend_on_a_global_seed() {
    let numbers = [(); 2].map(|()| {
        fastrand::seed(1);
        super::Smol::new().random()
    });
    assert_ne!(numbers[0], numbers[1]);
}
