//! A transport within one process. It has a table of attached nodes and delivers each message
//! directly to the receiver's inbox.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use futures::StreamExt as _;
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, FutureExt as _, Shared, select};
use kontiki::GroupId;
use kontiki::runtime::ByteReader;
use kontiki::transport::{Admission, Inbox, Message, Peer, Transport, TransportError};

/// The network that connects the nodes. The transport defines the format of addresses. Here, an
/// address is any text.
#[derive(Clone, Default)]
pub(crate) struct LocalNetwork {
    nodes: Arc<Mutex<Nodes>>,
}

/// The attached nodes by address and group, because several groups may share one transport.
type Nodes = BTreeMap<(String, GroupId), AttachedNode>;

/// An attached node.
struct AttachedNode {
    inbox: Arc<dyn Inbox>,
    guard: StreamGuard,
    /// This sender is dropped when the node is detached, which ends all its streams.
    attached: oneshot::Sender<()>,
    /// Ends when the last stream has dropped its [`StreamGuard`].
    streams: mpsc::Receiver<()>,
}

/// Each stream from or to a node owns a guard, so that `detach` can wait for the end of the stream.
#[derive(Clone)]
struct StreamGuard {
    detached: Shared<oneshot::Receiver<()>>,
    _stream: mpsc::Sender<()>,
}

/// The transport of one server.
pub(crate) struct LocalTransport {
    network: LocalNetwork,
    address: String,
}

impl LocalNetwork {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn transport(&self, address: &str) -> Arc<LocalTransport> {
        Arc::new(LocalTransport { network: self.clone(), address: address.to_owned() })
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the receiver of a message if the expected node is attached at the peer's address and
    /// accepts the message.
    fn find(
        &self,
        sender: &str,
        peer: &Peer,
        message: &Message,
    ) -> Result<(Arc<dyn Inbox>, StreamGuard), TransportError> {
        let nodes = self.nodes();
        let receiver = nodes.get(&(peer.address.clone(), message.group()));
        // A joining server does not know the ids of its peers, so it accepts any node.
        let expected =
            |node: &&AttachedNode| peer.id.is_none_or(|id| id == node.inbox.local().node);
        let receiver =
            receiver.filter(expected).map(|node| (node.inbox.clone(), node.guard.clone()));
        let sender = nodes.get(&(sender.to_owned(), message.group()));
        let sender = sender.map(|node| Arc::clone(&node.inbox));
        drop(nodes);

        let unreachable = || TransportError::Unreachable {
            reason: format!("the expected node is not at {}", peer.address),
        };
        let (inbox, guard) = receiver.ok_or_else(unreachable)?;
        match (inbox.accepts(message.cluster(), message.from()), sender, peer.id) {
            (Admission::Rejected, ..) => return Err(unreachable()),
            // Inform the sender that the cluster has removed it. Its message is still delivered.
            // Without an id, the peer could be an unknown host, which must not be trusted.
            (Admission::Removed(removed), Some(sender), Some(by)) => sender.removed(by, removed),
            _ => {}
        }
        Ok((inbox, guard))
    }
}

#[async_trait]
impl Transport for LocalTransport {
    /// All servers run in this process, so they need no permit to form a cluster.
    fn is_local(&self, _: &str) -> bool {
        true
    }

    /// Registers the node's inbox. From then on, other nodes can reach it.
    fn attach(&self, inbox: Arc<dyn Inbox>) {
        let address = (self.address.clone(), inbox.local().group);
        let (attached, detached) = oneshot::channel();
        let (stream, streams) = mpsc::channel(0);
        let guard = StreamGuard { detached: detached.shared(), _stream: stream };
        let node = AttachedNode { inbox, guard, attached, streams };
        self.network.nodes().insert(address, node);
    }

    /// Delivers a message or returns an error. This never blocks, because `deliver` only adds the
    /// message to a queue.
    fn send(&self, peer: &Peer, message: Message) -> Result<(), TransportError> {
        let (inbox, _) = self.network.find(&self.address, peer, &message)?;
        // A network transport would send these bytes, and the receiver would decode them.
        let bytes = message.encode().into_bytes();
        let message = Message::decode(bytes)
            .map_err(|error| TransportError::Unreachable { reason: error.to_string() })?;
        inbox.deliver(message);
        Ok(())
    }

    /// Passes a stream to the receiver and waits for the result, which may take long. Fails if one
    /// of the two nodes is detached first.
    async fn send_stream(
        &self,
        peer: &Peer,
        head: Message,
        body: ByteReader,
    ) -> Result<(), TransportError> {
        let key = (self.address.clone(), head.group());
        let sender_guard = self.network.nodes().get(&key).map(|node| node.guard.clone());
        let sender_guard = sender_guard.ok_or(TransportError::Detached)?;
        let (inbox, receiver_guard) = self.network.find(&self.address, peer, &head)?;

        let detached = select(sender_guard.detached.clone(), receiver_guard.detached.clone());
        let receiving = Box::pin(async move { inbox.receive_stream(head, body).await });
        let result = match select(receiving, detached).await {
            Either::Left((result, _)) => result.map_err(TransportError::Rejected),
            Either::Right(_) => Err(TransportError::Detached),
        };

        // Drop these last: `detach` may return as soon as they are dropped, and nothing may use the
        // nodes after that.
        drop((sender_guard, receiver_guard));
        result
    }

    /// Detaches a node that shuts down. From then on, other nodes cannot reach it. Returns when all
    /// its streams have ended.
    async fn detach(&self, group: GroupId) {
        let detached = self.network.nodes().remove(&(self.address.clone(), group));
        let Some(AttachedNode { inbox, guard, attached, mut streams }) = detached else { return };
        drop((inbox, guard, attached));
        streams.next().await;
    }
}
