//! A network of simulated processes, and inboxes that record what they receive.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::io::AsyncReadExt as _;

use crate::common::id::{ClusterId, GroupId, NodeId};
use crate::common::lock::lock;
use crate::error::Removed;
use crate::runtime::sim::SimProcess;
use crate::runtime::{ByteReader, Runtime as _};
use crate::transport::{
    Admission, Inbox, Local, Message, Peer, StreamRejected, Transport, TransportError,
};

/// The maximum size of a message.
pub(super) const MAX_BYTES: u64 = 8 << 20;

#[derive(Default)]
pub(super) struct Network {
    servers: Mutex<BTreeMap<String, Attached>>,
    /// The address of a server that cannot be reached, and cannot reach others.
    isolated: Mutex<Option<String>>,
}

#[derive(Clone)]
struct Attached {
    process: Arc<SimProcess>,
    inbox: Arc<dyn Inbox>,
}

impl Network {
    pub(super) fn isolate(&self, address: &str) {
        *lock(&self.isolated) = Some(address.to_owned());
    }

    pub(super) fn heal(&self) {
        *lock(&self.isolated) = None;
    }

    pub(super) fn inbox(&self, address: &str) -> Arc<dyn Inbox> {
        Arc::clone(&lock(&self.servers)[address].inbox)
    }
}

/// The transport of one server.
pub(super) struct Endpoint {
    pub(super) network: Arc<Network>,
    pub(super) process: Arc<SimProcess>,
    pub(super) address: String,
}

impl Endpoint {
    fn receiver(&self, peer: &Peer, group: GroupId) -> Result<Attached, TransportError> {
        let isolated = lock(&self.network.isolated).clone();
        let is_isolated = isolated.is_some_and(|one| one == self.address || one == peer.address);
        let attached = lock(&self.network.servers).get(&peer.address).cloned();
        let is_addressed = |attached: &Attached| {
            let local = attached.inbox.local();
            local.group == group && peer.id.is_none_or(|id| id == local.node)
        };
        attached
            .filter(|attached| !is_isolated && is_addressed(attached))
            .ok_or_else(|| TransportError::Unreachable { reason: "there is no such server".into() })
    }
}

#[async_trait]
impl Transport for Endpoint {
    fn check(&self, _: &str, bytes: u64) -> Result<u64, TransportError> {
        match bytes > MAX_BYTES {
            true => Err(TransportError::TooLarge { bytes, max_bytes: MAX_BYTES }),
            false => Ok(u64::MAX),
        }
    }

    fn attach(&self, inbox: Arc<dyn Inbox>) {
        let attached = Attached { process: Arc::clone(&self.process), inbox };
        lock(&self.network.servers).insert(self.address.clone(), attached);
    }

    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let Attached { process, inbox } = self.receiver(peer, message.group)?;
        let frame = message.encode().into_bytes();
        self.check("", frame.len() as u64)?;
        // A task of the receiver, so that messages accumulate while its process is paused.
        process.spawn(Box::pin(async move { inbox.deliver(Message::decode(frame).unwrap()) }));
        Ok(())
    }

    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        let Attached { inbox, .. } = self.receiver(peer, head.group)?;
        let head = Message::decode(head.encode().into_bytes()).unwrap();
        inbox.receive_stream(head, body).await.map_err(TransportError::Rejected)
    }

    async fn detach(&self, _: GroupId) {
        lock(&self.network.servers).remove(&self.address);
    }
}

/// An inbox that records what it receives.
pub(super) struct Recorder {
    pub(super) local: Local,
    messages: Mutex<Vec<Message>>,
    streams: Mutex<Vec<Vec<u8>>>,
    unreachable: Mutex<Vec<NodeId>>,
    pub(super) lacks_descriptors: Mutex<bool>,
}

impl Recorder {
    pub(super) fn new(cluster: ClusterId, group: u64, node: u64) -> Arc<Self> {
        Arc::new(Self {
            local: Local { cluster, group: GroupId(group), node: node.into() },
            messages: Mutex::default(),
            streams: Mutex::default(),
            unreachable: Mutex::default(),
            lacks_descriptors: Mutex::default(),
        })
    }

    /// Removes and returns the received messages.
    pub(super) fn take_messages(&self) -> Vec<Message> {
        std::mem::take(&mut lock(&self.messages))
    }

    /// Removes and returns the contents of the received probes.
    pub(super) fn take_probes(&self) -> Vec<String> {
        let text = |message: Message| {
            String::from_utf8(message.probe_payload().expect("a probe").to_vec()).unwrap()
        };
        self.take_messages().into_iter().map(text).collect()
    }

    /// Removes and returns the contents of the complete streams.
    pub(super) fn take_streams(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut lock(&self.streams))
    }

    /// Removes and returns the peers that were reported as unreachable.
    pub(super) fn take_unreachable(&self) -> Vec<NodeId> {
        std::mem::take(&mut lock(&self.unreachable))
    }
}

#[async_trait]
impl Inbox for Recorder {
    fn local(&self) -> Local {
        self.local.clone()
    }

    fn deliver(&self, message: Message) {
        lock(&self.messages).push(message);
    }

    fn unreachable(&self, peer: NodeId) {
        lock(&self.unreachable).push(peer);
    }

    fn out_of_descriptors(&self) {
        *lock(&self.lacks_descriptors) = true;
    }

    async fn receive_stream(&self, _: Message, mut body: ByteReader) -> Result<(), StreamRejected> {
        let mut bytes = Vec::new();
        let read = body.read_to_end(&mut bytes).await;
        read.map_err(|error| StreamRejected::Failed(error.to_string()))?;
        lock(&self.streams).push(bytes);
        Ok(())
    }

    fn accepts(&self, _: ClusterId, _: NodeId) -> Admission {
        Admission::Accepted
    }

    fn removed(&self, _: NodeId, _: Removed) {}

    fn gone(&self, _: NodeId) {}

    fn is_name_of(&self, _: NodeId, _: &str) -> bool {
        true
    }
}
