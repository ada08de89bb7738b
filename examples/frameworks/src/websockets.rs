//! Connects servers through WebSockets. The guide about transports contains the same code.

use std::future::ready;
use std::io;

use async_tungstenite::{WebSocketStream, accept_async, client_async};
use futures::TryStreamExt as _;
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Smol};
use kontiki_transport_tcp::message_stream;

/// WebSockets over the TCP sockets of smol.
#[derive(Debug, Default)]
pub struct WebSockets(Smol);

#[async_trait::async_trait]
impl Net for WebSockets {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let upgraded = client_async(format!("ws://{address}/"), self.0.dial(address).await?);
        Ok(as_bytes(upgraded.await.map_err(io::Error::other)?.0))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Upgrading(self.0.listen(address).await?)))
    }
}

struct Upgrading(Box<dyn Listener>);

#[async_trait::async_trait]
impl Listener for Upgrading {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        self.0.accept().await
    }

    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        Box::pin(async { accept_async(stream).await.map(as_bytes).map_err(io::Error::other) })
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }
}

fn as_bytes(socket: WebSocketStream<BoxStream>) -> BoxStream {
    message_stream(socket.try_filter(|message| ready(message.is_binary())))
}

#[cfg(test)]
mod tests {
    use kontiki_conformance::Sockets;

    use super::*;

    kontiki_conformance::socket_tests!(Sockets::new(Smol::new(), WebSockets::default()));
}
