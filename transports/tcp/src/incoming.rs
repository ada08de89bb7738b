//! Limits the incoming connections.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::Shared;
use crate::lock;
use crate::signal::Signal;
use crate::stats::Rejection;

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

impl Incoming {
    /// Registers a connection. Returns `None` if there is no room for it.
    pub(crate) fn open(shared: &Arc<Shared>, host: String) -> Option<Slot> {
        let mut state = lock(&shared.incoming.state);
        if state.closed {
            return None;
        }
        let evicted = state.make_room(&host, shared)?;
        let (number, closing) = (state.opened, Signal::default());
        state.opened += 1;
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
        let evicted = state.least_needed(None).and_then(|number| state.connections.remove(&number));
        drop(state);
        evicted.into_iter().for_each(|connection| connection.closing.set());
    }

    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        let connections = std::mem::take(&mut state.connections);
        drop(state);
        connections.values().for_each(|connection| connection.closing.set());
    }
}

impl State {
    /// Makes room for a connection from `host`. Returns the connection that was removed, if that
    /// was necessary, or `None` if there is none to remove.
    fn make_room(&mut self, host: &str, shared: &Shared) -> Option<Option<Connection>> {
        let config = &shared.config;
        let unidentified = || self.connections.values().filter(|other| !other.is_identified);
        let from_host = unidentified().filter(|other| other.host == host).count();
        let evicted = if from_host >= config.max_unidentified_per_address {
            self.least_needed(Some(host))?
        } else if self.connections.len() >= config.max_connections
            || unidentified().count() >= config.max_unidentified_connections
        {
            self.least_needed(None)?
        } else {
            return Some(None);
        };
        Some(self.connections.remove(&evicted))
    }

    /// Returns the oldest unidentified connection of the host that has most of them.
    fn least_needed(&self, host: Option<&str>) -> Option<u64> {
        let mut hosts: BTreeMap<&str, (usize, Reverse<u64>)> = BTreeMap::new();
        for (number, connection) in &self.connections {
            if !connection.is_identified && host.is_none_or(|host| connection.host == host) {
                hosts.entry(&connection.host).or_insert((0, Reverse(*number))).0 += 1;
            }
        }
        hosts.into_values().max().map(|(_, Reverse(oldest))| oldest)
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
        if let Some(connection) =
            lock(&self.shared.incoming.state).connections.get_mut(&self.number)
        {
            connection.is_identified = true;
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.shared.incoming.state).connections.remove(&self.number);
    }
}
