//! A network in which an address can lead to another machine, also for a single sender.

use std::fmt;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use kontiki::GroupId;
use kontiki::runtime::ByteReader;
use kontiki::transport::{Inbox, Message, Peer, Transport, TransportError};

use super::world::World;

/// The transport of one machine. It also records which servers reach each other.
pub(super) struct Routed {
    pub(super) inner: Arc<dyn Transport>,
    pub(super) machine: u64,
    pub(super) world: Weak<World>,
}

impl Routed {
    fn route(&self, peer: &Peer) -> Peer {
        let machine = self.world.upgrade().and_then(|world| world.at(self.machine, &peer.address));
        Peer { id: peer.id, address: endpoint(machine.unwrap_or(0)) }
    }
}

#[async_trait]
impl Transport for Routed {
    fn attach(&self, inbox: Arc<dyn Inbox>) {
        self.inner.attach(inbox);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let from = message.from();
        self.inner.send(&self.route(peer), message)?;
        if let (Some(world), Some(to)) = (self.world.upgrade(), peer.id) {
            world.note_message(from, to);
        }
        Ok(())
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        self.inner.send_stream(&self.route(peer), head, body).await
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}

impl fmt::Debug for Routed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Routed").field(&self.machine).finish()
    }
}

/// Returns the name of a machine in the network, which never changes.
pub(super) fn endpoint(machine: u64) -> String {
    format!("machine-{machine}")
}
