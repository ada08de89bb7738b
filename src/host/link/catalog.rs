//! The transport of the catalog. It also receives the messages of all groups.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;

use super::HostLink;
use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::common::lock::lock;
use crate::error::Removed;
use crate::runtime::ByteReader;
use crate::transport::{
    Admission, Inbox, Local, MachineState, Message, MessageBody, Peer, StreamRejected, Transport,
    TransportError, TransportStats,
};

/// The transport of the servers, as the node of the catalog sees it.
pub(super) struct CatalogTransport {
    pub(super) link: Arc<HostLink>,
}

#[async_trait]
impl Transport for CatalogTransport {
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        self.link.transport.check(address, message_bytes)
    }

    fn is_local(&self, address: &str) -> bool {
        self.link.transport.is_local(address)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        *lock(&self.link.catalog) = Some(Arc::downgrade(&inbox));
        let link = Arc::downgrade(&self.link);
        self.link.transport.attach(Arc::new(SharedInbox { node: inbox, link }));
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        self.link.transport.send(peer, message)
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        self.link.transport.send_stream(peer, head, body).await
    }

    fn disconnect(&self, group: GroupId, peer: NodeId) {
        self.link.transport.disconnect(group, peer);
    }

    async fn test_machine(&self, peer: &Peer, patience: Duration) -> MachineState {
        self.link.transport.test_machine(peer, patience).await
    }

    fn stats(&self) -> TransportStats {
        self.link.transport.stats()
    }

    async fn detach(&self, group: GroupId) {
        self.link.transport.detach(group).await;
    }
}

/// Receives the messages of the catalog, and those of all groups.
struct SharedInbox {
    /// The node of the catalog.
    node: Arc<dyn Inbox>,
    /// Weak, because the transport holds this inbox, and the link holds the transport.
    link: Weak<HostLink>,
}

impl SharedInbox {
    /// Returns the link if `message` is for the host, and not for the node of the catalog.
    fn link(&self, message: &Message) -> Option<Arc<HostLink>> {
        match message.body {
            MessageBody::Host(_) => self.link.upgrade(),
            _ => None,
        }
    }
}

#[async_trait]
impl Inbox for SharedInbox {
    fn local(&self) -> Local {
        self.node.local()
    }

    fn deliver(&self, message: Message) {
        let Some(link) = self.link(&message) else { return self.node.deliver(message) };
        if let Some((receiver, message)) = link.open(&*self.node, message) {
            receiver.inbox.deliver(message);
        }
    }

    fn unreachable(&self, peer: NodeId) {
        self.node.unreachable(peer);
        if let Some(link) = self.link.upgrade() {
            link.report_unreachable(peer);
        }
    }

    fn gone(&self, peer: NodeId) {
        self.node.gone(peer);
        if let Some(link) = self.link.upgrade() {
            link.report_gone(peer);
        }
    }

    fn out_of_descriptors(&self) {
        self.node.out_of_descriptors();
        if let Some(link) = self.link.upgrade() {
            link.report_out_of_descriptors();
        }
    }

    async fn receive_stream(&self, head: Message, body: ByteReader) -> Result<(), StreamRejected> {
        let Some(link) = self.link(&head) else {
            return self.node.receive_stream(head, body).await;
        };

        let opened = link.open(&*self.node, head);
        // The stream must not keep the transport open.
        drop(link);

        let (receiver, head) = opened.ok_or(StreamRejected::Stopped)?;
        receiver.receive_stream(head, body).await
    }

    fn accepts(&self, cluster: ClusterId, node: NodeId) -> Admission {
        self.node.accepts(cluster, node)
    }

    fn is_name_of(&self, node: NodeId, name: &str) -> bool {
        self.node.is_name_of(node, name)
    }

    fn removed(&self, by: NodeId, removed: Removed) {
        self.node.removed(by, removed);
    }
}
