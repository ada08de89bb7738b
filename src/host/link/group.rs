//! The transport of a replica.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;

use super::replicas::{AttachedReplica, Attachment};
use super::{HostLink, server_at};
use crate::common::id::GroupId;
use crate::common::lock::lock;
use crate::common::oneshot;
use crate::runtime::ByteReader;
use crate::transport::{
    Inbox, MachineState, Message, Peer, StreamRejected, Transport, TransportError,
};

/// Carries the messages of one replica. Its counters are part of those of the catalog's transport.
///
/// It never calls [`Inbox::removed`], because a replica learns from the catalog that its group has
/// removed it.
pub(super) struct GroupTransport {
    link: Arc<HostLink>,
    attachment: Mutex<Option<Attachment>>,
}

impl GroupTransport {
    pub(super) fn new(link: Arc<HostLink>) -> Self {
        Self { link, attachment: Mutex::default() }
    }

    fn replica(&self) -> Result<Arc<AttachedReplica>, TransportError> {
        let attachment = lock(&self.attachment);
        let attachment = attachment.as_ref().ok_or(TransportError::Detached)?;
        Ok(Arc::clone(&attachment.replica))
    }

    /// Detaches the replica, if there is one. The result completes when its inbox is released.
    fn end(&self) -> Option<oneshot::Receiver<()>> {
        let attachment = lock(&self.attachment).take()?;
        lock(&self.link.replicas).remove(&attachment.replica);
        Some(attachment.detach())
    }
}

#[async_trait]
impl Transport for GroupTransport {
    fn check(&self, address: &str, message_bytes: u64) -> Result<u64, TransportError> {
        server_at(address)?;
        let message_bytes = message_bytes.saturating_add(ENVELOPE_BYTES);
        let queue_bytes = self.link.transport.check("", message_bytes)?;
        Ok(queue_bytes / BUSY_GROUPS)
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        self.end();
        let attachment = Attachment::new(inbox);
        lock(&self.link.replicas).add(Arc::clone(&attachment.replica));
        *lock(&self.attachment) = Some(attachment);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let replica = self.replica()?;
        let Some(route) = self.link.route(&peer.address)? else {
            // The receiver is on this server.
            if let Some(receiver) = self.link.receiver(&message) {
                receiver.inbox.deliver(message);
            }
            return Ok(());
        };

        if let Some(to) = peer.id
            && let Some(server) = route.peer.id
        {
            replica.note_receiver(to, server, self.link.runtime.now());
        }
        let envelope = self.link.envelope(&route, Some(message));
        self.link.transport.send(&route.peer, envelope)
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        let replica = self.replica()?;
        let sending = async {
            if let Some(route) = self.link.route(&peer.address)? {
                let head = self.link.envelope(&route, Some(head));
                return self.link.transport.send_stream(&route.peer, head, body).await;
            }

            // The receiver is on this server.
            let receiver = self.link.receiver(&head);
            let receiver = receiver.ok_or(TransportError::Rejected(StreamRejected::Stopped))?;
            receiver.receive_stream(head, body).await.map_err(TransportError::Rejected)
        };

        replica.while_attached(sending).await.unwrap_or(Err(TransportError::Detached))
    }

    async fn test_machine(&self, peer: &Peer, patience: Duration) -> MachineState {
        let Ok(Some(route)) = self.link.route(&peer.address) else { return MachineState::Unknown };
        self.link.transport.test_machine(&route.peer, patience).await
    }

    async fn detach(&self, _: GroupId) {
        if let Some(released) = self.end() {
            // The other end is dropped without a value.
            let _ = released.await;
        }
    }
}

impl Drop for GroupTransport {
    /// Removes the replica if the runtime has dropped its node.
    fn drop(&mut self) {
        self.end();
    }
}

/// The size of an envelope. `docs/formats.md` lists its fields.
const ENVELOPE_BYTES: u64 = 79;

/// The number of groups that can fill their part of the queue to a server at the same time. If
/// there are more, messages are dropped and sent again.
const BUSY_GROUPS: u64 = 4;
