//! One fixture for all suites that concern a [`Net`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use kontiki::runtime::{BoxFuture, Net, Runtime};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};
use tempfile::TempDir;

use super::{Fixture, NetFixture, Server, TestRuntime, TransportFixture, Violation, block_on};

/// The fixture of [`socket_tests!`](crate::socket_tests): your sockets, and the runtime that they
/// need.
///
/// The cases run on a [`TestRuntime`] with short timeouts, so they are fast and also pass on a busy
/// machine.
pub struct Sockets {
    runtime: TestRuntime,
    /// Contains the sockets, if their addresses are paths.
    directory: Option<TempDir>,
    paths: AtomicU64,
}

/// Creates a test for each requirement of a [`Net`], in the module `net`, and of the transport
/// that runs over it, in the module `transport`. Takes an expression that returns [`Sockets`].
///
/// ```
/// use kontiki::runtime::Smol;
/// use kontiki_conformance::Sockets;
///
/// # fn my_sockets() -> Smol { Smol::new() }
/// // In a test module, outside of functions.
/// kontiki_conformance::socket_tests!(Sockets::new(Smol::new(), my_sockets()));
/// ```
#[macro_export]
macro_rules! socket_tests {
    ($sockets:expr) => {
        #[cfg(test)]
        fn sockets_under_test() -> $crate::Sockets {
            $sockets
        }

        mod net {
            $crate::net_tests!(super::sockets_under_test());
        }

        mod transport {
            $crate::transport_tests!(super::sockets_under_test());
        }
    };
}

impl Sockets {
    /// Creates a fixture for sockets with addresses of the form `host:port`. The tests listen on
    /// `127.0.0.1:0`.
    ///
    /// With tokio, pass `Tokio::new(handle)` of a multi-threaded runtime that outlives the tests,
    /// for example one in a `static` [`LazyLock`](std::sync::LazyLock).
    pub fn new(runtime: impl Runtime, sockets: impl Net) -> Self {
        let runtime = TestRuntime::with_sockets(Arc::new(runtime), Arc::new(sockets));
        Self { runtime, directory: None, paths: AtomicU64::new(0) }
    }

    /// Uses paths in a temporary directory as addresses, as Unix sockets need them.
    ///
    /// # Panics
    ///
    /// Panics if the directory cannot be created.
    #[must_use]
    pub fn with_paths(self) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        Self { directory: Some(directory), ..self }
    }

    /// Returns a new path, or else the local address with this port.
    fn address(&self, port: u16) -> String {
        let Some(directory) = &self.directory else { return format!("127.0.0.1:{port}") };
        let name = self.paths.fetch_add(1, Ordering::Relaxed).to_string();
        directory.path().join(name).display().to_string()
    }
}

impl Fixture for Sockets {
    /// Runs the case as a task, because the sockets of tokio need the context of its runtime.
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        let (done, is_done) = futures::channel::oneshot::channel();
        self.runtime.spawn(Box::pin(async {
            case.await;
            let _ = done.send(());
        }));
        let ended = block_on(self.runtime.run(is_done))?;
        ended.map_err(|_| Violation::new("the task of the case has panicked"))
    }
}

impl NetFixture for Sockets {
    fn net(&self) -> Arc<dyn Net> {
        Arc::new(self.runtime.clone())
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(self.runtime.clone())
    }

    fn listen_address(&self) -> String {
        self.address(0)
    }
}

#[async_trait]
impl TransportFixture for Sockets {
    fn runtime(&self) -> Arc<dyn Runtime> {
        NetFixture::runtime(self)
    }

    async fn server(&self) -> Server {
        let config = TcpConfig {
            handshake_timeout: Duration::from_millis(500),
            stall_timeout: Duration::from_millis(500),
            snapshot_ack_timeout: Duration::from_secs(5),
            // The sockets under test may have any addresses.
            trust_network: true,
            ..TcpConfig::default()
        };
        let runtime = Arc::new(self.runtime.clone());
        let address = self.address(0);
        let transport = TcpTransport::bind(runtime.clone(), runtime, &address, config).await;
        let transport = transport.expect("the sockets can listen on a new address");
        Server { address: transport.local_address().to_owned(), transport }
    }

    fn unreachable_address(&self) -> String {
        // The discard port is below the range of ephemeral ports, and usually unused.
        self.address(9)
    }

    fn net(&self) -> Option<Arc<dyn Net>> {
        Some(NetFixture::net(self))
    }

    fn listen_address(&self) -> String {
        self.address(0)
    }
}

impl fmt::Debug for Sockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sockets").field("directory", &self.directory).finish_non_exhaustive()
    }
}
