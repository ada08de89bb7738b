//! Connects servers through WebSockets.

use std::future::ready;
use std::io;
use std::time::Duration;

use async_tungstenite::tungstenite::protocol::WebSocketConfig;
use async_tungstenite::{WebSocketStream, accept_async_with_config, client_async_with_config};
use futures::TryStreamExt as _;
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Smol};
use kontiki_transport_tcp::message_stream;

/// WebSockets over the TCP sockets of smol.
#[derive(Debug, Default)]
pub struct WebSockets(Smol);

#[async_trait::async_trait]
impl Net for WebSockets {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let socket = self.0.dial(address).await?;
        socket.set_max_unacknowledged(Duration::from_secs(10));
        let upgraded = client_async_with_config(format!("ws://{address}/"), socket, limits());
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
        let inner = self.0.handshake(stream);
        Box::pin(async {
            let upgraded = accept_async_with_config(inner.await?, limits()).await;
            upgraded.map(as_bytes).map_err(io::Error::other)
        })
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }
}

/// By default, each unknown client could occupy 64 MiB of memory.
fn limits() -> Option<WebSocketConfig> {
    Some(WebSocketConfig::default().max_message_size(Some(64 << 10)).max_frame_size(Some(64 << 10)))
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
