//! The other servers of the cluster. Decides which of them have failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::BeatTimings;
use crate::common::id::NodeId;
use crate::membership::Member;
use crate::transport::{HostMessage, Local, Peer};

/// The other servers, from the membership of the catalog.
///
/// A server has failed if this one has received no message of it during several ticks. The clock
/// does not matter: after this process was suspended, it processes the messages that have arrived
/// before it counts many ticks.
pub(super) struct Servers {
    /// This server. `None` until the membership is known.
    local: Option<Local>,
    others: BTreeMap<NodeId, LinkedServer>,
    /// The servers that have changed since the last call of [`take_changes`](Self::take_changes).
    changed: BTreeSet<NodeId>,
    max_silent_ticks: u32,
}

struct LinkedServer {
    peer: Arc<Peer>,
    /// The id as text: the address of its replicas in the memberships of their groups.
    name: Arc<str>,
    /// Identifies the latest start of its process. `None` before its first message.
    start: Option<u64>,
    /// The start before that one, from which a message may arrive late.
    earlier_start: Option<u64>,
    /// The number of ticks since its last message.
    silent_ticks: u32,
}

/// The sender and the receiver of a message between servers.
pub(super) struct Route {
    pub(super) local: Local,
    pub(super) peer: Arc<Peer>,
}

/// A server that has changed, and its new state.
pub(super) struct ServerChange {
    pub(super) server: NodeId,
    pub(super) is_alive: bool,
}

impl Servers {
    pub(super) fn new(timings: BeatTimings) -> Self {
        let ticks = timings.timeout.as_nanos().div_ceil(timings.interval.as_nanos());
        Self {
            local: None,
            others: BTreeMap::new(),
            changed: BTreeSet::new(),
            max_silent_ticks: u32::try_from(ticks).unwrap_or(u32::MAX),
        }
    }

    /// Replaces the servers by the members of the catalog. Returns whether servers were added or
    /// removed.
    pub(super) fn set<'a>(
        &mut self,
        local: Local,
        members: impl Iterator<Item = &'a Member>,
    ) -> bool {
        // Known members keep their state. The servers that remain in `previous` were removed.
        let mut previous = std::mem::take(&mut self.others);
        let mut added = Vec::new();
        for member in members.filter(|member| member.id != local.node) {
            if let Some(server) = previous.remove(&member.id) {
                self.others.insert(member.id, server.with_address_of(member));
            } else {
                self.others.insert(member.id, LinkedServer::new(member));
                added.push(member.id);
            }
        }

        let has_changed = !added.is_empty() || !previous.is_empty();
        self.changed.extend(added);
        self.changed.extend(previous.into_keys());
        self.local = Some(local);
        has_changed
    }

    /// Records a message of another server. Returns the id of the server as text, or `None` if it
    /// is not a member.
    pub(super) fn note_message(&mut self, from: NodeId, message: &HostMessage) -> Option<Arc<str>> {
        let server = self.others.get_mut(&from)?;
        let has_returned = server.silent_ticks > self.max_silent_ticks;
        let has_restarted = server.note_start(message.start);
        if has_restarted || has_returned {
            self.changed.insert(from);
        }

        server.silent_ticks = 0;
        Some(Arc::clone(&server.name))
    }

    /// Counts a tick, and returns the routes to all other servers.
    pub(super) fn tick(&mut self) -> Vec<Route> {
        for (id, server) in &mut self.others {
            if server.silent_ticks == self.max_silent_ticks {
                self.changed.insert(*id);
            }
            server.silent_ticks = server.silent_ticks.saturating_add(1);
        }

        self.others.keys().filter_map(|id| self.route(*id)).collect()
    }

    /// Returns the servers that have changed since the last call, and whether each one is alive. A
    /// server that is not a member any more counts as failed, because its messages are rejected.
    pub(super) fn take_changes(&mut self) -> Vec<ServerChange> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|id| ServerChange { server: id, is_alive: self.is_alive(id) }).collect()
    }

    pub(super) fn is_local(&self, id: NodeId) -> bool {
        self.local.as_ref().is_some_and(|local| local.node == id)
    }

    /// Returns the route to another server, if it is a member.
    pub(super) fn route(&self, to: NodeId) -> Option<Route> {
        let local = self.local.as_ref()?;
        let server = self.others.get(&to)?;
        Some(Route { local: local.clone(), peer: Arc::clone(&server.peer) })
    }

    fn is_alive(&self, id: NodeId) -> bool {
        self.others.get(&id).is_some_and(|server| server.silent_ticks <= self.max_silent_ticks)
    }
}

impl LinkedServer {
    fn new(member: &Member) -> Self {
        Self {
            peer: Arc::new(Peer { id: Some(member.id), address: member.address.clone() }),
            name: member.id.to_string().into(),
            start: None,
            earlier_start: None,
            silent_ticks: 0,
        }
    }

    /// Returns the server with the current address of the member.
    fn with_address_of(mut self, member: &Member) -> Self {
        if self.peer.address != member.address {
            self.peer = Arc::new(Peer { id: Some(member.id), address: member.address.clone() });
        }
        self
    }

    /// Records the start that a message names. Returns whether the process has started again.
    fn note_start(&mut self, start: u64) -> bool {
        if self.earlier_start == Some(start) {
            // This is a late message of the previous process.
            return false;
        }

        let before = self.start.replace(start);
        let has_restarted = before.is_some_and(|before| before != start);
        if has_restarted {
            self.earlier_start = before;
        }
        has_restarted
    }
}

#[cfg(test)]
impl Servers {
    pub(super) fn count(&self) -> usize {
        self.others.len()
    }
}
