//! Wakes the group of a replica that has stopped. A sleeping group would not notice it, and might
//! have no leader.

use super::{HostLink, server_at};
use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::membership::Member;
use crate::transport::{Local, Message};

/// A replica that has stopped, and whose group may not know it yet.
pub(super) struct Stopped {
    local: Local,
    others: Vec<OtherMember>,
    /// The number of heartbeats with which the other members are still woken.
    remaining: u32,
}

struct OtherMember {
    id: NodeId,
    server: NodeId,
}

impl HostLink {
    /// Wakes the other members of a group with the next heartbeats, because the replica `local` on
    /// this server has stopped.
    pub(crate) fn replica_stopped<'a>(
        &self,
        local: Local,
        members: impl Iterator<Item = &'a Member>,
    ) {
        let others = members.filter(|member| member.id != local.node).filter_map(|member| {
            let server = server_at(&member.address).ok()?;
            Some(OtherMember { id: member.id, server })
        });

        let stopped = Stopped { others: others.collect(), local, remaining: ATTEMPTS };
        lock(&self.stopped).insert(stopped.local.node, stopped);
    }

    /// Sends an empty probe, which wakes a node of any release, in the name of each replica that
    /// has recently stopped.
    pub(super) fn wake_stopped_groups(&self) {
        let mut probes = Vec::new();
        lock(&self.stopped).retain(|_, Stopped { local, others, remaining }| {
            for member in others {
                let probe =
                    Message::probe(local.cluster, local.group, local.node, member.id, "".into());
                probes.push((member.server, probe));
            }
            *remaining -= 1;
            *remaining > 0
        });

        for (server, probe) in probes {
            let Some(route) = lock(&self.servers).route(server) else { continue };
            // A server that stays unreachable wakes all groups when it returns.
            let _ = self.transport.send(&route.peer, self.envelope(&route, Some(probe)));
        }
    }
}

/// The number of probes to each member, because messages may be lost. If all of them are, the group
/// wakes with its next request, or when the replica is opened again.
const ATTEMPTS: u32 = 5;
