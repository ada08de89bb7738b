//! Limits the incoming connections.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::signal::Signal;
use crate::stats::Rejection;
use crate::{Shared, TcpConfig, lock};

/// The set of incoming connections.
///
/// It limits their total number, and the number of connections from unidentified peers, in total
/// and for each address.
///
/// A peer is identified when its handshake has named the cluster of this server. Until then, its
/// connection may be closed to make room for another one. Unknown hosts that open many connections
/// therefore cannot block members.
#[derive(Default)]
pub(crate) struct Incoming {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    connections: BTreeMap<u64, Connection>,
    /// The number of connections so far, which is also the next connection's number.
    opened: u64,
    closed: bool,
}

struct Connection {
    host: String,
    is_identified: bool,
    closing: Signal,
}

/// An open connection. Dropping it makes room for another one.
pub(crate) struct Slot {
    shared: Arc<Shared>,
    number: u64,
    closing: Signal,
}

/// Whether the limits permit another connection.
enum Room {
    /// They do after the connection with this number is closed.
    AfterEvicting(u64),
    Available,
    /// A limit is reached, and no connection may be closed.
    Full,
}

/// The unidentified connections of one host.
struct HostConnections {
    count: usize,
    /// The number of the oldest connection.
    oldest: u64,
}

impl Incoming {
    /// Registers a connection. Returns `None` if there is no room for it.
    pub(crate) fn open(shared: &Arc<Shared>, host: String) -> Option<Slot> {
        let mut state = lock(&shared.incoming.state);
        if state.closed {
            return None;
        }

        let evicted = match state.room_for(&host, &shared.config) {
            Room::Available => None,
            Room::AfterEvicting(number) => state.connections.remove(&number),
            Room::Full => return None,
        };

        let number = state.opened;
        state.opened += 1;
        let closing = Signal::default();
        let connection = Connection { host, is_identified: false, closing: closing.clone() };
        state.connections.insert(number, connection);
        drop(state);

        if let Some(evicted) = evicted {
            evicted.closing.set();
            shared.stats().reject(&evicted.host, Rejection::Evicted);
        }

        Some(Slot { shared: Arc::clone(shared), number, closing })
    }

    /// Closes a connection of an unidentified peer, if there is one.
    pub(crate) fn evict(&self) {
        let mut state = lock(&self.state);
        let Some(number) = state.least_needed(None) else { return };
        let evicted = state.connections.remove(&number);
        drop(state);

        if let Some(evicted) = evicted {
            evicted.closing.set();
        }
    }

    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        let connections = std::mem::take(&mut state.connections);
        drop(state);

        for connection in connections.values() {
            connection.closing.set();
        }
    }
}

impl State {
    /// Checks the limits for a new connection from `host`.
    fn room_for(&self, host: &str, config: &TcpConfig) -> Room {
        let from_host = self.unidentified().filter(|connection| connection.host == host).count();
        let candidate = if from_host >= config.max_unidentified_per_address {
            self.least_needed(Some(host))
        } else if self.connections.len() >= config.max_connections
            || self.unidentified().count() >= config.max_unidentified_connections
        {
            self.least_needed(None)
        } else {
            return Room::Available;
        };

        match candidate {
            Some(number) => Room::AfterEvicting(number),
            None => Room::Full,
        }
    }

    fn unidentified(&self) -> impl Iterator<Item = &Connection> {
        self.connections.values().filter(|connection| !connection.is_identified)
    }

    /// Returns the oldest unidentified connection of `host`. Without a host, selects the host that
    /// has most such connections.
    fn least_needed(&self, host: Option<&str>) -> Option<u64> {
        let mut hosts: BTreeMap<&str, HostConnections> = BTreeMap::new();
        for (&number, connection) in &self.connections {
            if !connection.is_identified && host.is_none_or(|host| connection.host == host) {
                let first = HostConnections { count: 0, oldest: number };
                hosts.entry(&connection.host).or_insert(first).count += 1;
            }
        }

        let busiest = hosts.into_values().max_by_key(|host| (host.count, Reverse(host.oldest)))?;
        Some(busiest.oldest)
    }
}

impl Slot {
    /// Runs `task` until the connection is closed to make room, or the transport is dropped.
    pub(crate) async fn while_open(&self, task: impl Future<Output = ()>) {
        self.closing.until(task).await;
    }

    /// Marks the peer as a member of the cluster, so that the connection is not closed to make
    /// room.
    pub(crate) fn identify(&self) {
        let mut state = lock(&self.shared.incoming.state);
        if let Some(connection) = state.connections.get_mut(&self.number) {
            connection.is_identified = true;
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.shared.incoming.state).connections.remove(&self.number);
    }
}
