//! The connections between the servers of a host cluster, which all groups share.
//!
//! A message of a group travels inside of a message of the catalog ([`HostMessage`]), so that two
//! servers need one connection, and not one for each group. `catalog.rs` has the transport of the
//! catalog, which also receives the messages of the groups, and `group.rs` that of a replica.
//! `replicas.rs` finds the receivers. `servers.rs` knows the addresses of the other servers and
//! decides which of them have failed. `watch.rs` sends the heartbeats, and `stopped.rs` wakes the
//! groups of replicas that have stopped.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::task::AtomicWaker;

use self::catalog::CatalogTransport;
use self::group::GroupTransport;
use self::replicas::{AttachedReplica, Replicas};
use self::servers::{Route, Servers};
use self::stopped::Stopped;
use crate::common::id::{ClusterId, NodeId};
use crate::common::lock::lock;
use crate::driver::HostShare;
use crate::membership::Member;
use crate::runtime::{BoxFuture, Runtime};
use crate::transport::{
    HostMessage, Inbox, Local, Message, MessageBody, Transport, TransportError, closed_after_drop,
};

mod catalog;
mod group;
mod replicas;
mod servers;
mod stopped;
#[cfg(test)]
pub(super) mod tests;
mod watch;

/// Carries the messages of all groups in messages of the catalog, so that they share its
/// connections.
pub(crate) struct HostLink {
    transport: Arc<dyn Transport>,
    runtime: Arc<dyn Runtime>,
    share: Arc<HostShare>,
    /// The time between two heartbeats.
    interval: Duration,
    /// Identifies this start of the process.
    start: u64,
    /// The replicas that have recently stopped, by id.
    stopped: Mutex<BTreeMap<NodeId, Stopped>>,
    /// The node of the catalog.
    catalog: Mutex<Option<Weak<dyn Inbox>>>,
    replicas: Mutex<Replicas>,
    servers: Mutex<Servers>,
    /// Wakes the task of [`watch`](Self::watch) after servers were added or removed.
    watcher: AtomicWaker,
    /// Replaces the addresses of senders, which the receivers know.
    no_address: Arc<str>,
}

/// The times with which servers watch each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BeatTimings {
    /// The time between two heartbeats. Must not be zero.
    pub(crate) interval: Duration,
    /// The time without a message after which a server has failed: several intervals.
    pub(crate) timeout: Duration,
}

impl HostLink {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        runtime: Arc<dyn Runtime>,
        share: Arc<HostShare>,
        timings: BeatTimings,
    ) -> Arc<Self> {
        Arc::new(Self {
            transport,
            start: runtime.random(),
            runtime,
            share,
            interval: timings.interval,
            stopped: Mutex::default(),
            catalog: Mutex::default(),
            replicas: Mutex::default(),
            servers: Mutex::new(Servers::new(timings)),
            watcher: AtomicWaker::new(),
            no_address: Arc::from(""),
        })
    }

    /// Returns the transport for the node of the catalog. It must be attached before the groups can
    /// send anything.
    pub(crate) fn for_catalog(self: &Arc<Self>) -> Arc<dyn Transport> {
        Arc::new(CatalogTransport { link: Arc::clone(self) })
    }

    /// Returns a transport for one replica of a group. Each replica needs its own. The address of a
    /// [`Peer`](crate::transport::Peer) is the id of its server as text.
    pub(crate) fn for_group(self: &Arc<Self>) -> Arc<dyn Transport> {
        Arc::new(GroupTransport::new(Arc::clone(self)))
    }

    /// Returns a future that completes when this link has been dropped, and its port is free.
    pub(crate) fn closed(&self) -> BoxFuture<'static> {
        closed_after_drop(&self.transport)
    }

    /// Replaces the other servers, from the membership of the catalog. This server may be among the
    /// members.
    pub(crate) fn set_servers<'a>(&self, members: impl Iterator<Item = &'a Member>) {
        let catalog = lock(&self.catalog).as_ref().and_then(Weak::upgrade);
        // Without the node of the catalog, nothing can be sent.
        let Some(catalog) = catalog else { return };

        let has_changed = lock(&self.servers).set(catalog.local(), members);
        if has_changed {
            self.watcher.wake();
        }
    }

    /// Returns the route to a server, or `None` if it is this one. `address` is its address in the
    /// membership of a group.
    fn route(&self, address: &str) -> Result<Option<Route>, TransportError> {
        let server = server_at(address)?;
        let servers = lock(&self.servers);
        if servers.is_local(server) {
            return Ok(None);
        }
        let route = servers.route(server);
        drop(servers);

        match route {
            Some(route) => Ok(Some(route)),
            None => Err(TransportError::Unreachable {
                reason: format!("{address} is not a server of this cluster"),
            }),
        }
    }

    /// Returns a heartbeat, or an envelope for a message of a group.
    fn envelope(&self, route: &Route, message: Option<Message>) -> Message {
        let without_address =
            |message| Box::new(Message { from_address: Arc::clone(&self.no_address), ..message });
        let host =
            HostMessage { start: self.start, reserved: 0, message: message.map(without_address) };
        Message {
            cluster: route.local.cluster,
            group: route.local.group,
            from: route.local.node,
            from_address: Arc::clone(&self.no_address),
            to: route.peer.id,
            body: MessageBody::Host(host),
        }
    }

    /// Returns the receiver and the content of an envelope, unless it is a heartbeat. `catalog` is
    /// the node of the catalog.
    fn open(
        &self,
        catalog: &dyn Inbox,
        envelope: Message,
    ) -> Option<(Arc<AttachedReplica>, Message)> {
        let Some(sender) = self.note_sender(&envelope, &catalog.local()) else {
            // Without a cluster id, the node of the catalog counts the envelope as misdirected.
            catalog.deliver(Message { cluster: ClusterId::NIL, ..envelope });
            return None;
        };

        let MessageBody::Host(HostMessage { message: Some(message), .. }) = envelope.body else {
            return None;
        };
        let message = Message { from_address: sender, ..*message };
        let receiver = self.receiver(&message)?;
        Some((receiver, message))
    }

    fn receiver(&self, message: &Message) -> Option<Arc<AttachedReplica>> {
        lock(&self.replicas).receiver(message)
    }

    /// Records that another server has sent a message. Returns its id as text, or `None` if the
    /// message is not for this server, or its sender is not a member.
    ///
    /// The next heartbeat reports the changes of the sender, so that many of them wake the groups
    /// of this server only once.
    fn note_sender(&self, envelope: &Message, local: &Local) -> Option<Arc<str>> {
        let MessageBody::Host(host) = &envelope.body else { return None };
        if envelope.cluster != local.cluster || envelope.to != Some(local.node) {
            return None;
        }
        lock(&self.servers).note_message(envelope.from, host)
    }

    /// Reports to the groups that the process of a server has ended. The groups that the ended
    /// process has led then wake.
    fn report_gone(&self, server: NodeId) {
        let replicas = lock(&self.replicas).all();
        for replica in replicas {
            for peer in replica.receivers_on(server) {
                replica.inbox.gone(peer);
            }
        }
    }

    fn report_out_of_descriptors(&self) {
        let replicas = lock(&self.replicas).all();
        for replica in replicas {
            replica.inbox.out_of_descriptors();
        }
    }

    /// Reports to the groups that their recent messages to a server may not have arrived.
    fn report_unreachable(&self, server: NodeId) {
        let now = self.runtime.now();
        let replicas = lock(&self.replicas).all();
        for replica in replicas {
            for peer in replica.recent_receivers(server, now) {
                replica.inbox.unreachable(peer);
            }
        }
    }
}

/// Returns the server that an address in the membership of a group names.
fn server_at(address: &str) -> Result<NodeId, TransportError> {
    address.parse().map_err(|_| TransportError::BadAddress { address: address.to_owned() })
}
