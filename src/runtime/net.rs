//! Stream sockets.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use futures::io::{AsyncRead, AsyncWrite};

use super::BoxFuture;

/// Connects and listens with the stream sockets of a runtime.
///
/// The implementation defines the address format. The implementations in this crate use `host:port`
/// and resolve host names.
///
/// # Implementing
///
/// Implement `dial`, `listen` and a [`Listener`]. Their connections must follow the rules of
/// [`Stream`]; [`boxed_stream`] converts those of other libraries. The
/// [guide](crate::guide::transports) implements and tests a `Net` for Unix sockets.
///
/// The other methods are the steps of `dial`, for a [`Connector`](super::Connector), which limits
/// the time of each step:
///
/// - Implement `lookup` and `connect` if an address can be a name that stands for several others.
///   The connector then tries these addresses with a short delay between them. Without the two
///   methods, the lookup counts towards the timeout of the attempt.
/// - Implement `handshake` if the sockets layer a protocol such as TLS over other sockets. Such
///   sockets pass `lookup` and `connect` on to the inner ones, call the inner `handshake` first,
///   and then perform their own. Their `dial` does the same in one step.
///
/// # Unix sockets
///
/// - An address is a path of at most about 100 bytes, so the `listen_address` of a test fixture
///   must return a new path each time.
/// - The system's `connect` blocks while the backlog of the listener is full. A non-blocking
///   `connect` fails in this case, and no event reports when to retry. Call it where blocking is
///   allowed.
/// - The file of a socket remains after its listener is closed. If you remove the file when the
///   listener is dropped, do so before you close the socket. Later, the file may belong to another
///   listener.
/// - There is no Nagle's algorithm to disable, and no keep-alive.
#[async_trait]
#[doc(alias("StreamLayer"))]
pub trait Net: Debug + Send + Sync + 'static {
    /// Connects to `address`. The connection must not delay small writes (`TCP_NODELAY`).
    ///
    /// Must fail with [`io::ErrorKind::ConnectionRefused`] if there is no listener at the address.
    async fn dial(&self, address: &str) -> io::Result<BoxStream>;

    /// Listens on `address`. Port 0 selects a free port.
    ///
    /// Must fail with [`io::ErrorKind::AddrInUse`] if the address is in use.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;

    /// Returns the addresses for which `address` stands, the preferred one first. For `host:port`,
    /// call [`lookup_host`](super::lookup_host).
    ///
    /// The default implementation returns only `address`.
    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        Ok(vec![address.to_owned()])
    }

    /// Connects to one of the addresses that [`lookup`](Self::lookup) has returned, without the
    /// handshake.
    ///
    /// The default implementation calls [`dial`](Self::dial).
    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.dial(address).await
    }

    /// Performs the handshake of these sockets on a new connection, for example of TLS. `address`
    /// is the one that was passed to [`lookup`](Self::lookup), so it contains the name of the
    /// server.
    ///
    /// The default implementation returns `stream`.
    async fn handshake(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        let _ = address;
        Ok(stream)
    }

    /// Returns whether the kernel of the peer completes [`connect`](Self::connect), even while its
    /// process is frozen. That holds for TCP, and lets a transport
    /// [notice early](crate::guide::failover) that a machine has lost power or its network.
    ///
    /// The default implementation returns `false`. Sockets that forward `connect` should forward
    /// this call, too, unless clients share the port: a kernel with a full queue does not respond.
    fn connects_to_kernel(&self) -> bool {
        false
    }

    /// Returns whether only the servers of the cluster can connect and read. Not part of the API.
    #[doc(hidden)]
    fn authenticates_peers(&self) -> bool {
        false
    }

    /// Returns whether every address must have the form `host:port`. Not part of the API.
    #[doc(hidden)]
    fn needs_host_and_port(&self) -> bool {
        false
    }
}

/// Passes every call to the shared sockets.
#[async_trait]
impl<N: Net + ?Sized> Net for Arc<N> {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        (**self).dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        (**self).listen(address).await
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        (**self).lookup(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        (**self).connect(address).await
    }

    async fn handshake(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        (**self).handshake(address, stream).await
    }

    fn connects_to_kernel(&self) -> bool {
        (**self).connects_to_kernel()
    }

    fn authenticates_peers(&self) -> bool {
        (**self).authenticates_peers()
    }

    fn needs_host_and_port(&self) -> bool {
        (**self).needs_host_and_port()
    }
}

/// Accepts connections. Dropping the listener must free the address, even while an `accept` is
/// pending.
#[async_trait]
pub trait Listener: Send {
    /// Waits for a connection. Returns it with the address of the peer, or with any text if the
    /// peer has no address.
    ///
    /// An error affects only one connection. The caller may call `accept` again. Dropping the
    /// future must not lose a connection.
    ///
    /// This method must not wait for data from the peer, because one silent peer would then block
    /// all others. Use [`handshake`](Self::handshake) for that.
    async fn accept(&mut self) -> io::Result<(BoxStream, String)>;

    /// Performs the handshake of these sockets on a connection that [`accept`](Self::accept) has
    /// returned, for example the upgrade to a WebSocket.
    ///
    /// The caller runs the future in the task of the connection, with a timeout, and counts the
    /// connection for its limits. A listener that wraps another one must call its `handshake`
    /// first. The default implementation returns `stream`.
    ///
    /// In the TCP transport, the timeout is `handshake_timeout`, and the limits are those for
    /// unidentified connections.
    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        Box::pin(std::future::ready(Ok(stream)))
    }

    /// Returns the address to which others can connect, with the actual port.
    fn local_address(&self) -> io::Result<String>;

    /// Returns a future that completes when the address is free, if dropping the listener does not
    /// free it at once. Not part of the API.
    #[doc(hidden)]
    fn closed(&self) -> BoxFuture<'static> {
        Box::pin(std::future::ready(()))
    }
}

/// A connection that transfers bytes in order, or fails.
///
/// # Implementing
///
/// - A stream may buffer a limited amount of written data until `poll_flush` or `poll_close`.
///   kontiki flushes all data that the peer must receive. Flushed data must be sent immediately, so
///   disable Nagle's algorithm.
/// - Enable keep-alive, so that the system detects peers that have become unreachable.
/// - A writer must wait if the peer does not read. Two tasks can use the two directions, so each
///   direction needs its own waker.
/// - `poll_close` must close only the writing direction, so that the peer can read the remaining
///   data and continue to write. Dropping the stream closes both directions.
/// - `poll_close` can be called twice, even after the peer has closed the connection. If the
///   socket's `shutdown` then returns `NotConnected`, return `Ok`.
/// - Implement `poll_write_vectored` if your sockets support it. Otherwise, each part of a message
///   is sent in a packet of its own, which is also the case with `tokio_util::compat`.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the name that the peer has proved, for example with a certificate. It is known after
    /// the first read.
    ///
    /// The default implementation returns `None`, for connections without authentication.
    fn peer_name(&self) -> Option<&str> {
        None
    }

    /// Closes the connection if the peer acknowledges no data for this time. Without such a limit,
    /// a connection can stay unusable for a minute after a network failure has ended.
    ///
    /// Also limits the time for which the peer may stop reading while data is pending. The default
    /// implementation does nothing, because not all systems have this limit.
    fn set_max_unacknowledged(&self, limit: Duration) {
        let _ = limit;
    }
}

/// Converts a connection of another library, which must follow the rules of [`Stream`]. For a
/// connection of tokio, apply `tokio_util::compat` first.
///
/// The connection's `poll_close` must close the writing direction, so that the peer reads the end
/// of the stream. The sockets of smol do that. **The `TcpStream` and `UnixStream` of async-std only
/// flush**, so the peer would wait for the end until a timeout. In both `dial` and `accept`, wrap
/// such a socket in a type whose `poll_close` calls `shutdown(Shutdown::Write)`, as
/// `examples/tutorial/tests/transports/closing.rs` in kontiki's repository does. kontiki's own
/// adapter for async-std already does this for TCP.
///
/// ```
/// use kontiki::runtime::{BoxStream, boxed_stream};
/// use smol::net::TcpStream;
///
/// async fn connect(address: &str) -> std::io::Result<BoxStream> {
///     Ok(boxed_stream(TcpStream::connect(address).await?))
/// }
/// ```
pub fn boxed_stream(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> BoxStream {
    Box::new(Adapted(Unnamed(stream)))
}

/// A connection whose peer has no proven name.
struct Unnamed<S>(S);

impl<S: AsyncRead + AsyncWrite + Send + Unpin> StreamAdapter for Unnamed<S> {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)> {
        Pin::new(&mut self.0)
    }
}

/// Wraps a connection. An implementation overrides the methods in which its [`Stream`] differs.
pub(crate) trait StreamAdapter: Send + Unpin {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)>;

    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.connection().poll_read(cx, into)
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection().poll_close(cx)
    }

    fn peer_name(&self) -> Option<&str> {
        None
    }

    fn set_max_unacknowledged(&self, _: Duration) {}
}

/// The stream of an adapter.
pub(crate) struct Adapted<A>(pub(crate) A);

impl<A: StreamAdapter> Stream for Adapted<A> {
    fn peer_name(&self) -> Option<&str> {
        self.0.peer_name()
    }

    fn set_max_unacknowledged(&self, limit: Duration) {
        self.0.set_max_unacknowledged(limit);
    }
}

impl<A: StreamAdapter> AsyncRead for Adapted<A> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_read(cx, into)
    }
}

impl<A: StreamAdapter> AsyncWrite for Adapted<A> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.connection().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.connection().poll_write_vectored(cx, parts)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.connection().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_close(cx)
    }
}

/// A connection that has failed before it could be used. Every operation returns the error.
///
/// A [`Listener`] returns it instead of an error if it knows the address of the peer, for example
/// after a failed TLS handshake. Its caller can then count and log the failure for this address.
#[derive(Debug)]
pub struct FailedStream {
    kind: io::ErrorKind,
    reason: String,
}

impl FailedStream {
    /// Creates a connection that returns `error`.
    #[must_use]
    pub fn new(error: &io::Error) -> Self {
        Self { kind: error.kind(), reason: error.to_string() }
    }

    fn error<T>(&self) -> Poll<io::Result<T>> {
        Poll::Ready(Err(io::Error::new(self.kind, self.reason.clone())))
    }
}

impl Stream for FailedStream {}

impl AsyncRead for FailedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.error()
    }
}

impl AsyncWrite for FailedStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        self.error()
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.error()
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.error()
    }
}

/// A boxed connection.
pub type BoxStream = Box<dyn Stream>;

/// A source of bytes, such as a file, a connection or memory.
pub type ByteReader = Pin<Box<dyn AsyncRead + Send>>;
