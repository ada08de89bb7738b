//! The replicas on this server that receive messages.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{Either, Shared, select};

use crate::common::id::{GroupId, NodeId};
use crate::common::lock::lock;
use crate::common::oneshot;
use crate::runtime::ByteReader;
use crate::transport::{Inbox, Message, StreamRejected};

/// The replicas of all groups, by id. One group may have two for a short time: one that is being
/// deleted, and a new one.
#[derive(Default)]
pub(super) struct Replicas(BTreeMap<NodeId, Arc<AttachedReplica>>);

impl Replicas {
    pub(super) fn add(&mut self, replica: Arc<AttachedReplica>) {
        self.0.insert(replica.id, replica);
    }

    /// Removes a replica, unless it was opened again since.
    pub(super) fn remove(&mut self, replica: &Arc<AttachedReplica>) {
        if self.0.get(&replica.id).is_some_and(|known| Arc::ptr_eq(known, replica)) {
            self.0.remove(&replica.id);
        }
    }

    /// Returns the receiver of a message. Without an id, any replica of the group may process it.
    pub(super) fn receiver(&self, message: &Message) -> Option<Arc<AttachedReplica>> {
        let replica = match message.to {
            Some(id) => self.0.get(&id),
            None => self.0.values().find(|replica| replica.group == message.group),
        };
        replica.cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<AttachedReplica>> {
        self.0.values().cloned().collect()
    }
}

/// A replica that is attached to its transport. Each message or stream that is being delivered
/// holds a reference to it.
pub(super) struct AttachedReplica {
    id: NodeId,
    group: GroupId,
    pub(super) inbox: Arc<dyn Inbox>,
    /// The replicas on other servers to which this one has recently sent messages.
    receivers: Mutex<Vec<ReplicaReceiver>>,
    /// Completes when the replica is detached.
    detached: Shared<oneshot::Receiver<()>>,
    /// Reports that nothing uses the inbox any more. Must be dropped after it, and fields are
    /// dropped in the order of their declaration.
    _released: oneshot::Sender<()>,
}

struct ReplicaReceiver {
    id: NodeId,
    server: NodeId,
    last_sent: Instant,
}

impl ReplicaReceiver {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.last_sent + RECENT
    }
}

/// The other ends of the signals of an [`AttachedReplica`].
pub(super) struct Attachment {
    pub(super) replica: Arc<AttachedReplica>,
    /// Detaches the replica when it is dropped.
    _detach: oneshot::Sender<()>,
    released: oneshot::Receiver<()>,
}

impl Attachment {
    pub(super) fn new(inbox: Arc<dyn Inbox>) -> Self {
        let (detach, detached) = oneshot::channel();
        let (release, released) = oneshot::channel();
        let local = inbox.local();
        let replica = Arc::new(AttachedReplica {
            id: local.node,
            group: local.group,
            inbox,
            receivers: Mutex::default(),
            detached: detached.shared(),
            _released: release,
        });
        Self { replica, _detach: detach, released }
    }

    /// Aborts all streams. The returned future completes when nothing uses the inbox any more.
    pub(super) fn detach(self) -> oneshot::Receiver<()> {
        self.released
    }
}

impl AttachedReplica {
    /// Delivers a stream. `self` is dropped after everything else.
    pub(super) async fn receive_stream(
        self: Arc<Self>,
        head: Message,
        body: ByteReader,
    ) -> Result<(), StreamRejected> {
        let received = self.while_attached(self.inbox.receive_stream(head, body)).await;
        received.unwrap_or(Err(StreamRejected::Stopped))
    }

    /// Runs `task` until it is done or the replica is detached. Returns `None` in the second case.
    pub(super) async fn while_attached<T>(&self, task: impl Future<Output = T>) -> Option<T> {
        match select(self.detached.clone(), pin!(task)).await {
            Either::Left(_) => None,
            Either::Right((result, _)) => Some(result),
        }
    }

    /// Records that this replica sends a message to the replica `to` on another server.
    pub(super) fn note_receiver(&self, to: NodeId, server: NodeId, now: Instant) {
        let mut receivers = lock(&self.receivers);
        if let Some(known) = receivers.iter_mut().find(|receiver| receiver.id == to) {
            known.last_sent = now;
            return;
        }

        // Replicas that have left the group are forgotten when a new one follows.
        receivers.retain(|receiver| receiver.is_recent(now));
        receivers.push(ReplicaReceiver { id: to, server, last_sent: now });
    }

    /// Returns the known replicas on `server`. They include the leader, however long this replica
    /// has slept: it responds to the leader before it sleeps, and contacts it first when it wakes.
    pub(super) fn receivers_on(&self, server: NodeId) -> Vec<NodeId> {
        let receivers = lock(&self.receivers);
        receivers
            .iter()
            .filter(|receiver| receiver.server == server)
            .map(|receiver| receiver.id)
            .collect()
    }

    /// Returns the replicas on `server` that may have missed recent messages.
    pub(super) fn recent_receivers(&self, server: NodeId, now: Instant) -> Vec<NodeId> {
        let receivers = lock(&self.receivers);
        let missed = receivers
            .iter()
            .filter(|receiver| receiver.server == server && receiver.is_recent(now));
        missed.map(|receiver| receiver.id).collect()
    }
}

/// The time after which a message has certainly arrived, or its loss was reported. Transports close
/// a connection without progress after about this time.
const RECENT: Duration = Duration::from_secs(15);
