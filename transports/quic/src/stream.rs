//! A stream in a QUIC connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::Stream;
use kontiki::tls::Tls;
use quinn::rustls::pki_types::CertificateDer;
use quinn::{Connection, RecvStream, SendStream};

/// A connection after its handshake.
pub(crate) struct Link {
    pub(crate) connection: Connection,
    /// The name in the certificate of the peer.
    peer: String,
}

impl Link {
    pub(crate) fn new(connection: Connection, tls: &Tls) -> io::Result<Self> {
        let identity = connection.peer_identity();
        let certificates = identity.and_then(|any| any.downcast::<Vec<CertificateDer<'_>>>().ok());
        let leaf = certificates.as_ref().and_then(|certificates| certificates.first());

        match leaf.and_then(|leaf| tls.name_in(leaf)) {
            Some(peer) => Ok(Self { connection, peer }),
            None => {
                // The authority may also issue certificates for others than the servers.
                let reason = "the certificate of the peer has no name of this cluster";
                Err(io::Error::new(io::ErrorKind::InvalidData, reason))
            }
        }
    }
}

pub(crate) struct QuicStream {
    pub(crate) send: SendStream,
    pub(crate) receive: RecvStream,
    /// The connection is closed when its last stream is dropped.
    pub(crate) link: Arc<Link>,
}

impl Stream for QuicStream {
    fn peer_name(&self) -> Option<&str> {
        Some(&self.link.peer)
    }
}

impl AsyncRead for QuicStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        AsyncRead::poll_read(Pin::new(&mut self.receive), cx, into)
    }
}

impl AsyncWrite for QuicStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.send), cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.send), cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_close(Pin::new(&mut self.send), cx)
    }
}
