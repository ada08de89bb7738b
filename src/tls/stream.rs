//! An encrypted connection.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::io::{AsyncRead, AsyncWrite};

use super::Tls;
use crate::runtime::{Adapted, BoxStream, StreamAdapter};

pub(super) type Open = futures_rustls::TlsStream<Adapted<Socket>>;

/// A connection after its handshake.
pub(super) struct TlsStream {
    stream: Open,
    /// The name in the certificate of the peer.
    peer: Option<String>,
}

impl TlsStream {
    /// Wraps a connection after its handshake. With `tls`, the peer must be a server of that
    /// cluster. HTTPS connections pass `None`.
    pub(super) fn boxed(mut stream: Open, tls: Option<&Tls>) -> io::Result<BoxStream> {
        let (Adapted(socket), _) = stream.get_mut();
        socket.is_in_handshake = false;

        let Some(tls) = tls else {
            return Ok(Box::new(Adapted(Self { stream, peer: None })));
        };

        let (_, session) = stream.get_ref();
        let certificates = session.peer_certificates().unwrap_or_default();
        let peer = certificates.first().and_then(|end_entity| tls.name_in(end_entity));
        if peer.is_none() {
            // The authority may also issue certificates for others than the servers.
            let reason = "the certificate of the peer has no name of this cluster";
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        Ok(Box::new(Adapted(Self { stream, peer })))
    }
}

impl StreamAdapter for TlsStream {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)> {
        Pin::new(&mut self.stream)
    }

    fn peer_name(&self) -> Option<&str> {
        self.peer.as_deref()
    }

    fn set_max_unacknowledged(&self, limit: Duration) {
        let (Adapted(socket), _) = self.stream.get_ref();
        socket.stream.set_max_unacknowledged(limit);
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        match ready!(self.connection().poll_read(cx, into)) {
            // The peer has dropped the connection without a message. The users of a `Stream`
            // recognize incomplete data themselves.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Poll::Ready(Ok(0)),
            read => Poll::Ready(read),
        }
    }
}

/// The connection below TLS.
pub(super) struct Socket {
    stream: BoxStream,
    is_in_handshake: bool,
}

impl Socket {
    pub(super) fn new(stream: BoxStream) -> Adapted<Self> {
        Adapted(Self { stream, is_in_handshake: true })
    }
}

impl StreamAdapter for Socket {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)> {
        Pin::new(&mut self.stream)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        // The handshake of futures-rustls polls each flush only once, and then waits for the
        // response. If a flush takes longer, as with a message broker, both sides would wait.
        if self.is_in_handshake {
            ready!(self.connection().poll_flush(cx))?;
        }
        self.connection().poll_read(cx, into)
    }
}
