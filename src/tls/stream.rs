//! An encrypted connection.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::io::{AsyncRead, AsyncWrite};

use super::Tls;
use crate::runtime::{Adapted, BoxStream, StreamAdapter};

pub(super) type Open = futures_rustls::TlsStream<BoxStream>;

/// A connection after its handshake.
pub(super) struct TlsStream {
    stream: Open,
    /// The name in the certificate of the peer.
    peer: Option<String>,
}

impl TlsStream {
    /// Wraps a connection after its handshake. With `tls`, the peer must be a server of that
    /// cluster. HTTPS connections pass `None`.
    pub(super) fn boxed(stream: Open, tls: Option<&Tls>) -> io::Result<BoxStream> {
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
        self.stream.get_ref().0.set_max_unacknowledged(limit);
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
