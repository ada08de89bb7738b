//! The transport of a whole machine, below those of its groups.

use std::sync::Arc;

use async_trait::async_trait;
use kontiki::runtime::ByteReader;
use kontiki::transport::{Inbox, Message, Peer, Transport, TransportError, TransportStats};
use kontiki::{GroupId, NodeId};

use crate::wire::Links;

/// Records the inbox of a machine, so that it can receive evidence about other servers.
pub(super) struct MachineTransport {
    pub(super) inner: Arc<dyn Transport>,
    pub(super) links: Arc<Links>,
    pub(super) server: u64,
    /// Whether it loses the messages of interrupted links. Only hosts without simulated connections
    /// need this.
    pub(super) is_lossy: bool,
}

impl MachineTransport {
    fn is_cut(&self, peer: &Peer) -> bool {
        if !self.is_lossy {
            return false;
        }
        let receiver = self.links.directory.machine_at(&peer.address);
        receiver.is_some_and(|receiver| self.links.is_cut(self.server, receiver))
    }
}

#[async_trait]
impl Transport for MachineTransport {
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        self.inner.check(address, message_bytes)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        self.links.inboxes.insert(self.server, &inbox);
        self.inner.attach(inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        if self.is_cut(peer) { Ok(()) } else { self.inner.send(peer, message) }
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        if self.is_cut(peer) {
            return Err(TransportError::Unreachable { reason: "the link is cut".to_owned() });
        }
        self.inner.send_stream(peer, head, body).await
    }

    fn disconnect(&self, group: GroupId, peer: NodeId) {
        self.inner.disconnect(group, peer);
    }

    fn stats(&self) -> TransportStats {
        self.inner.stats()
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}
