use std::io;

use bytes::Bytes;
use kontiki_transport_messages::{Carrier, Messages};
use smol::net::UdpSocket;

struct Udp(UdpSocket);

#[async_trait::async_trait]
impl Carrier for Udp {
    async fn send(&self, address: &str, message: Bytes) -> io::Result<()> {
        self.0.send_to(&message, address).await?;
        Ok(())
    }

    async fn receive(&self) -> io::Result<Bytes> {
        let mut message = vec![0; 65_535];
        let (len, _) = self.0.recv_from(&mut message).await?;
        message.truncate(len);
        Ok(message.into())
    }
}

pub async fn transport(address: &str) -> io::Result<Messages> {
    let socket = UdpSocket::bind(address).await?;
    let address = socket.local_addr()?.to_string();
    // A small window keeps the receiver's socket buffer from overflowing.
    Ok(Messages::new(Udp(socket), address).window_bytes(32 << 10))
}
