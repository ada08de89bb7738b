//! Sends messages to other servers, and tracks their addresses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::addresses::Peers;
use super::errors::TransportErrors;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, NodeId, RaftId};
use crate::core::Core;
use crate::driver::env::Env;
use crate::driver::shared::SharedNode;
use crate::membership::Membership;
use crate::transport::{
    Message, MessageBody, Peer, Rejection, Reply, RequestId, Response, Transport, TransportError,
};

pub(crate) struct Network {
    transport: Arc<dyn Transport>,
    pub(crate) peers: Peers,
    /// The servers that the transport could not reach since the last tick.
    pub(crate) failed: Vec<RaftId>,
    /// The last error that the transport has returned for each server, and its time.
    send_errors: BTreeMap<NodeId, (String, Instant)>,
    /// The address of this server.
    address: Arc<str>,
    shared: Arc<SharedNode>,
    /// The number of ticks since a message of another server arrived.
    pub(super) silent_ticks: usize,
    /// Whether a message of another server has arrived since the last tick.
    has_contact: bool,
}

impl Network {
    pub(in crate::driver) fn new(
        transport: Arc<dyn Transport>,
        env: &Env,
        shared: Arc<SharedNode>,
    ) -> Self {
        let peers = Peers::new(Arc::clone(&shared.limits));
        Self {
            transport,
            peers,
            failed: Vec::new(),
            send_errors: BTreeMap::new(),
            address: env.config.address.as_str().into(),
            shared,
            silent_ticks: 0,
            has_contact: false,
        }
    }

    /// Sends a message. Returns `false` if it was certainly not sent.
    pub(crate) fn send(&mut self, peer: &Peer, body: MessageBody) -> bool {
        let message = self.envelope(peer.id, body);
        self.send_message(peer, message)
    }

    /// Responds to a server that wants to join. Unless the server was accepted, the message names
    /// neither the cluster nor the address of this server.
    pub(crate) fn respond_to_joiner(
        &mut self,
        id: RequestId,
        address: String,
        result: Result<Reply, Rejection>,
    ) {
        let accepted = matches!(result, Ok(Reply::Joined { .. }));
        // Without an id, the transport does not name the cluster in its handshake either.
        let peer = Peer { id: accepted.then_some(id.origin), address };
        let mut message = self.envelope(peer.id, MessageBody::Response(Response { id, result }));
        if !accepted {
            message.cluster = ClusterId::NIL;
            message.from_address = "".into();
        }
        self.send_message(&peer, message);
    }

    /// Records that a message of `from` has arrived. Returns `false` if the engine would mistake
    /// its id for that of another server.
    pub(crate) fn note_sender(
        &mut self,
        membership: &Membership,
        from: NodeId,
        address: &Arc<str>,
    ) -> bool {
        let is_unambiguous = self.peers.note_sender(membership, from, address);
        if is_unambiguous {
            self.silent_ticks = 0;
            self.has_contact = true;
        }
        is_unambiguous
    }

    /// Returns whether a message of another server has arrived since the last call.
    pub(crate) fn take_contact(&mut self) -> bool {
        std::mem::take(&mut self.has_contact)
    }

    /// Returns the leader, or `None` if this server leads or the leader is unknown. Requests also
    /// wait while the leader seems to be gone, because their outcome would be unknown.
    pub(crate) fn leader(&self, core: &Core) -> Option<Peer> {
        let leader = core.leader()?;
        if leader == core.raft_id() || core.has_vacancy() {
            return None;
        }
        self.peers.find(core.membership(), leader)
    }

    /// Returns a message with `body` and the addresses of both servers. It does not name the
    /// cluster if the receiver may be an unknown host.
    pub(crate) fn envelope(&self, to: Option<NodeId>, body: MessageBody) -> Message {
        let local = self.shared.local();
        Message {
            cluster: if to.is_some() { local.cluster } else { ClusterId::NIL },
            group: local.group,
            from: local.node,
            from_address: Arc::clone(&self.address),
            to,
            body,
        }
    }

    /// Returns the recent errors of the transport. This is too slow for each tick.
    pub(crate) fn errors(&self) -> TransportErrors {
        let of_sends = self.send_errors.iter().map(|(id, (error, _))| (*id, error.clone()));
        TransportErrors::new(self.transport.stats(), of_sends)
    }

    /// Forgets the errors that are too old to explain the present.
    pub(crate) fn expire_errors(&mut self) {
        self.send_errors.retain(|_, (_, at)| self.shared.now() < *at + MAX_ERROR_AGE);
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        &self.transport
    }

    /// Passes a message to the transport. Records a failure, and returns `false` then.
    fn send_message(&mut self, peer: &Peer, message: Message) -> bool {
        let Err(error) = self.transport.send(peer, message) else { return true };
        tracing::debug!(peer = peer.address, error = %Chain(&error), "message dropped");

        // A full queue follows from another problem, and is too frequent for a text.
        if let Some(id) = peer.id
            && !matches!(error, TransportError::Full)
        {
            self.send_errors.insert(id, (error.to_string(), self.shared.now()));
        }

        if let TransportError::Unreachable { .. } = error
            && let Some(id) = peer.id
        {
            let raft_id = id.to_raft();
            self.peers.unreachable(raft_id);
            if !self.failed.contains(&raft_id) {
                self.failed.push(raft_id);
            }
        }
        self.shared.count(|counters| counters.send_failures += 1);
        false
    }
}

/// Longer than the pauses after which a leader repeats an append, with the default timeouts.
const MAX_ERROR_AGE: Duration = Duration::from_secs(20);
