//! Performs the handshake of a shared secret, and explains why it has failed.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use futures::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use futures_rustls::{TlsAcceptor, TlsConnector};
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, ClientConfig, Error, ServerConfig};

use crate::runtime::{Adapted, BoxFuture, BoxStream, Listener, StreamAdapter};
use crate::tls::stream::{Open, Socket, TlsStream};

/// The settings for both sides of the handshake.
pub(in crate::tls) struct SecretConfigs {
    pub(super) dial: Arc<ClientConfig>,
    pub(super) accept: Arc<ServerConfig>,
}

impl SecretConfigs {
    /// Performs the client side of the handshake.
    pub(in crate::tls) async fn encrypt(&self, stream: BoxStream) -> io::Result<BoxStream> {
        // The verifier ignores this name, and it is not sent.
        let name = ServerName::try_from("peer").expect("this is a valid name");
        let connector = TlsConnector::from(Arc::clone(&self.dial));
        finish(connector.connect(name, Socket::new(stream)).into_fallible().await).await
    }

    /// Returns a listener that performs the server side of the handshake.
    pub(in crate::tls) fn wrap_listener(&self, listener: Box<dyn Listener>) -> Box<dyn Listener> {
        Box::new(SecretListener { listener, acceptor: Arc::clone(&self.accept).into() })
    }
}

struct SecretListener {
    listener: Box<dyn Listener>,
    acceptor: TlsAcceptor,
}

#[async_trait]
impl Listener for SecretListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        self.listener.accept().await
    }

    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        let inner_handshake = self.listener.handshake(stream);
        let acceptor = self.acceptor.clone();
        Box::pin(async move {
            let socket = Socket::new(inner_handshake.await?);
            finish(acceptor.accept(socket).into_fallible().await).await
        })
    }

    fn local_address(&self) -> io::Result<String> {
        self.listener.local_address()
    }

    fn closed(&self) -> BoxFuture<'static> {
        self.listener.closed()
    }
}

/// Returns the connection of a successful handshake, or the cause of its failure.
async fn finish(
    handshake: Result<impl Into<Open>, (io::Error, Adapted<Socket>)>,
) -> io::Result<BoxStream> {
    let (error, mut socket) = match handshake {
        Ok(stream) => {
            let stream = TlsStream::boxed(stream.into(), None)?;
            return Ok(Box::new(Adapted(SecretStream(stream))));
        }
        Err(failure) => failure,
    };

    // Send the alert that tells the peer the cause. The peer may already be gone.
    let _ = socket.flush().await;
    Err(explain(error, "the peer does not use a secret, but this server does"))
}

/// A connection after its handshake. In TLS 1.3, a client learns only with its first read that the
/// server has rejected its key.
struct SecretStream(BoxStream);

impl StreamAdapter for SecretStream {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)> {
        Pin::new(&mut self.0)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.connection().poll_read(cx, into).map_err(|error| explain(error, CHANGED))
    }

    fn set_max_unacknowledged(&self, limit: Duration) {
        self.0.set_max_unacknowledged(limit);
    }
}

/// Replaces an error of TLS by its cause in the terms of an operator, which is `otherwise` for a
/// violation of the protocol. Transports warn of the kind `PermissionDenied`.
fn explain(error: io::Error, otherwise: &'static str) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else {
        return error;
    };

    let reason = match cause {
        Error::InvalidCertificate(_) => "the peer has another secret",
        Error::AlertReceived(AlertDescription::AccessDenied) => {
            "the peer does not accept the secret of this server"
        }
        Error::DecryptError | Error::AlertReceived(AlertDescription::BadRecordMac) => CHANGED,
        _ => otherwise,
    };
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

const CHANGED: &str = "the data of the connection was changed or replayed";
