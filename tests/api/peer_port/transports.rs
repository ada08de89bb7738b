//! Runs the tests of a shared secret with TCP, with the sockets of an application, and with
//! messages.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use futures::lock::Mutex;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{BoxFuture, Listener, Net as _};
use kontiki::transport::Bind;
use kontiki_transport_messages::{Carrier, Messages};
use kontiki_transport_tcp::Tcp;

use crate::like_real::LikeReal;
use crate::secrets::Settings;

#[cfg(feature = "slow-tests")]
mod tcp {
    crate::secrets::secret_tests!(super::open_tcp);
}

#[cfg(feature = "slow-tests")]
mod streams {
    crate::secrets::secret_tests!(super::open_streams);
}

#[cfg(feature = "slow-tests")]
mod messages {
    crate::secrets::secret_tests!(super::open_messages);
}

fn open_tcp(settings: Settings) -> BoxFuture<'static, Box<dyn Bind>> {
    Box::pin(async move { Box::new(tcp(&settings)) as _ })
}

fn open_streams(settings: Settings) -> BoxFuture<'static, Box<dyn Bind>> {
    Box::pin(async move { Box::new(tcp(&settings).over(LikeReal::new(settings.process))) as _ })
}

fn tcp(settings: &Settings) -> Tcp {
    let tcp = Tcp::listen(&settings.listen).advertise(&settings.advertise);
    match &settings.secret {
        Some(secret) => tcp.secret(secret),
        None => tcp,
    }
}

fn open_messages(settings: Settings) -> BoxFuture<'static, Box<dyn Bind>> {
    Box::pin(async move {
        let carrier = Parcels::listen(settings.process, &settings.listen).await;
        let mut messages = Messages::new(carrier, settings.advertise);
        if let Some(secret) = settings.secret {
            messages = messages.secret(secret);
        }
        Box::new(messages) as _
    })
}

/// Sends each message on a connection of its own, so that a relay of connections can carry it.
pub(super) struct Parcels {
    process: Arc<SimProcess>,
    listener: Mutex<Box<dyn Listener>>,
}

impl Parcels {
    pub(super) async fn listen(process: Arc<SimProcess>, address: &str) -> Self {
        let listener = Mutex::new(process.listen(address).await.unwrap());
        Self { process, listener }
    }
}

#[async_trait]
impl Carrier for Parcels {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        let mut stream = self.process.dial(address).await?;
        stream.write_all(&message).await?;
        stream.close().await?;
        // Wait for the receiver, so that the next message does not overtake this one.
        stream.read(&mut [0]).await.map(drop)
    }

    async fn receive(&self) -> io::Result<Bytes> {
        let (mut stream, _) = self.listener.lock().await.accept().await?;
        let mut message = Vec::new();
        stream.read_to_end(&mut message).await?;
        Ok(message.into())
    }
}
