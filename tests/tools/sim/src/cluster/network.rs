//! The transport of a whole machine, below those of its groups.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{ByteReader, Runtime as _};
use kontiki::transport::{
    Inbox, MachineState, Message, Peer, Transport, TransportError, TransportStats,
};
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
    /// The process of the machine, if the run has no simulated connections.
    pub(super) without_sockets: Option<Arc<SimProcess>>,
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

    async fn test_machine(&self, peer: &Peer, patience: Duration) -> MachineState {
        let Some(process) = &self.without_sockets else {
            return self.inner.test_machine(peer, patience).await;
        };
        let Some(machine) = self.links.directory.machine_at(&peer.address) else {
            return MachineState::Unknown;
        };

        // Imitate attempts to connect, which need both directions of the link.
        for attempt in 0..ATTEMPTS {
            if !self.links.is_cut(self.server, machine) && !self.links.is_cut(machine, self.server)
            {
                // Only a link that returns is reported, because the process may be paused.
                return if attempt == 0 { MachineState::Unknown } else { MachineState::Responds };
            }
            process.timer(process.now() + patience / ATTEMPTS).await;
        }
        MachineState::Vanished
    }

    fn stats(&self) -> TransportStats {
        self.inner.stats()
    }

    async fn detach(&self, group: GroupId) {
        self.inner.detach(group).await;
    }
}

const ATTEMPTS: u32 = 4;
