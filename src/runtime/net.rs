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
/// `dial` and `listen` are sufficient. The other methods are the steps of `dial`, for a
/// [`Connector`](super::Connector), which limits the time of each step. Implement `lookup` and
/// `connect` if an address can be a name that stands for several others, and `handshake` if the
/// sockets encrypt the connections of other sockets. The [guide](crate::guide::runtimes) has more.
#[async_trait]
#[doc(alias("StreamLayer"))]
pub trait Net: Debug + Send + Sync + 'static {
    /// Connects to `address`. The connection must not delay small writes (`TCP_NODELAY`).
    async fn dial(&self, address: &str) -> io::Result<BoxStream>;

    /// Listens on `address`. Port 0 selects a free port.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;

    /// Returns the addresses for which `address` stands, the preferred one first.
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
    /// process is frozen. That holds for TCP, and lets a transport notice a
    /// [vanished machine](crate::guide::failover) early.
    ///
    /// The default implementation returns `false`. Sockets that forward `connect` should forward
    /// this call, too, unless clients share the port: a kernel with a full queue is silent.
    fn connects_to_kernel(&self) -> bool {
        false
    }

    /// Returns whether only the servers of the cluster can connect. Not part of the API.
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

/// Accepts connections. Dropping the listener frees the address.
#[async_trait]
pub trait Listener: Send {
    /// Waits for a connection. Returns it with the address of the peer.
    ///
    /// An error affects only one connection. The caller may call `accept` again.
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

/// A connection that transfers bytes in order. `poll_close` closes the writing direction. Dropping
/// the stream closes both.
///
/// A stream may buffer a limited amount of written data until `poll_flush` or `poll_close`. kontiki
/// flushes all data that the peer must receive.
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

/// Converts a connection of another library.
///
/// The connection's `poll_close` must close the writing direction, so that the peer reads the end
/// of the stream. The sockets of smol do that. **The `TcpStream` and `UnixStream` of async-std only
/// flush**, so the peer would wait for the end until a timeout. Wrap such a socket in a type whose
/// `poll_close` calls `shutdown(Shutdown::Write)`, and treats the error `NotConnected` as success.
/// kontiki's own adapter for async-std already does this for TCP.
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
