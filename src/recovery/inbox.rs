//! Asks other servers for a leader without starting a node.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::channel::oneshot;

use crate::common::id::{ClusterId, NodeId};
use crate::common::lock::lock;
use crate::error::Removed;
use crate::membership::Member;
use crate::runtime::ByteReader;
use crate::storage::Identity;
use crate::transport::{
    Admission, Inbox, Local, Message, MessageBody, Peer, Reply, Request, RequestBody, RequestId,
    StreamRejected, Transport,
};

/// The id and the address of a server that has confirmed its leadership.
pub(super) type Leader = (NodeId, Arc<str>);

/// Waits for the first server that has confirmed a leader, and its address. Ignores all other
/// messages.
pub(super) struct ResponseInbox {
    identity: Identity,
    leader: Mutex<Option<oneshot::Sender<Leader>>>,
}

impl ResponseInbox {
    pub(super) fn new(identity: Identity) -> (Arc<Self>, oneshot::Receiver<Leader>) {
        let (sender, receiver) = oneshot::channel();
        (Arc::new(Self { identity, leader: Mutex::new(Some(sender)) }), receiver)
    }
}

/// Sends a request that only a leader with a quorum can serve. Other members forward it. Each
/// request needs a new id, because members ignore duplicates.
pub(super) fn request_read(
    transport: &dyn Transport,
    identity: Identity,
    address: &str,
    to: &Member,
    id: RequestId,
) {
    let body = RequestBody::ReadIndex;
    let request = Request { id, hops: 1, term: 0, timeout_ms: TIMEOUT_MS, body };
    let message = Message {
        cluster: identity.cluster,
        group: identity.group,
        from: identity.node,
        from_address: address.into(),
        to: Some(to.id),
        body: MessageBody::Request(request),
    };

    // A member that cannot be reached knows no leader for this purpose.
    let _ = transport.send(&Peer { id: Some(to.id), address: to.address.clone() }, message);
}

#[async_trait]
impl Inbox for ResponseInbox {
    fn local(&self) -> Local {
        let Identity { cluster, group, node } = self.identity;
        Local { cluster, group, node }
    }

    fn deliver(&self, message: Message) {
        if let MessageBody::Response(response) = &message.body
            && matches!(response.result, Ok(Reply::ReadAt { .. }))
        {
            let sender = lock(&self.leader).take();
            if let Some(sender) = sender {
                // The caller may have reached its timeout.
                let _ = sender.send((message.from, message.from_address));
            }
        }
    }

    fn unreachable(&self, _: NodeId) {}

    async fn receive_stream(&self, _: Message, _: ByteReader) -> Result<(), StreamRejected> {
        Err(StreamRejected::Stopped)
    }

    fn accepts(&self, cluster: ClusterId, _: NodeId) -> Admission {
        if cluster == self.identity.cluster { Admission::Accepted } else { Admission::Rejected }
    }

    fn removed(&self, _: NodeId, _: Removed) {}

    fn gone(&self, _: NodeId) {}

    fn out_of_descriptors(&self) {}

    fn is_name_of(&self, _: NodeId, _: &str) -> bool {
        true
    }
}

const TIMEOUT_MS: u32 = 10_000;
